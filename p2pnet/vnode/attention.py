"""Components that look at other tokens of their sequence, and the caches of a session.

In a session a sequence arrives in parts, often token by token. Keys and values of earlier tokens
are cached, so that each token is computed once. Parts of several sessions can be computed in one
batch: each attends to its own cache.
"""

from __future__ import annotations

import math
import weakref
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import lru_cache

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from p2pnet.hops.tensors import Array
from p2pnet.vnode.adapters import Joinable, Pair, adapted, pairs

_ROOM = 64  # tokens for which a cache has room at first
_PADDED = 256  # tokens that a sequence may lack beside others: more cost more than a call for each
_SOON = 16  # tokens within which caches are not copied again
_FAR = 128  # tokens, from which all distances are alike
_SCORES = 1 << 24  # that are there at a time, where we compute them ourselves

Rope = tuple[int, str, float, tuple[float, ...]]  # the arguments of `frequencies`
Filler = tuple[object, Callable[[Array, Sequence[int]], Array]]


@dataclass(slots=True, eq=False, weakref_slot=True)
class Cache:
    """A component's cache for a sequence.

    Attributes:
        tokens: the number of tokens so far.
        keys, values: of an attention, [samples, heads, room for tokens, values]; None before the
            first part.
        earliest: the first position at which another part may come.
        beside: the caches with which it shares the tensors, of which `keys` and `values` are rows.
        filler: what `Caches.filled_by` keeps for the next token, and for which tensors.
    """

    tokens: int = 0
    keys: Tensor | None = None
    values: Tensor | None = None
    earliest: int = 0
    beside: _Rows | None = None
    filler: Filler | None = None

    @property
    def size_bytes(self) -> int:
        """The size of keys and values."""
        return sum(
            tensor.numel() * tensor.element_size()
            for tensor in (self.keys, self.values)
            if tensor is not None
        )

    def add(self, key: Tensor, value: Tensor) -> tuple[Tensor, Tensor]:
        """Adds a part's keys and values; returns those of the whole sequence."""
        before = self.tokens
        keys, values = self.grow(key.shape, value.shape, key.device)
        keys[..., before : self.tokens, :], values[..., before : self.tokens, :] = key, value
        return keys[..., : self.tokens, :], values[..., : self.tokens, :]

    def grow(
        self, key: Sequence[int], value: Sequence[int], device: torch.device | None = None
    ) -> tuple[Tensor, Tensor]:
        """Counts a part whose keys and values have these shapes; returns where they belong."""
        before, self.tokens = self.tokens, self.tokens + key[-2]
        if self.beside is not None and not self.beside.lasts(self.tokens):
            self.beside.part()
        self.keys = _with_room(self.keys, key, before, device)
        self.values = _with_room(self.values, value, before, device)
        return self.keys, self.values

    def last(self) -> tuple[Tensor, Tensor] | None:
        """What was added for the last token; None before the first."""
        if self.keys is None or self.values is None or not self.tokens:
            return None
        return self.keys[..., self.tokens - 1, :], self.values[..., self.tokens - 1, :]


def _with_room(
    kept: Tensor | None, part: Sequence[int], before: int, device: torch.device | None
) -> Tensor:
    end = before + part[-2]
    if kept is not None and end <= kept.shape[-2]:
        return kept
    # Twice the room each time: a sequence is copied only a few times as it grows.
    room = max(_ROOM, end if kept is None else 2 * end)
    grown = torch.empty(*part[:-2], room, part[-1], device=device)
    if kept is not None:
        grown[..., :before, :] = kept[..., :before, :]
    return grown


