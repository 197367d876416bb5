"""The KV cache, and causal attention with or without it.

A session's sequence arrives in chunks for prefill, then token by token for decode. The keys and
values of earlier tokens are cached, so that each token is computed once. Chunks of several sessions
can be computed in one batch, each with its own cache.
"""

from __future__ import annotations

import math
import weakref
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache, partial

import torch
from torch import Tensor

from p2pnet.compute.operations.attention import grouped_attention
from p2pnet.graph.catalogue.sequences import BLOCK

_PADDING_MAX = 256  # the most padding in stacked caches; more is slower than separate calls
_SOON = 16  # stack caches only if they then have room for this many tokens
_SCORES = 1 << 24  # attention scores that are materialized at a time

Place = tuple[int, int, int, int, int]  # of keys, of values; capacity, next position, new tokens


@dataclass(slots=True, eq=False, weakref_slot=True)
class KVCache:
    """One component's KV cache for one sequence.

    Attributes:
        tokens: the number of cached tokens.
        keys, values: [samples, heads, capacity, values]; None before the first chunk.
        earliest: the earliest position to which the cache can rewind.
        tokens_max: the length beyond which no room is made in advance; 0: none.
        stack: the stacked caches of which `keys` and `values` are rows, if any.
    """

    tokens: int = 0
    keys: Tensor | None = None
    values: Tensor | None = None
    earliest: int = 0
    tokens_max: int = 0
    stack: _Stack | None = None

    @property
    def size_bytes(self) -> int:
        """The size of keys and values."""
        return sum(
            tensor.numel() * tensor.element_size()
            for tensor in (self.keys, self.values)
            if tensor is not None
        )

    def add(self, key: Tensor, value: Tensor) -> tuple[Tensor, Tensor]:
        """Appends a chunk's keys and values; returns those of the whole sequence."""
        before = self.tokens
        keys, values = self.grow(key.shape, value.shape, key.device)
        keys[..., before : self.tokens, :], values[..., before : self.tokens, :] = key, value
        return keys[..., : self.tokens, :], values[..., : self.tokens, :]

    def grow(
        self, key: Sequence[int], value: Sequence[int], device: torch.device | None = None
    ) -> tuple[Tensor, Tensor]:
        """Makes room for a chunk with these shapes and counts it; returns the buffers."""
        before, self.tokens = self.tokens, self.tokens + key[-2]
        if self.stack is not None and not self.stack.fits(self.tokens):
            self.stack.part()
        self.keys = self._with_capacity(self.keys, key, before, device)
        self.values = self._with_capacity(self.values, value, before, device)
        return self.keys, self.values

    def continued(self, position: int, end: int, *, copy: bool) -> KVCache:
        """The cache, or a copy, for tokens from `position` to `end`, with room for no more."""
        found = replace(self, stack=None) if copy else self
        found.tokens, found.tokens_max = position, end
        if self.keys is None:
            return found
        room = None if self.earliest else -(-end // BLOCK) * BLOCK  # recurrent state has no tokens
        if copy or (room and room < self.keys.shape[-2] and self.stack is None):
            found.keys = self.keys[..., :room, :].clone()
            found.values = None if self.values is None else self.values[..., :room, :].clone()
        return found

    def with_last_inputs(self, chunk: Tensor, count: int) -> Tensor:
        """For a causal convolution: prepends the `count` inputs before a chunk, and advances.

        `keys` holds only those inputs, as [samples, tokens, channels], so the cache cannot rewind.
        """
        samples, tokens, channels = chunk.shape
        if not self.tokens or self.keys is None:
            self.keys = chunk.new_zeros(samples, count, channels)
        known = torch.cat([self.keys, chunk], dim=1)
        self.keys = known[:, tokens:].clone()
        self.earliest = self.tokens = self.tokens + tokens
        return known

    def last(self) -> tuple[Tensor, Tensor] | None:
        """The last token's key and value; None if the cache is empty."""
        if self.keys is None or self.values is None or not self.tokens:
            return None
        return self.keys[..., self.tokens - 1, :], self.values[..., self.tokens - 1, :]

    def _with_capacity(
        self, kept: Tensor | None, part: Sequence[int], before: int, device: torch.device | None
    ) -> Tensor:
        end = before + part[-2]
        if kept is not None and end <= kept.shape[-2]:
            return kept
        # Doubling the capacity keeps the number of copies small.
        wanted = end if kept is None else max(end, min(2 * end, self.tokens_max or 2 * end))
        grown = torch.empty(*part[:-2], -(-wanted // BLOCK) * BLOCK, part[-1], device=device)
        if kept is not None:
            grown[..., : kept.shape[-2], :] = kept
        return grown


class _Stack:
    """KV caches stacked into one tensor, so that one attention call decodes all sequences.

    They take no more memory than separate caches.
    """

    def __init__(self, caches: Sequence[KVCache], room: int) -> None:
        self.room = room
        self.keys = _stacked(
            [(cache.keys, cache.tokens) for cache in caches if cache.keys is not None], room
        )
        self.values = _stacked(
            [(cache.values, cache.tokens) for cache in caches if cache.values is not None], room
        )
        self._caches = [weakref.ref(cache) for cache in caches]
        before = {cache.stack for cache in caches if cache.stack is not None}
        for row, cache in enumerate(caches):
            cache.keys, cache.values = self.keys[row : row + 1], self.values[row : row + 1]
            cache.stack = self
        for rows in before:
            rows.part()

    def holds(self, caches: Sequence[KVCache]) -> bool:
        """Whether the stack has exactly these caches, in this order."""
        return [ref() for ref in self._caches] == caches

    def fits(self, tokens: int) -> bool:
        """Whether this many tokens fit, and every sequence is still alive."""
        return tokens <= self.room and all(ref() is not None for ref in self._caches)

    def part(self) -> None:
        """Gives the remaining caches their own tensors, or one would keep the whole stack alive."""
        for row, ref in enumerate(self._caches):
            if (cache := ref()) is not None and cache.stack is self:
                cache.keys = self.keys[row : row + 1].clone()
                cache.values = self.values[row : row + 1].clone()
                cache.stack = None
        self._caches = []


def _stacked(each: Sequence[tuple[Tensor, int]], room: int) -> Tensor:
    """Stacks sequences, padded with zeros: even masked positions must not be NaN."""
    first, _ = each[0]
    whole = first.new_zeros(len(each), first.shape[1], room, first.shape[3])
    for row, (kept, tokens) in zip(whole, each, strict=True):
        row[:, :tokens] = kept[0, :, :tokens]
    return whole


def _stack_of(caches: Sequence[KVCache]) -> _Stack | None:
    """The caches as a stack; None if their lengths differ too much, or one is empty."""
    longest, rows = max(cache.tokens for cache in caches), caches[0].stack
    if rows is not None and longest < rows.room and rows.holds(caches):
        return rows
    mean = sum(cache.tokens for cache in caches) // len(caches)
    room = max(BLOCK, mean + min(mean, _PADDING_MAX))
    if longest + _SOON > room or any(cache.keys is None or len(cache.keys) > 1 for cache in caches):
        return None
    return _Stack(caches, room)


@lru_cache(maxsize=2)  # the same in most layers
def _decode_indices(
    begin: tuple[int, ...], window: int, device: torch.device
) -> tuple[Tensor, Tensor, Tensor]:
    """For a decode step: the row indices, each row's position, and the additive mask."""
    places = torch.tensor(begin, device=device)
    others = torch.arange(max(begin) + 1, device=device)
    unseen = others > places[:, None]
    if window:
        unseen |= others <= places[:, None] - window
    mask = torch.zeros(unseen.shape, device=device).masked_fill(unseen, -math.inf)
    return torch.arange(len(begin), device=device), places, mask[:, None, None]


class KVCacheBatch:
    """One component's KV caches for a batch: one for all samples, or one per sample."""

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
        """Counts tokens without caching anything for them."""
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
        """Causal attention of a chunk to itself and the cache, to which it is appended.

        `window` is the sliding window, if any. For `sinks`, see `_masked`.
        """
        several = len(self._each) > 1 and query.ndim == 4 and query.shape[-2] == 1 and sinks is None
        if several and (rows := _stack_of(self._each)) is not None:
            begin = self.begin
            row, place, mask = _decode_indices(begin, window, query.device)
            rows.keys[row, :, place], rows.values[row, :, place] = key[:, :, 0], value[:, :, 0]
            self.advance(1)
            end = max(begin) + 1
            keys, values = rows.keys[:, :, :end], rows.values[:, :, :end]
            return _decode_attention(query, keys, values, mask, scale)
        attend = partial(_attend, window=window, scale=scale, sinks=sinks)
        return self.each(attend, query, key, value)

    def places(self, samples: int, heads: int, tokens: int, size: int) -> list[Place]:
        """Makes room for the next tokens and counts them; a kernel then writes them.

        Raises ValueError if the caches have a different number of samples.
        """
        part, found = (samples // len(self._each), heads, tokens, size), []
        for cache in self._each:
            begin = cache.tokens
            keys, values = cache.grow(part, part)
            own, _, room, _ = keys.shape
            for row in range(own):
                before = row * heads * room * size * keys.itemsize
                addresses = keys.data_ptr() + before, values.data_ptr() + before
                found.append((*addresses, room, begin, tokens))
        if len(found) != samples:
            raise ValueError(f"caches of {len(found)} samples got {samples}")
        return found

    def each(self, read: Callable[..., Tensor], *inputs: Tensor) -> Tensor:
        """Calls `read` with each cache and its samples, and concatenates the results."""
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
            return _decode_attention(query, keys, values, None, scale)
        return _masked(query, keys, values, None, scale, sinks)
    if not before:
        return causal(query, key, value, window, scale=scale, sinks=sinks)
    mask = _chunk_mask(part, before, window, query.device)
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
    """Causal attention over whole sequences, without a cache."""
    tokens = query.shape[-2]
    if sinks is not None or (window and window < tokens):
        mask = _mask(tokens, 0, window, query.device)
        return _masked(query, key, value, mask, scale, sinks)
    return grouped_attention(query, key, value, is_causal=True, scale=scale)


def _mask(part: int, before: int, window: int, device: torch.device) -> Tensor:
    seen = torch.ones(part, before + part, dtype=torch.bool, device=device).tril(before)
    return seen.triu(before - window + 1) if window else seen


_chunk_mask = lru_cache(maxsize=2)(_mask)  # the same in most layers


def _decode_attention(
    query: Tensor, key: Tensor, value: Tensor, mask: Tensor | None, scale: float
) -> Tensor:
    """Decode attention. Query heads that share a KV head act as tokens, so it is read once."""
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
    """Masked attention, optionally with attention sinks: an extra softmax logit per head."""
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
