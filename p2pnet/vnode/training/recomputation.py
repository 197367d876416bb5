"""Gradient checkpointing: decides which activations a stage keeps, and recomputes the others.

A stage is cut into segments, one per block (a layer of a language model). Of a pack that waits for
its backward pass, a host keeps, as far as its spare memory goes:

1. the stage's inputs. The backward pass then repeats the whole stage (Huang et al., "GPipe", 2019);
2. each segment's inputs, its *checkpoint* (Chen et al., "Training Deep Nets with Sublinear Memory
   Cost", 2016). For a stage's oldest pack they are part of the network's reservation;
3. the activations of as many segments as fit.

Recomputing repeats the same operations on the same inputs, so results never depend on the choice.
Networks that are not packed keep all activations.
"""

from __future__ import annotations

import math
import threading
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import groupby
from typing import TYPE_CHECKING

from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.packable import mixes_tokens
from p2pnet.graph.packed import POSITIONS
from p2pnet.graph.packed_memory import checkpoint_bytes, saved_bytes
from p2pnet.graph.training_mode import mode_of
from p2pnet.hops.tensors import Array
from p2pnet.platforms.system import trim_heap
from p2pnet.vnode.stage_plan import Operation, StagePlan

if TYPE_CHECKING:
    from torch import Tensor

# Freed activations fragment the heap, which raises the peak by up to a fifth, and by chance. A pack
# that nearly fills its reservation has no room for that. Trimming costs it about 7 % of its time.
TRIMMED_LENGTH_SHARE, TRIMMED_SEGMENT_BYTES = 0.75, 16 << 20

Outside = Mapping[tuple[str, int], "Tensor"]  # a stage's inputs, by node and slot
# A node's forward pass; the flag says whether it keeps what its backward pass needs.
Compute = Callable[[Operation, Sequence["Tensor"], bool], "Tensor"]


@dataclass(frozen=True, slots=True)
class _Segment:
    """Consecutive nodes of one block. Sizes are for the longest pack."""

    ops: tuple[Operation, ...]
    inputs: tuple[str, ...] = ()  # from earlier segments
    done: tuple[str, ...] = ()  # values that nothing after it needs
    checkpoint_bytes: int = 0
    saved_bytes: int = 0  # in addition to that; 0: it is never recomputed
    mixing_share: float = 0.0  # of `saved_bytes`, in the layers that repeat shared tokens


@dataclass(slots=True)
class _Pack:
    """A forward pass that waits for its backward pass."""

    outside: Outside
    size_bytes: int = 0  # of the spare memory
    is_dropped: bool = False  # only `outside` is kept
    is_long: bool = False  # see `TRIMMED_LENGTH_SHARE`
    checkpoints: dict[int, dict[str, Tensor]] = field(default_factory=dict)  # by segment


