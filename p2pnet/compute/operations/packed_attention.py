"""Causal attention and RoPE over a pack of samples, for training.

On a CPU, queries are taken in blocks, each against only the keys that it can see, and the backward
pass recomputes the scores (Rabe and Staats, "Self-attention Does Not Need O(n^2) Memory", 2021).
Query heads that share a KV head are rows of one product. torch's CPU kernel has larger blocks, much
of which are masked at the lengths of most samples.

A tile (`p2pnet.graph.tiles`) has all blocks of one sample for some KV heads, so no two tiles add to
the same gradient.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache
from itertools import zip_longest
from typing import Any

import torch
from torch import Tensor

from p2pnet.compute.operations.kv_cache import causal
from p2pnet.compute.parallel import TILE_WORKERS
from p2pnet.compute.tiles import in_tiles
from p2pnet.graph.tiles import TILE_WORK_MIN

_QUERIES = 64  # tokens per block
_SCORES = 1 << 19  # computed at a time, unless one KV head's block has more
_TILE_SCORES = 1 << 18  # the same in a tile
_ONE_HEAD_QUERIES = 96  # in a tile of one KV head, where smaller blocks are slower


def rotate(x: Tensor, cos: Tensor, sin: Tensor) -> Tensor:
    """Applies RoPE to [tokens, heads, values]; `cos` and `sin` are [tokens, 1, pairs]."""
    found: Tensor = _Rotate.apply(x, cos, sin)  # type: ignore[no-untyped-call]
    return found


class _Rotate(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, x: Tensor, cos: Tensor, sin: Tensor) -> Tensor:
        ctx.save_for_backward(cos, sin)
        return _rotated(x, cos, sin, 1)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor, None, None]:
        cos, sin = ctx.saved_tensors
        return _rotated(gradients[0], cos, sin, -1), None, None


def _rotated(x: Tensor, cos: Tensor, sin: Tensor, direction: int) -> Tensor:
    found, half = x.new_empty(x.shape), cos.shape[-1]
    first, second = x[..., :half], x[..., half : 2 * half]
    torch.mul(first, cos, out=found[..., :half]).addcmul_(second, sin, value=-direction)
    torch.mul(second, cos, out=found[..., half : 2 * half]).addcmul_(first, sin, value=direction)
    found[..., 2 * half :] = x[..., 2 * half :]
    return found


def attend(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    lengths: Sequence[int],
    window: int = 0,
    *,
    scale: float = 0.0,
    sinks: Tensor | None = None,
    skipped: Sequence[int] = (),
) -> Tensor:
    """`causal` within each sample of a pack. Tensors are [tokens, heads, values].

    Args:
        skipped: by sample, how many of its first tokens `query` and the result leave out. Only for
            a CPU.
    """
    if not query.is_cpu:
        split = (torch.split(x.transpose(0, 1)[None], [*lengths], 2) for x in (query, key, value))
        samples = (
            causal(q, k, v, window, scale=scale, sinks=sinks)
            for q, k, v in zip(*split, strict=True)
        )
        return torch.cat([sample[0].transpose(0, 1) for sample in samples])
    shape = list(_samples(lengths, skipped)), window, key.shape[1], query.shape[1] // key.shape[1]
    work = sum(length**2 for length in lengths) * query.shape[1] * query.shape[2]
    learns_sinks = sinks is not None and sinks.requires_grad  # all samples add to their gradient
    if TILE_WORKERS.get() and work >= len(lengths) * TILE_WORK_MIN // 4 and not learns_sinks:
        tiles = list(_tiles(*shape))
    else:
        tiles = [list(_blocks(*shape))]
    scale = scale or query.shape[-1] ** -0.5
    sinks = None if sinks is None else sinks.view(key.shape[1], 1, -1, 1)
    found: Tensor = _Attend.apply(query, key, value, sinks, scale, tiles)  # type: ignore[no-untyped-call]
    return found


@dataclass(frozen=True, slots=True)
class _Block:
    """Some queries of one sample, the keys that they see, and some KV heads."""

    queries: slice
    keys: slice
    heads: slice
    window: int

    def of_queries(self, x: Tensor, kv_heads: int) -> Tensor:
        """The view [KV heads, tokens, query heads, values] of [tokens, heads, values]."""
        return torch.unflatten(x[self.queries], 1, (kv_heads, -1))[:, self.heads].transpose(0, 1)

    def shares(self, query: Tensor, key: Tensor, sinks: Tensor | None) -> Tensor:
        """The softmax of the scores. `query` and `key` are [KV heads, rows, values]."""
        scores, tokens = torch.bmm(query, key.mT), self.queries.stop - self.queries.start
        by_token = torch.unflatten(scores, 1, (tokens, -1))
        by_token[..., -tokens:] += _future(tokens)
        if self.window and (far := key.shape[1] - self.window) > 0:
            by_token[..., :far] += _past(tokens, far)
        if sinks is None:
            return torch.softmax(scores, -1, out=scores)
        total = torch.logaddexp(by_token.logsumexp(-1, keepdim=True), sinks[self.heads])
        return by_token.sub_(total).exp_().flatten(1, 2)


@lru_cache(_ONE_HEAD_QUERIES)
def _future(tokens: int) -> Tensor:
    """The additive mask for a block's own keys, [tokens, 1, tokens]."""
    return torch.full((tokens, tokens), -math.inf).triu(1)[:, None]


