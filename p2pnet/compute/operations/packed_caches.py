"""The KV caches of a pack: the next tokens of several sequences, in any numbers.

A pack has the shape [tokens, 1, ...], as if each token were a sample. So only layers with a cache
need to know of its sequences, and the others read their weights once for all of them (Yu et al.,
"Orca", OSDI 2022: selective batching).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from itertools import takewhile

import torch
from torch import Tensor

from p2pnet.compute.operations.kv_cache import KVCache, KVCacheBatch, Place


class PackedCaches(KVCacheBatch):
    """One component's KV caches for a pack, which has `counts` tokens of each."""

    def __init__(self, each: Sequence[KVCache], counts: Sequence[int]) -> None:
        super().__init__(each)
        self._counts = list(counts)

    @property
    def tokens(self) -> int:
        """The most tokens that precede any of the pack's."""
        return max(self.begin)

    @property
    def begin(self) -> tuple[int, ...]:
        """The position of each token."""
        return tuple(cache.tokens + at for cache, count in self._pairs() for at in range(count))

    def advance(self, tokens: int) -> None:
        for cache, count in self._pairs():
            cache.tokens += count

    def attend(
        self,
        query: Tensor,
        key: Tensor,
        value: Tensor,
        window: int = 0,
        scale: float = 0.0,
        sinks: Tensor | None = None,
    ) -> Tensor:
        attend = partial(KVCacheBatch.attend, window=window, scale=scale, sinks=sinks)
        # The first sequences are often decoding, for which one call is enough.
        decoding = len(list(takewhile(lambda count: count == 1, self._counts)))
        sizes = [decoding, *self._counts[decoding:]]
        parts = (torch.split(each, sizes) for each in (query, key, value))
        first, *others = zip(*parts, strict=True)
        found = [attend(KVCacheBatch(self._each[:decoding]), *first)] if decoding else []
        for cache, given in zip(self._each[decoding:], others, strict=True):
            chunk = (each.transpose(0, -2) for each in given)
            found.append(attend(KVCacheBatch([cache]), *chunk).transpose(0, -2))
        return torch.cat(found)

    def places(self, samples: int, heads: int, tokens: int, size: int) -> list[Place]:
        if (samples, tokens) != (sum(self._counts), 1):
            raise ValueError(f"a pack of {sum(self._counts)} tokens got {samples} of {tokens}")
        found = []
        for cache, count in self._pairs():
            begin, part = cache.tokens, (1, heads, count, size)
            keys, values = cache.grow(part, part)
            found.append((keys.data_ptr(), values.data_ptr(), keys.shape[-2], begin, count))
        return found

    def each(self, read: Callable[..., Tensor], *inputs: Tensor) -> Tensor:
        chunks = (torch.split(tensor.transpose(0, 1), self._counts, 1) for tensor in inputs)
        found = [read(*each) for each in zip(self._each, *chunks, strict=True)]
        return torch.cat(found, dim=1).transpose(0, 1)

    def _pairs(self) -> zip[tuple[KVCache, int]]:
        return zip(self._each, self._counts, strict=True)
