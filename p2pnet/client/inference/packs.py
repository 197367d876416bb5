"""Fills packs with the next tokens of many rows, and keeps track of the hosts' caches. Sans-I/O.

Rows that continue come first, and new prompts fill the pack (Agrawal et al., "Sarathi-Serve", OSDI
2024: chunked prefill). So a row's further tokens need no pass of their own. A new row starts from
the longest prefix that it shares with any sequence of the last pack.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Generator, Sequence
from dataclasses import dataclass
from typing import Any, TypeVar

import numpy as np

from p2pnet.errors import MalformedError
from p2pnet.graph.catalogue.losses_and_optimizers import IGNORED
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.hops.tensors import Array
from p2pnet.v1.vnode_pb2 import Segment
from p2pnet.vnode.inference.request_validation import SEGMENTS_MAX
from p2pnet.vnode.inference.top_logits import PREDICTED

T = TypeVar("T")

CACHED_TOKENS_MAX = 4096  # of all sequences in a session, unless it has only one


@dataclass(frozen=True, slots=True)
class Query:
    """Asks for the `token_score` of each target that is not ignored, of which one must be."""

    tokens: Array
    targets: Array
    choices: Sequence[int] = ()

    @staticmethod
    def next_token(text: Sequence[int], choices: Sequence[int] = ()) -> Query:
        """Asks for the likeliest token after a text."""
        targets = np.full(len(text), IGNORED)
        targets[-1] = PREDICTED
        return Query(np.array(text, np.int64), targets, choices)


Queries = Generator[Query, Array, T]
"""Is sent each query's scores, float32 [targets, 2]. Each of its texts continues the last one."""


class Row:
    """The progress of some `Queries`. `query` is None once they have returned their `result`."""

    def __init__(self, queries: Queries[Any]) -> None:
        self._queries = queries
        self.result: Any = None
        self.query: Query | None = None
        self.scores: list[Array] = []  # of the query's chunks so far
        self._advance(None)

    def add(self, scores: Array, *, is_last: bool) -> None:
        """Takes the scores of a chunk."""
        self.scores.append(scores)
        if is_last:
            self._advance(np.concatenate(self.scores))

    def _advance(self, scores: Any) -> None:
        self.scores = []
        try:
            self.query = self._queries.send(scores)
        except StopIteration as end:
            self.query, self.result = None, end.value


@dataclass(frozen=True, slots=True)
class _Chunk:
    """The tokens of a row's query from `start` to `end`, which continue sequence `source`."""

    row: Row
    query: Query
    source: int
    start: int
    end: int


class Packer:
    """The packs of one session. Call `pack`, and then `scored` or `lost`.

    Args:
        shares_prefixes: a row may start from another one's KV cache.
    """

    def __init__(self, graph: CompiledGraph, *, shares_prefixes: bool) -> None:
        self._size, self._vocabulary = graph.part_tokens, graph.tensor(graph.output).shape[-1]
        self._cached_max = min(graph.context_tokens, CACHED_TOKENS_MAX)
        can_rewind = not any(map(graph.fixed_bytes, graph.vnodes()))
        self._shares_prefixes = shares_prefixes and can_rewind
        self._chunks: list[_Chunk] = []  # of the last pack
        self._rows: dict[Row, int] = {}  # the index of each one's chunk

    @property
    def rows(self) -> list[Row]:
        """Those that are in progress."""
        return [row for row in self._rows if row.query is not None]

    def pack(self, waiting: deque[Row], rows_max: int) -> tuple[Array, list[Segment], Array] | None:
        """The next pack's tokens, segments and targets; None if it would be empty.

        It takes new rows from `waiting`, and returns those there that have outgrown the session.
        """
        own = {row: self._rows[row] for row in self.rows}
        waiting.extendleft(reversed(own))
        chunks, free, cached = list[_Chunk](), self._size, 0
        while waiting and free and len(chunks) < min(rows_max, SEGMENTS_MAX):
            if (query := waiting[0].query) is None:  # its caller has left
                waiting.popleft()
                continue
            if (cached := cached + len(query.tokens)) > self._cached_max and chunks:
                break
            if (source := own.pop(row := waiting.popleft(), None)) is None:
                row.scores, (source, start) = [], self._longest_prefix(query)
            else:
                start = self._chunks[source].end
            # Each row in progress needs a token in each pack, or the hosts would drop its cache.
            end = min(len(query.tokens), start + free - len(own))
            chunks.append(_Chunk(row, query, source, start, end))
            free -= end - start
        self._rows = {chunk.row: at for at, chunk in enumerate(chunks)}
        if not chunks:
            return None
        self._chunks = chunks
        tokens = np.concatenate([each.query.tokens[each.start : each.end] for each in chunks])
        targets = np.concatenate([each.query.targets[each.start : each.end] for each in chunks])
        return tokens, [*map(_segment, chunks)], targets

    def scored(self, scores: Array) -> list[Row]:
        """Takes a pack's scores; returns the rows whose query they complete.

        Raises:
            MalformedError: a host has predicted an impossible token; nothing has changed.
        """
        counts = [np.sum(c.query.targets[c.start : c.end] != IGNORED) for c in self._chunks]
        parts = list(zip(self._chunks, np.split(scores, np.cumsum(counts)[:-1]), strict=True))
        for chunk, part in parts:
            allowed = chunk.query.choices or range(self._vocabulary)
            if not np.isfinite(part).all() or any(int(t) not in allowed for t in part[:, 1]):
                raise MalformedError("a host sent something other than scores")
        for chunk, part in parts:
            if chunk.row.query is not None:
                chunk.row.add(part, is_last=chunk.end == len(chunk.query.tokens))
        return [chunk.row for chunk in self._chunks if chunk.end == len(chunk.query.tokens)]

    def lost(self) -> list[Row]:
        """Forgets the hosts' caches; returns the rows that were in progress."""
        rows, self._rows, self._chunks = self.rows, {}, []
        return rows

    def _longest_prefix(self, query: Query) -> tuple[int, int]:
        """A sequence of the last pack, and how many of its tokens the query can start from."""
        best = 0, 0
        for at, chunk in enumerate(self._chunks if self._shares_prefixes else ()):
            size = min(chunk.end, int(np.argmax(query.targets != IGNORED)))
            differs = np.flatnonzero(chunk.query.tokens[:size] != query.tokens[:size])
            if (same := int(differs[0]) if len(differs) else size) > best[1]:
                best = at, same
        return best


def _segment(chunk: _Chunk) -> Segment:
    choices = chunk.query.choices if chunk.end == len(chunk.query.tokens) else ()
    return Segment(
        tokens=chunk.end - chunk.start, position=chunk.start, source=chunk.source, choices=choices
    )