class _Rows:
    """Caches of sequences whose next tokens are computed together, by one call for all.

    They take no more memory than apart.
    """

    def __init__(self, caches: Sequence[Cache], room: int) -> None:
        self.room = room
        self.filler: Filler | None = None  # see `Cache`
        self.keys = _stacked([(it.keys, it.tokens) for it in caches if it.keys is not None], room)
        self.values = _stacked(
            [(it.values, it.tokens) for it in caches if it.values is not None], room
        )
        self._caches = [weakref.ref(cache) for cache in caches]
        before = {it.beside for it in caches if it.beside is not None}
        for row, cache in enumerate(caches):
            cache.keys, cache.values = self.keys[row : row + 1], self.values[row : row + 1]
            cache.beside = self
        for rows in before:
            rows.part()

    def are(self, caches: Sequence[Cache]) -> bool:
        """Whether they are these, in this order."""
        return [it() for it in self._caches] == caches

    def lasts(self, tokens: int) -> bool:
        """Whether there is room for so many, and no sequence is gone."""
        return tokens <= self.room and all(it() is not None for it in self._caches)

    def part(self) -> None:
        """Gives those that are left tensors of their own: one alone would keep all in memory."""
        for row, it in enumerate(self._caches):
            if (cache := it()) is not None and cache.beside is self:
                cache.keys = self.keys[row : row + 1].clone()
                cache.values = self.values[row : row + 1].clone()
                cache.beside = None
        self._caches = []


Kept = Cache | _Rows


def _stacked(each: Sequence[tuple[Tensor, int]], room: int) -> Tensor:
    """Sequences of these lengths as rows; after them zeros, as even the unseen must be numbers."""
    first, _ = each[0]
    whole = first.new_zeros(len(each), first.shape[1], room, first.shape[3])
    for row, (kept, tokens) in zip(whole, each, strict=True):
        row[:, :tokens] = kept[0, :, :tokens]
    return whole


def _rows_of(caches: Sequence[Cache]) -> _Rows | None:
    """The caches as rows; None: their sequences are too different, or just begin."""
    longest, rows = max(cache.tokens for cache in caches), caches[0].beside
    if rows is not None and longest < rows.room and rows.are(caches):
        return rows
    mean = sum(cache.tokens for cache in caches) // len(caches)
    room = max(_ROOM, mean + min(mean, _PADDED))
    if longest + _SOON > room or any(it.keys is None or len(it.keys) > 1 for it in caches):
        return None
    return _Rows(caches, room)


@lru_cache(maxsize=2)  # most layers of a model see alike
def _next_of_rows(
    begin: tuple[int, ...], window: int, device: torch.device
) -> tuple[Tensor, Tensor, Tensor]:
    """The rows, the place of the next token in each, and what to add to its products."""
    places = torch.tensor(begin, device=device)
    others = torch.arange(max(begin) + 1, device=device)
    unseen = others > places[:, None]
    if window:
        unseen |= others <= places[:, None] - window
    mask = torch.zeros(unseen.shape, device=device).masked_fill(unseen, -math.inf)
    return torch.arange(len(begin), device=device), places, mask[:, None, None]


class Caches:
    """The caches of one component for a batch: one for all samples, or one for each."""

    def __init__(self, each: Sequence[Cache]) -> None:
        self._each = list(each)

    @property
    def tokens(self) -> int:
        """The length of the longest sequence so far."""
        return max(cache.tokens for cache in self._each)

    @property
    def begin(self) -> tuple[int, ...]:
        """The position of each sequence's next token."""
        return tuple(cache.tokens for cache in self._each)

    def advance(self, tokens: int) -> None:
        """Notes tokens of which nothing is cached but their number."""
        for cache in self._each:
            cache.tokens += tokens

    def attend(
        self,
        query: Tensor,
        key: Tensor,
        value: Tensor,
        window: int = 0,
        scale: float = 0.0,
        sinks: Tensor | None = None,
    ) -> Tensor:
        """Causal attention of a part to itself and all before it; adds its keys and values.

        With a `window`, to so many tokens at most. `sinks`: see `_sunk`.
        """
        several = len(self._each) > 1 and query.ndim == 4 and query.shape[-2] == 1 and sinks is None
        if several and (rows := _rows_of(self._each)) is not None:
            begin = self.begin
            row, place, mask = _next_of_rows(begin, window, query.device)
            rows.keys[row, :, place], rows.values[row, :, place] = key[:, :, 0], value[:, :, 0]
            self.advance(1)
            end = max(begin) + 1
            keys, values = rows.keys[:, :, :end], rows.values[:, :, :end]
            return _of_one_token(query, keys, values, mask, scale)

        def attend(cache: Cache, query: Tensor, key: Tensor, value: Tensor) -> Tensor:
            return _attend(cache, query, key, value, window, scale, sinks)

        return self.each(attend, query, key, value)

    def are_single(self, samples: int) -> bool:
        """Whether each sample has a cache of its own."""
        return len(self._each) == samples and all(
            it.keys is None or it.keys.shape[0] == 1 for it in self._each
        )

    def filled_by(
        self, fill: Callable[[Kept, Array, Sequence[int]], Array], x: Array, heads: int, size: int
    ) -> Array:
        """What `fill` makes of the next parts `x`, whose keys and values it writes itself.

        It gets tensors with room, their samples of `x`, and how many tokens each then has.
        """
        if len(self._each) > 1 and x.shape[1] == 1 and (rows := _rows_of(self._each)) is not None:
            self.advance(1)
            return fill(rows, x, self.begin)
        part, found = (1, heads, x.shape[1], size), []
        for row, cache in enumerate(self._each):
            cache.grow(part, part)
            found.append(fill(cache, x[row : row + 1], (cache.tokens,)))
        return found[0] if len(found) == 1 else np.concatenate(found)

    def each(self, read: Callable[..., Tensor], *inputs: Tensor) -> Tensor:
        """What `read` makes of each cache and the samples that belong to it."""
        if len(self._each) == 1:
            return read(self._each[0], *inputs)
        rows = (tensor.chunk(len(self._each)) for tensor in inputs)
        return torch.cat([read(*each) for each in zip(self._each, *rows, strict=True)])


