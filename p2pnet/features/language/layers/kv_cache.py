"""The caches of a session, and attention to them or to a whole sequence.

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

import torch
from torch import Tensor

from p2pnet.graph.catalogue.sequences import BLOCK
from p2pnet.vnode.layers.attention import grouped_attention

_PADDED = 256  # tokens that a sequence may lack beside others: more cost more than a call for each
_SOON = 16  # tokens within which caches are not copied again
_SCORES = 1 << 24  # that are there at a time, where we compute them ourselves

Place = tuple[int, int, int, int]  # addresses of keys and values, their room, the next position


@dataclass(slots=True, eq=False, weakref_slot=True)
class KVCache:
    """A component's cache for a sequence.

    Attributes:
        tokens: the number of tokens so far.
        keys, values: of an attention, [samples, heads, room for tokens, values]; None before the
            first part.
        earliest: the first position at which another part may come.
        tokens_max: the length that the sequence cannot exceed; 0: unknown.
        beside: the caches with which it shares the tensors, of which `keys` and `values` are rows.
    """

    tokens: int = 0
    keys: Tensor | None = None
    values: Tensor | None = None
    earliest: int = 0
    tokens_max: int = 0
    beside: _Rows | None = None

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
        self.keys = self._with_room(self.keys, key, before, device)
        self.values = self._with_room(self.values, value, before, device)
        return self.keys, self.values

    def last(self) -> tuple[Tensor, Tensor] | None:
        """What was added for the last token; None before the first."""
        if self.keys is None or self.values is None or not self.tokens:
            return None
        return self.keys[..., self.tokens - 1, :], self.values[..., self.tokens - 1, :]

    def _with_room(
        self, kept: Tensor | None, part: Sequence[int], before: int, device: torch.device | None
    ) -> Tensor:
        end = before + part[-2]
        if kept is not None and end <= kept.shape[-2]:
            return kept
        # Twice the room each time: a sequence is copied only a few times as it grows.
        wanted = end if kept is None else max(end, min(2 * end, self.tokens_max or 2 * end))
        grown = torch.empty(*part[:-2], -(-wanted // BLOCK) * BLOCK, part[-1], device=device)
        if kept is not None:
            grown[..., : kept.shape[-2], :] = kept
        return grown


class _Rows:
    """Caches of sequences whose next tokens are computed together, by one call for all.

    They take no more memory than apart.
    """

    def __init__(self, caches: Sequence[KVCache], room: int) -> None:
        self.room = room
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

    def are(self, caches: Sequence[KVCache]) -> bool:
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


def _stacked(each: Sequence[tuple[Tensor, int]], room: int) -> Tensor:
    """Sequences of these lengths as rows; after them zeros, as even the unseen must be numbers."""
    first, _ = each[0]
    whole = first.new_zeros(len(each), first.shape[1], room, first.shape[3])
    for row, (kept, tokens) in zip(whole, each, strict=True):
        row[:, :tokens] = kept[0, :, :tokens]
    return whole


def _rows_of(caches: Sequence[KVCache]) -> _Rows | None:
    """The caches as rows; None: their sequences are too different, or just begin."""
    longest, rows = max(cache.tokens for cache in caches), caches[0].beside
    if rows is not None and longest < rows.room and rows.are(caches):
        return rows
    mean = sum(cache.tokens for cache in caches) // len(caches)
    room = max(BLOCK, mean + min(mean, _PADDED))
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


class KVCacheBatch:
    """The caches of one component for a batch: one for all samples, or one for each."""

    def __init__(self, each: Sequence[KVCache]) -> None:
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

        With a `window`, to so many tokens at most. `sinks`: see `_masked`.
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

        def attend(cache: KVCache, query: Tensor, key: Tensor, value: Tensor) -> Tensor:
            return _attend(cache, query, key, value, window, scale, sinks)

        return self.each(attend, query, key, value)

    def places(self, samples: int, heads: int, tokens: int, size: int) -> list[Place]:
        """Makes room for the next tokens of each sample, and counts them; the caller writes them.

        Raises ValueError if the caches are of another number of samples.
        """
        part, found = (samples // len(self._each), heads, tokens, size), []
        for cache in self._each:
            begin = cache.tokens
            keys, values = cache.grow(part, part)
            own, _, room, _ = keys.shape
            for row in range(own):
                before = row * heads * room * size * keys.itemsize
                found.append((keys.data_ptr() + before, values.data_ptr() + before, room, begin))
        if len(found) != samples:
            raise ValueError(f"caches of {len(found)} samples got {samples}")
        return found

    def each(self, read: Callable[..., Tensor], *inputs: Tensor) -> Tensor:
        """What `read` makes of each cache and the samples that belong to it."""
        if len(self._each) == 1:
            return read(self._each[0], *inputs)
        rows = (tensor.chunk(len(self._each)) for tensor in inputs)
        return torch.cat([read(*each) for each in zip(self._each, *rows, strict=True)])


def _attend(
    cache: KVCache,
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
        return _masked(query, keys, values, None, scale, sinks)
    if not before:
        return causal(query, key, value, window, scale=scale, sinks=sinks)
    mask = _mask_of_part(part, before, window, query.device)
    return _masked(query, keys, values, mask, scale, sinks)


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
        return _masked(query, key, value, mask, scale, sinks)
    return grouped_attention(query, key, value, is_causal=True, scale=scale)


def _mask(part: int, before: int, window: int, device: torch.device) -> Tensor:
    seen = torch.ones(part, before + part, dtype=torch.bool, device=device).tril(before)
    return seen.triu(before - window + 1) if window else seen


_mask_of_part = lru_cache(maxsize=2)(_mask)  # most layers of a model see alike


def _of_one_token(
    query: Tensor, key: Tensor, value: Tensor, mask: Tensor | None, scale: float
) -> Tensor:
    """The same with the heads that share a key as its tokens, so that it is read once."""
    together = query.reshape(*key.shape[:-2], -1, query.shape[-1]) if query.ndim > 3 else query
    return grouped_attention(together, key, value, mask, scale=scale).reshape(*query.shape[:-1], -1)


def _masked(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    mask: Tensor | None,
    scale: float,
    sinks: Tensor | None,
) -> Tensor:
    """Attention that may also go to nothing: each head has a score for that in `sinks`."""
    if sinks is None:
        return grouped_attention(query, key, value, mask, scale=scale)
    scale = scale or query.shape[-1] ** -0.5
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