class Recomputation:
    """Orders the forward passes of a runner's stages. Workers may run different packs at once.

    Attributes:
        spare_bytes: the memory beyond the network's reservation that later packs may fill. Any
            thread may set it.
        reserved_tokens: the longest pack that the reservation covers.
        streams: the frozen weights stay on the disk. There is then memory for one layer's, so one
            pack runs at a time, and none for a fragmented heap.
        workers: how many packs of a stage have their checkpoints reserved.
        helpers: how many more workers have the memory to compute tiles.
        held_bytes: how much of the spare memory is in use.
        recomputed: how many forward passes of segments were repeated so far.
    """

    def __init__(self, graph: CompiledGraph) -> None:
        self.spare_bytes = self.held_bytes = self.recomputed = 0
        self.reserved_tokens, self.streams = graph.max_length, False
        self.workers, self.helpers = 1, 0
        self._lock = threading.RLock()  # for the packs and the counters
        self._graph, self._recomputes = graph, mode_of(graph).recomputes
        self._segments: dict[tuple[str, ...], list[_Segment]] = {}  # by a stage's nodes
        self._packs: dict[tuple[str, int, int], _Pack] = {}  # by first node, step and micro-batch
        self._in_flight = Counter[str]()  # by first node: the most packs at a time so far

    @property
    def has_packs(self) -> bool:
        """Whether any pack waits for its backward pass."""
        return bool(self._packs)

    def use_workers_of(self, other: Recomputation) -> None:
        """Uses the workers and the memory that another has, while that one is idle."""
        self.workers, self.helpers = other.workers, other.helpers
        self.reserved_tokens, self.spare_bytes = other.reserved_tokens, other.spare_bytes

    def forward(
        self, run: StagePlan, step: int, micro_batch: int, outside: Outside, compute: Compute
    ) -> dict[str, Tensor]:
        """Runs a stage. Returns values by node, among them its outputs and its last node's."""
        if not self._recomputes:
            return _run(run.ops, {}, outside, compute, keep=True)
        stage, pack = run.ops[0].node, _Pack(outside)
        key = stage, step, micro_batch
        with self._lock:
            self._forget(key)
            others = sum(other[0] == stage for other in self._packs)
            self._in_flight[stage] = max(self._in_flight[stage], others + 1)
            self._packs[key] = pack
        try:
            values = self._forward(run, pack, compute, is_oldest=others < self.workers)
        except BaseException:
            self._forget(key)
            raise
        if not run.shape.learns:
            self._forget(key)
        return values

    def backward(
        self, run: StagePlan, step: int, micro_batch: int, compute: Compute
    ) -> Iterator[Operation]:
        """Yields a stage's nodes from the last to the first, each ready for its backward pass."""
        if not self._recomputes:
            yield from reversed(run.ops)
            return
        key, segments = (run.ops[0].node, step, micro_batch), self._segments_of(run)
        pack = self._packs[key]
        try:
            if pack.is_dropped:
                self._forward(run, pack, compute, is_oldest=True)
                self.recomputed += len(segments)
            for index, segment in reversed(list(enumerate(segments))):
                if index in pack.checkpoints:
                    if pack.is_long and segment.saved_bytes >= TRIMMED_SEGMENT_BYTES:
                        trim_heap()
                    _run(segment.ops, pack.checkpoints.pop(index), pack.outside, compute, keep=True)
                    self.recomputed += 1
                for op in reversed(segment.ops):
                    if self.streams and pack.is_long:
                        trim_heap()
                    yield op
        finally:
            self._forget(key)

    def discard_if(self, unwanted: Callable[[tuple[int, int]], bool]) -> None:
        """Drops the packs whose step and micro-batch are unwanted."""
        for key in [key for key in self._packs if unwanted(key[1:])]:
            self._forget(key)

    def _forget(self, key: tuple[str, int, int]) -> None:
        with self._lock:
            if (pack := self._packs.pop(key, None)) is not None:
                self.held_bytes -= pack.size_bytes

    def _forward(
        self, run: StagePlan, pack: _Pack, compute: Compute, *, is_oldest: bool
    ) -> dict[str, Tensor]:
        segments = self._segments_of(run)
        with self._lock:
            kept = self._choose(run, pack, is_oldest=is_oldest)
            self.held_bytes += pack.size_bytes
        values: dict[str, Tensor] = {}
        for index, segment in enumerate(segments):
            if index not in kept and not pack.is_dropped:
                pack.checkpoints[index] = {node: values[node] for node in segment.inputs}
            _run(segment.ops, values, pack.outside, compute, keep=index in kept)
            for node in segment.done:
                del values[node]
        return values

    def _choose(self, run: StagePlan, pack: _Pack, *, is_oldest: bool) -> set[int]:
        """Gives a pack its share of the spare memory; returns the segments that it keeps."""
        segments, spare_bytes = self._segments_of(run), self.spare_bytes
        room = min(spare_bytes - self.held_bytes, spare_bytes // self._in_flight[run.ops[0].node])
        longest = self._graph.max_length
        tokens = pack_length(pack.outside.values())
        repeated = _shared_tokens(run, pack.outside) * max(s.mixing_share for s in segments)
        tokens = min(longest, tokens + math.ceil(repeated))
        pack.is_long = tokens >= TRIMMED_LENGTH_SHARE * self.reserved_tokens
        size = 0 if is_oldest else sum(s.checkpoint_bytes for s in segments) * tokens // longest
        pack.is_dropped = size > max(0, room)
        if pack.is_dropped:
            return set()
        kept = set()
        for index, segment in reversed(list(enumerate(segments))):
            more = -(-segment.saved_bytes * tokens // longest)
            if not more or size + more <= room:
                kept.add(index)
                size += more
        pack.size_bytes = size
        return kept

    def _segments_of(self, run: StagePlan) -> list[_Segment]:
        if run.shape.nodes not in self._segments:
            self._segments[run.shape.nodes] = list(_segments(self._graph, run))
        return self._segments[run.shape.nodes]


def pack_length(inputs: Iterable[Tensor | Array]) -> int:
    """The tokens of a pack, given a stage's inputs."""
    return max(max(each.shape[1:2], default=1) for each in inputs)


def _segments(graph: CompiledGraph, run: StagePlan) -> Iterator[_Segment]:
    blocks = [tuple(ops) for _, ops in groupby(run.ops, lambda op: graph.block(op.node))]
    last_use = {
        ref: at for at, ops in enumerate(blocks) for op in ops for ref in (op.node, *_inner(op))
    }
    returned = {run.ops[-1].node, *(edge.node for edge in run.shape.outputs)}
    for index, ops in enumerate(blocks):
        nodes = [op.node for op in ops]
        inputs = dict.fromkeys(ref for op in ops for ref in _inner(op) if ref not in nodes)
        done = (ref for ref in (*inputs, *nodes) if last_use[ref] == index and ref not in returned)
        checkpoints = sum(checkpoint_bytes(graph, node) for node in nodes)
        saved = sum(saved_bytes(graph, node) for node in nodes) - checkpoints
        # The head computes its gradients with the loss, and saves little.
        is_end = any(op.node in (graph.head, graph.loss.id) for op in ops)
        is_reached = any(op.is_reached for op in ops)
        saved = saved if is_reached and not is_end else 0
        mixing = sum(saved_bytes(graph, node) for node in nodes if mixes_tokens(graph.node(node)))
        share = min(1.0, mixing / saved) if saved else 0.0
        yield _Segment(ops, tuple(inputs), tuple(done), checkpoints, saved, share)


def _shared_tokens(run: StagePlan, outside: Outside) -> int:
    """The tokens that attention repeats, and saves, for a pack with `SharedPrefixes`."""
    for edge in run.shape.inputs:
        if edge.source == POSITIONS:
            row = outside[edge.node, edge.slot].flatten()
            return max(0, int(row[1:][row[1:] <= row[:-1]].sum()))
    return 0


def _inner(op: Operation) -> list[str]:
    return [source for source, is_inner in zip(op.sources, op.inner, strict=True) if is_inner]


def _run(
    ops: Sequence[Operation],
    values: dict[str, Tensor],
    outside: Outside,
    compute: Compute,
    *,
    keep: bool,
) -> dict[str, Tensor]:
    for op in ops:
        tensors = [
            values[source] if op.inner[slot] else outside[op.node, slot]
            for slot, source in enumerate(op.sources)
        ]
        values[op.node] = compute(op, tensors, keep)
    return values