def _attend(
    cache: Cache,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    window: int,
    scale: float,
    sinks: Tensor | None,
) -> Tensor:
    before, part = cache.tokens, query.shape[-2]
    keys, values = cache.add(key, value)
    if part == 1:
        if window:
            keys, values = keys[..., -window:, :], values[..., -window:, :]
        if sinks is None:
            return _of_one_token(query, keys, values, None, scale)
        return _product(query, keys, values, scale=scale, sinks=sinks)
    if not before:
        return causal(query, key, value, window, scale=scale, sinks=sinks)
    mask = _mask_of_part(part, before, window, query.device)
    return _product(query, keys, values, mask, scale=scale, sinks=sinks)


def causal(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    window: int = 0,
    *,
    scale: float = 0.0,
    sinks: Tensor | None = None,
) -> Tensor:
    """Attention of whole sequences, in which each token sees itself and those before it."""
    tokens = query.shape[-2]
    if sinks is not None or (window and window < tokens):
        mask = _mask(tokens, 0, window, query.device)
        return _product(query, key, value, mask, scale=scale, sinks=sinks)
    return _product(query, key, value, is_causal=True, scale=scale)


def _mask(part: int, before: int, window: int, device: torch.device) -> Tensor:
    seen = torch.ones(part, before + part, dtype=torch.bool, device=device).tril(before)
    return seen.triu(before - window + 1) if window else seen


_mask_of_part = lru_cache(maxsize=2)(_mask)  # most layers of a model see alike


def _product(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    mask: Tensor | None = None,
    *,
    is_causal: bool = False,
    scale: float = 0.0,
    sinks: Tensor | None = None,
) -> Tensor:
    """torch's product; several query heads may share a key. `scale` 0 is torch's own."""
    if sinks is not None:
        return _sunk(query, key, value, mask, scale or query.shape[-1] ** -0.5, sinks)
    return F.scaled_dot_product_attention(
        query, key, value, mask, 0.0, is_causal, scale=scale or None,
        enable_gqa=query.shape[-3] != key.shape[-3],
    )  # fmt: skip


def _of_one_token(
    query: Tensor, key: Tensor, value: Tensor, mask: Tensor | None, scale: float
) -> Tensor:
    """The same with the heads that share a key as its tokens, so that it is read once."""
    together = query.reshape(*key.shape[:-2], -1, query.shape[-1]) if query.ndim > 3 else query
    return _product(together, key, value, mask, scale=scale).reshape(*query.shape[:-1], -1)