def _past(tokens: int, keys: int) -> Tensor:
    """The additive mask for the first keys, which are outside the last token's window."""
    return torch.full((tokens, keys), -math.inf).tril(keys - tokens)[:, None]


@dataclass(frozen=True, slots=True)
class _Sample:
    """The rows of a sample's keys, and of its queries, which are those of its last tokens."""

    keys: range
    queries: range

    def spans(self, window: int, size: int) -> Iterator[tuple[slice, slice]]:
        """The queries of each block, and the keys that they see."""
        start, shift = self.keys.start, self.keys.stop - self.queries.stop
        for begin in self.queries[::size]:
            end = min(begin + size, self.queries.stop)
            first_key = max(start, begin + shift - window + 1) if window else start
            yield slice(begin, end), slice(first_key, end + shift)


def _samples(lengths: Sequence[int], skipped: Sequence[int]) -> Iterator[_Sample]:
    keys = queries = range(0)
    for length, skip in zip_longest(lengths, skipped, fillvalue=0):
        keys = range(keys.stop, keys.stop + length)
        queries = range(queries.stop, queries.stop + length - skip)
        yield _Sample(keys, queries)


def _blocks(samples: Sequence[_Sample], window: int, kv_heads: int, group: int) -> Iterator[_Block]:
    for sample in samples:
        for queries, keys in sample.spans(window, _QUERIES):
            scores = (queries.stop - queries.start) * group * (keys.stop - keys.start)
            for head in range(0, kv_heads, heads := max(1, _SCORES // scores)):
                yield _Block(queries, keys, slice(head, head + heads), window)


def _tiles(
    samples: Sequence[_Sample], window: int, kv_heads: int, group: int
) -> Iterator[list[_Block]]:
    """The tiles, those of the longest sample first."""
    for sample in sorted(samples, key=lambda each: -len(each.keys)):
        scores = _QUERIES * group * min(len(sample.keys), window or len(sample.keys))
        for head in range(0, kv_heads, heads := max(1, _TILE_SCORES // scores)):
            spans = sample.spans(window, _QUERIES if heads > 1 else _ONE_HEAD_QUERIES)
            yield [_Block(*span, slice(head, head + heads), window) for span in spans]


class _Attend(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any,
        query: Tensor,
        key: Tensor,
        value: Tensor,
        sinks: Tensor | None,
        scale: float,
        tiles: Sequence[Sequence[_Block]],
    ) -> Tensor:
        output, count = query.new_empty(query.shape), key.shape[1]
        key, value = (each.transpose(0, 1).contiguous() for each in (key, value))
        key = key * scale

        def compute(block: _Block) -> None:
            seen, found = (block.heads, block.keys), block.of_queries(output, count)
            shares = block.shares(block.of_queries(query, count).flatten(1, 2), key[seen], sinks)
            found.copy_(torch.bmm(shares, value[seen]).view_as(found))

        in_tiles(lambda tile: [*map(compute, tile)], tiles)
        ctx.scale, ctx.tiles = scale, tiles
        ctx.save_for_backward(query, key, value, sinks)
        return output

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        query, key, value, sinks = ctx.saved_tensors
        for_query, count = query.new_empty(query.shape), len(key)
        for_key, for_value = torch.zeros_like(key), torch.zeros_like(value)
        for_sinks = torch.zeros_like(sinks) if ctx.needs_input_grad[3] else None

        def compute(block: _Block) -> None:
            seen, found = (block.heads, block.keys), block.of_queries(for_query, count)
            queries, gradient = (
                block.of_queries(each, count).flatten(1, 2) for each in (query, gradients[0])
            )
            shares = block.shares(queries, key[seen], sinks)
            for_value[seen].baddbmm_(shares.mT, gradient)
            for_scores = torch.bmm(gradient, value[seen].mT)
            torch.ops.aten._softmax_backward_data.out(
                for_scores, shares, -1, shares.dtype, grad_input=for_scores
            )
            for_key[seen].baddbmm_(for_scores.mT, queries, alpha=ctx.scale)
            if for_sinks is not None:  # the gradients of a softmax's inputs add up to 0
                by_head = torch.unflatten(for_scores, 1, found.shape[1:3])
                for_sinks[block.heads] -= by_head.sum((1, 3), keepdim=True)
            found.copy_(torch.bmm(for_scores, key[seen]).view_as(found))

        in_tiles(lambda tile: [*map(compute, tile)], ctx.tiles)
        return for_query, for_key.transpose(0, 1), for_value.transpose(0, 1), for_sinks, None, None