def _sunk(
    query: Tensor, key: Tensor, value: Tensor, mask: Tensor | None, scale: float, sinks: Tensor
) -> Tensor:
    """Attention that may also go to nothing: each head has a score for that in `sinks`."""
    heads, tokens = key.shape[1], query.shape[-2]
    key, value, found = key[:, :, None], value[:, :, None], []
    rows = max(1, _SCORES // (query.shape[1] * key.shape[-2]))
    for begin in range(0, tokens, rows):
        part = query[:, :, begin : begin + rows]
        part = part.reshape(len(part), heads, -1, *part.shape[2:])
        scores = part @ key.transpose(-1, -2) * scale
        if mask is not None:
            scores = scores.masked_fill(~mask[begin : begin + rows], -math.inf)
        nothing = sinks.view(heads, -1, 1, 1).expand(*scores.shape[:-1], 1)
        shares = torch.cat([scores, nothing], dim=-1).softmax(dim=-1)[..., :-1]
        found.append((shares @ value).flatten(1, 2))
    return torch.cat(found, dim=-2)


class PositionalEmbedding(nn.Embedding):
    """Adds the embedding of each token's position in the sequence."""

    def __init__(self, num_embeddings: int, embedding_dim: int, kept_as: str) -> None:
        super().__init__(num_embeddings, embedding_dim)

    def forward(self, x: Tensor, caches: Caches | None = None) -> Tensor:
        if caches is None:
            return x + super().forward(torch.arange(x.shape[1], device=x.device))
        places = _places(caches.begin, x.shape[1]).to(x.device)
        caches.advance(x.shape[1])
        return x + super().forward(places)


class MultiheadAttention(nn.MultiheadAttention):
    """torch's MultiheadAttention as self-attention, batch first, optionally causal."""

    def __init__(
        self,
        embed_dim: int,
        num_heads: int,
        dropout: float,
        bias: bool,
        causal: bool,
        need_weights: bool,
    ) -> None:
        super().__init__(embed_dim, num_heads, dropout=dropout, bias=bias, batch_first=True)
        self.causal, self.need_weights = causal, need_weights

    def forward(  # type: ignore[override]
        self, x: Tensor, adapter: Tensor | None = None, caches: Caches | None = None
    ) -> Tensor:
        width = self.embed_dim
        into, out = pairs(adapter, [(width, 3 * width), (width, width)])
        if caches is not None:
            return self._next(x, into, out, caches)
        # The function that torch's class calls. The class itself has an inexact fast path for
        # inference.
        turned = x.transpose(1, 0)
        mask = None
        if self.causal:
            mask = x.new_ones(x.shape[1], x.shape[1], dtype=torch.bool).triu(1)
        output, _ = F.multi_head_attention_forward(
            turned, turned, turned, self.embed_dim, self.num_heads,
            _sum(self.in_proj_weight, into), self.in_proj_bias, None, None, False, self.dropout,
            _sum(self.out_proj.weight, out), self.out_proj.bias, training=self.training,
            need_weights=self.need_weights, attn_mask=mask,
            is_causal=self.causal and not self.need_weights,
        )  # fmt: skip
        return output.transpose(1, 0)

    def projected(self, x: Tensor) -> Tensor:
        """Queries, keys and values, side by side."""
        return F.linear(x, self.in_proj_weight, self.in_proj_bias)

    def _next(self, x: Tensor, into: Pair | None, out: Pair | None, caches: Caches) -> Tensor:
        samples, tokens, width = x.shape
        heads = (samples, tokens, self.num_heads, width // self.num_heads)
        projected = adapted(self.projected, x, into).chunk(3, dim=-1)
        query, key, value = (part.view(heads).transpose(1, 2) for part in projected)
        output = caches.attend(query, key, value).transpose(1, 2).reshape(x.shape)
        return adapted(self.out_proj, output, out)


class MaskedAttention(MultiheadAttention):
    """The same, of which each sample says which tokens are seen: 1, or 0 for padding."""

    def forward(self, x: Tensor, seen: Tensor) -> Tensor:  # type: ignore[override]
        turned = x.transpose(1, 0)
        mask = None
        if self.causal:
            mask = x.new_ones(x.shape[1], x.shape[1], dtype=torch.bool).triu(1)
        output, _ = F.multi_head_attention_forward(
            turned, turned, turned, self.embed_dim, self.num_heads,
            self.in_proj_weight, self.in_proj_bias, None, None, False, self.dropout,
            self.out_proj.weight, self.out_proj.bias, training=self.training,
            key_padding_mask=seen == 0, need_weights=self.need_weights, attn_mask=mask,
        )  # fmt: skip
        return output.transpose(1, 0)


def _sum(weight: Tensor, pair: Pair | None) -> Tensor:
    return weight if pair is None else weight + pair[1] @ pair[0]


class ScaledDotProductAttention(nn.Module):
    """Attention of a query to keys and values, [samples, ..., tokens, values].

    A `mask` is 1 where a token is seen, or is added to the products; `scale` 0 is torch's own.
    """

    def __init__(self, causal: bool, dropout: float, scale: float, mask: str) -> None:
        super().__init__()
        self.causal, self.dropout, self.scale, self.added = causal, dropout, scale, mask == "add"

    def forward(
        self,
        query: Tensor,
        key: Tensor,
        value: Tensor,
        mask: Tensor | None = None,
        caches: Caches | None = None,
    ) -> Tensor:
        if caches is not None and mask is None:
            return caches.attend(query, key, value, scale=self.scale)
        if mask is not None and not self.added:
            mask = mask != 0
        dropout = self.dropout if self.training else 0.0
        shared = query.ndim > 3 and query.shape[-3] != key.shape[-3]
        return F.scaled_dot_product_attention(
            query, key, value, mask, dropout, self.causal, scale=self.scale or None,
            enable_gqa=shared,
        )  # fmt: skip


class RotaryAttention(Joinable):
    """The self-attention of Llama, Mistral and Qwen; causal unless tokens see `ahead`.

    Positions turn queries and keys (Su et al., "RoFormer", 2021), or the first `turned` values of
    each, and several query heads can share a key (Ainslie et al., "GQA", EMNLP 2023). If it is
    `gated`, each query comes with numbers that say how much of the output counts.
    """

    beside = ("q_proj", "k_proj", "v_proj")

    def __init__(
        self,
        embed_dim: int,
        num_heads: int,
        num_kv_heads: int,
        head_dim: int,
        bias: bool,
        out_bias: bool,
        qk_norm: bool,
        eps: float,
        window: int,
        rope: str,
        theta: float,
        rope_scaling: Sequence[float],
        turned: int,
        gated: bool,
        sinks: bool,
        ahead: bool,
        distances: int,
    ) -> None:
        super().__init__()
        asked, kept = num_heads * head_dim, num_kv_heads * head_dim
        self.q_proj = nn.Linear(embed_dim, asked * (1 + gated), bias=bias)
        self.k_proj = nn.Linear(embed_dim, num_kv_heads * head_dim, bias=bias)
        self.v_proj = nn.Linear(embed_dim, num_kv_heads * head_dim, bias=bias)
        self.o_proj = nn.Linear(num_heads * head_dim, embed_dim, bias=out_bias)
        self.q_norm = nn.RMSNorm(head_dim, eps) if qk_norm else None
        self.k_norm = nn.RMSNorm(head_dim, eps) if qk_norm else None
        self.sinks = nn.Parameter(torch.zeros(num_heads)) if sinks else None
        self.distance = nn.Embedding(distances, num_heads) if distances else None
        self.distances, self.heads = distances, (num_heads, num_kv_heads)
        self.head_dim, self.window, self.gated, self.ahead = head_dim, window, gated, ahead
        into = (asked * (1 + gated), kept, kept)
        self._sizes = [*((embed_dim, size) for size in into), (asked, embed_dim)]
        rotary = (turned or head_dim, rope, theta, tuple(rope_scaling))
        self.rope: Rope | None = None if rope == "none" else rotary

    def forward(
        self, x: Tensor, adapter: Tensor | None = None, caches: Caches | None = None
    ) -> Tensor:
        samples, tokens, _ = x.shape
        heads = (samples, tokens, -1, self.head_dim)
        *into, out = pairs(adapter, self._sizes)
        outputs = self.outputs(x, self._sizes[:-1], into)
        query, key, value = (output.view(heads) for output in outputs)
        value, gate = value.transpose(1, 2), None
        if self.gated:
            query, gate = query[:, :, ::2], query[:, :, 1::2]
        if self.q_norm is not None and self.k_norm is not None:
            query, key = self.q_norm(query), self.k_norm(key)
        query, key = query.transpose(1, 2), key.transpose(1, 2)
        if self.rope is not None:
            begin = (0,) if caches is None else caches.begin
            cos, sin = (it.to(x.device) for it in _angles(self.rope, begin, tokens))
            both = _turned(torch.cat([query, key], dim=1), cos, sin)
            query, key = both[:, : query.shape[1]], both[:, query.shape[1] :]
        if caches is not None:
            output = caches.attend(query, key, value, self.window, sinks=self.sinks)
        elif self.ahead:
            near = None
            if self.distance is not None:
                near = self.distance(_distances(tokens, self.distances).to(x.device))
                near = near.permute(2, 0, 1)[None].to(query.dtype)
            output = _product(query, key, value, near)
        else:
            output = causal(query, key, value, self.window, sinks=self.sinks)
        output = output.transpose(1, 2)
        if gate is not None:
            output = output * gate.sigmoid()
        return adapted(self.o_proj, output.reshape(samples, tokens, -1), out)


@lru_cache(maxsize=8)  # all layers of a model have the same
def _distances(tokens: int, kinds: int) -> Tensor:
    """The kind of distance from each token to each other one (Raffel et al., "T5", JMLR 2020).

    Half of them are for tokens behind it; near ones have one each, and far ones share some.
    """
    places = torch.arange(tokens)
    away = places[None] - places[:, None]
    half, near = kinds // 2, kinds // 4
    far = (away.abs().clamp(min=1).float() / near).log() / math.log(_FAR / near) * (half - near)
    shared = (near + far.long()).clamp(max=half - 1)
    return torch.where(away.abs() < near, away.abs(), shared) + half * (away > 0)


def _places(begin: Sequence[int], tokens: int) -> Tensor:
    """The positions of the next tokens, [sequences, tokens]."""
    return torch.tensor(begin)[:, None] + torch.arange(tokens)


@lru_cache(maxsize=8)  # all layers of a model turn alike
def _angles(rope: Rope, begin: tuple[int, ...], tokens: int) -> tuple[Tensor, Tensor]:
    """Cosine and sine of how far each position is turned, [sequences, 1, tokens, values]."""
    turns, scale = frequencies(*rope)
    angles = _places(begin, tokens)[..., None].float() * turns
    angles = torch.cat([angles, angles], dim=-1)[:, None]
    return angles.cos() * scale, angles.sin() * scale


def _turned(x: Tensor, cos: Tensor, sin: Tensor) -> Tensor:
    if (size := cos.shape[-1]) < x.shape[-1]:
        return torch.cat([_turned(x[..., :size], cos, sin), x[..., size:]], dim=-1)
    first, second = x.chunk(2, dim=-1)
    return x * cos + torch.cat([-second, first], dim=-1) * sin


def frequencies(
    head_dim: int, kind: str, theta: float, scaling: Sequence[float]
) -> tuple[Tensor, float]:
    """By how much each pair of a head's values turns from token to token, and a factor for all.

    `kind` and `scaling` are how a model was stretched to longer sequences than it began with:

        default
        linear   factor
        llama3   factor, low and high frequency factor, original length
        yarn     factor, original length, fast and slow beta, attention factor
        yarn_exact  the same, without rounding
    """
    turns = 1.0 / theta ** (torch.arange(0, head_dim, 2, device="cpu").float() / head_dim)
    if kind == "linear":
        return turns / scaling[0], 1.0
    if kind == "llama3":
        factor, low, high, length = scaling
        waves = 2 * math.pi / turns
        share = ((length / waves - low) / (high - low)).clamp(0, 1)
        return (1 - share) * turns / factor + share * turns, 1.0
    if kind in ("yarn", "yarn_exact"):  # Peng et al., "YaRN", 2023
        factor, length, fast, slow, attention = scaling

        def pair(rotations: float) -> float:
            return head_dim * math.log(length / (rotations * 2 * math.pi)) / (2 * math.log(theta))

        low, high = pair(fast), pair(slow)
        if kind == "yarn":
            low, high = math.floor(low), math.ceil(high)
        low, high = max(low, 0), min(high, head_dim - 1)
        width = high - low or 0.001
        stretched = ((torch.arange(head_dim // 2, device="cpu") - low) / width).clamp(0, 1)
        return stretched * turns / factor + (1 - stretched) * turns, attention
    return turns, 1.0
