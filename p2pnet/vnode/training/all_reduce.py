"""All-reduce of gradients between the replicas of a VNode, for data parallelism. Sans-I/O.

The algorithm is a direct reduce-scatter followed by an all-gather (hivemind's "butterfly
all-reduce"). A VNode's gradients are flattened and split into parts, and each part has an owner
among the replicas. In every step::

    each replica ── its shards' sums ──► the owner adds all shards ── total ──► every replica

The order of additions is fixed (`p2pnet.graph.data_parallel`), so the total does not depend on
which replica computed which shard. A VNode that is not trained in a step sends empty arrays. With a
lossy codec, both the shard sums and the totals are quantized, even for local use; buffer statistics
never are.

In a verified network, every replica adds all shards itself, so that none has to trust another's
addition. With two replicas this sends no more data.

If a host fails, others take over its parts and shards, and what was sent to it is sent again.
Duplicates are ignored, since they are bit-identical.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from itertools import pairwise

import numpy as np

from p2pnet.errors import MalformedError, UsageError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.data_parallel import ReplicaAssignment, Span, covers, fold, is_sum
from p2pnet.graph.settings import OFF
from p2pnet.hops.tensors import INT8_BLOCK, RAW, Array, codec_of, through
from p2pnet.v1 import common_pb2

PART_VALUES_MAX = 1 << 20  # 4 MiB: adding two of them delays the event loop by less than 1 ms
PART_VALUES_MIN = 1 << 13  # smaller parts cost more to send than to add


@dataclass(frozen=True, slots=True)
class Send:
    """Send another replica one part of a VNode's gradients, summed over a span of shards."""

    to: str
    step: int
    vnode: str
    part: int
    span: Span
    values: Array
    codec: common_pb2.Codec


@dataclass(slots=True)
class _Step:
    """One step's partial sums for the local VNodes."""

    missing: dict[tuple[str, int], None]  # parts without a total
    own: dict[str, dict[Span, Array]] = field(default_factory=dict)
    sums: dict[tuple[str, int], dict[Span, Array]] = field(default_factory=dict)  # of owned parts
    totals: dict[str, Array] = field(default_factory=dict)
    # Sends that must arrive before the step is complete: (VNode, part, shards, receiver).
    undelivered: dict[tuple[str, int, Span, str], None] = field(default_factory=dict)
    taken: bool = False  # already returned by `gathered`


def rounded(
    values: Array, graph: CompiledGraph, vnode: str, step: int, span: Span, begin: int = 0
) -> Array:
    """Quantizes a sum over some shards with the network's lossy codec, as every replica does.

    int8 uses stochastic rounding, so that errors cancel out over many steps (Alistarh et al.,
    "QSGD", 2017). The noise depends only on the network's seed and on which values are rounded, so
    any number of replicas and parts gives the same bits.

    Args:
        begin: the offset of `values` in the VNode's gradients, a multiple of `INT8_BLOCK`.

    Raises:
        UsageError: the codec cannot represent a value.
    """
    if graph.exchange != "int8":
        return through(values, graph.exchange)
    about = f"{graph.seed}\0{vnode}\0{step}\0{span[0]}\0{span[1]}"
    key = int.from_bytes(hashlib.sha256(about.encode()).digest()[:16], "little")
    # Each Philox counter value gives 256 bits, enough for 16 values.
    noise = rounding_noise(np.random.Philox(counter=begin // 16, key=key), len(values))
    return through(values, graph.exchange, noise)


def rounding_noise(random: np.random.Philox, count: int) -> Array:
    """Uniform numbers between -0.5 and 0.5, which are the same in all versions of numpy."""
    bits = random.random_raw(-(-count // 4))
    noise = bits.astype("<u8", copy=False).view("<u2")[:count].astype(np.float32)
    noise -= np.float32(32767.5)
    noise *= np.float32(2**-16)
    return noise


class AllReduce:
    """One host's side of the all-reduce for a network's replicated VNodes, in one term."""

    def __init__(self, graph: CompiledGraph, me: str, assignment: ReplicaAssignment) -> None:
        self.vnodes = tuple(
            vnode
            for vnode in graph.vnodes()
            if me in assignment.replicas[vnode]
            and (len(assignment.replicas[vnode]) > 1 or graph.is_rounded or graph.checked != OFF)
            and graph.held_values(vnode)
        )
        self._me = me
        self._shards = graph.lanes
        self._assignment = assignment
        self._graph = graph
        self._all_add = graph.checked != OFF
        self._sizes = {vnode: graph.held_values(vnode) for vnode in self.vnodes}
        self._gradients = {vnode: graph.gradient_values(vnode) for vnode in self.vnodes}
        self._bounds = {vnode: self._split(vnode) for vnode in self.vnodes}
        # Offsets that spread the ownership of single-part VNodes over the replicas.
        shared = (vnode for vnode in graph.vnodes() if graph.held_values(vnode))
        self._first = {vnode: number for number, vnode in enumerate(shared)}
        self._steps: dict[int, _Step] = {}
        self._applied = 0

    def computed(self, step: int, vnode: str, sums: Mapping[Span, Array]) -> list[Send]:
        """Adds the sums of this host's shards. The caller must not modify them afterwards."""
        state = self._step(step)
        own = state.own.setdefault(vnode, {})
        fresh = {span: values for span, values in sums.items() if not covers(own, span)}
        own |= fresh
        sends: list[Send] = []
        for part in self._indexes(vnode):
            sends += self._send_sums(step, vnode, part, fresh)
        return sends

    def parts(self, vnode: str) -> list[tuple[int, int]]:
        """Returns the bounds of each part of a VNode's gradients; empty if it has no gradients."""
        return list(pairwise(self._bounds.get(vnode, ())))

    def own(self, step: int, vnode: str) -> Iterator[tuple[int, Span, Array]]:
        """Yields this host's sums for a step, part by part."""
        for part in self._indexes(vnode):
            begin, end = self.range(vnode, part)
            for span, values in self._step(step).own.get(vnode, {}).items():
                yield part, span, values[begin:end]

    def arrived(self, step: int, vnode: str, part: int, span: Span, values: Array) -> list[Send]:
        """Adds a sum from another replica.

        Raises:
            MalformedError: its size or span is invalid.
        """
        begin, end = self.range(vnode, part)
        if len(values) not in (0, end - begin) or not is_sum(span, self._shards):
            raise MalformedError(f"a replica sent {len(values)} values of {vnode}, shards {span}")
        return [] if step <= self._applied else self._add(step, vnode, part, span, values)

    def delivered(self, send: Send) -> None:
        """Records that the receiver has accepted a send."""
        if (state := self._steps.get(send.step)) is not None:
            state.undelivered.pop((send.vnode, send.part, send.span, send.to), None)

    def assignment_changed(self, assignment: ReplicaAssignment) -> list[Send]:
        """Handles host failures: resends what the hosts that take over may lack."""
        before, self._assignment = self._assignment, assignment
        sends: list[Send] = []
        for step, state in self._steps.items():
            state.taken = False
            for place in [place for place in state.undelivered if place[3] in assignment.gone]:
                del state.undelivered[place]
            for vnode in () if self._all_add else self.vnodes:
                for part in self._indexes(vnode):
                    if self._owner(vnode, part, before) == self._owner(vnode, part):
                        continue
                    if (vnode, part) in state.missing:
                        sends += self._send_sums(step, vnode, part, state.own.get(vnode, {}))
                    else:
                        sends += self._send_total(step, vnode, part)
        return sends

    def repeat(self, assignment: ReplicaAssignment) -> None:
        """Discards the steps that other replicas recompute for verification."""
        self._assignment = assignment
        for step in [step for step in self._steps if step >= assignment.from_step]:
            del self._steps[step]

    def gathered(self) -> list[int]:
        """Returns the newly completed steps: all totals are here, and our sends are delivered."""
        found = [
            step
            for step, state in sorted(self._steps.items())
            if not state.taken and not state.missing and not state.undelivered
        ]
        for step in found:
            self._steps[step].taken = True
        return found

    def totals(self, step: int) -> Mapping[str, Array]:
        """Returns the sums over all shards, by VNode."""
        return self._steps[step].totals

    def applied(self, step: int) -> None:
        """Discards the gradients of the steps up to an applied one."""
        self._applied = step
        for old in [old for old in self._steps if old <= step]:
            del self._steps[old]

    def range(self, vnode: str, part: int) -> tuple[int, int]:
        """Returns the bounds of a part. Raises MalformedError if it does not exist."""
        bounds = self._bounds.get(vnode, ())
        if not 0 <= part < len(bounds) - 1:
            raise MalformedError(f"a replica sent a sum of {vnode[:80]}, unknown part {part}")
        return bounds[part], bounds[part + 1]

    def codec(self, vnode: str, part: int) -> common_pb2.Codec:
        exact = self._bounds[vnode][part] >= self._gradients[vnode]
        return RAW if exact else codec_of(self._graph.exchange)

    def _split(self, vnode: str) -> tuple[int, ...]:
        """Splits gradients into equally many parts per replica, or one. Statistics are separate."""
        size, replicas = self._gradients[vnode], len(self._assignment.replicas[vnode])
        replicas = 1 if self._all_add else replicas
        parts = replicas * -(-size // (replicas * PART_VALUES_MAX))
        if size < replicas * PART_VALUES_MIN:
            parts = 1
        bounds = [size * part // parts // INT8_BLOCK * INT8_BLOCK for part in range(parts)]
        return tuple(dict.fromkeys((*bounds, size, self._sizes[vnode])))

    def _indexes(self, vnode: str) -> Iterable[int]:
        return range(len(self._bounds[vnode]) - 1)

    def _owner(self, vnode: str, part: int, assignment: ReplicaAssignment | None = None) -> str:
        number = self._first[vnode] + part
        return (assignment or self._assignment).responsible_host(vnode, number, number)

    def _step(self, step: int) -> _Step:
        if step not in self._steps:
            missing = ((vnode, part) for vnode in self.vnodes for part in self._indexes(vnode))
            self._steps[step] = _Step(dict.fromkeys(missing))
        return self._steps[step]

    def _send_sums(
        self, step: int, vnode: str, part: int, sums: Mapping[Span, Array]
    ) -> list[Send]:
        """Passes this host's sums of a part to whichever replicas add them."""
        begin, end = self.range(vnode, part)
        adds = self._assignment.living(vnode) if self._all_add else (self._owner(vnode, part),)
        sends: list[Send] = []
        for span, values in sums.items():
            for peer in adds:
                if peer == self._me:
                    sends += self._add(step, vnode, part, span, values[begin:end])
                    continue
                sends.append(self._send(peer, step, vnode, part, span, values[begin:end]))
                if self._all_add:
                    self._step(step).undelivered[vnode, part, span, peer] = None
        return sends

    def _add(self, step: int, vnode: str, part: int, span: Span, values: Array) -> list[Send]:
        state, place = self._step(step), (vnode, part)
        if place not in state.missing:
            return []
        sums = state.sums.setdefault(place, {})
        if not covers(sums, span):
            for old in [old for old in sums if covers([span], old)]:
                del sums[old]
            sums[span] = values
            fold(sums, self._shards, np.add)
        if (0, self._shards) not in sums:
            return []
        del state.missing[place], state.sums[place]
        total = sums[0, self._shards]
        begin, end = self.range(vnode, part)
        if span != (0, self._shards) and self.codec(vnode, part) != RAW:
            try:
                total = rounded(total, self._graph, vnode, step, (0, self._shards), begin)
            except UsageError:  # overflow; reported when the step is applied
                total = np.full_like(total, np.nan)
        if vnode not in state.totals:
            size = self._sizes[vnode] if len(total) else 0
            state.totals[vnode] = np.empty(size, np.float32)
        state.totals[vnode][begin:end] = total
        if self._all_add or self._owner(vnode, part) != self._me:
            return []
        return self._send_total(step, vnode, part)

    def _send_total(self, step: int, vnode: str, part: int) -> list[Send]:
        """Sends a total to the other replicas, or to the part's owner, which forwards it."""
        owner, state = self._owner(vnode, part), self._steps[step]
        others = [peer for peer in self._assignment.living(vnode) if peer != self._me]
        if owner != self._me:
            others = [owner]
        begin, end = self.range(vnode, part)
        values = state.totals[vnode][begin:end]
        whole = (0, self._shards)
        sends = [self._send(peer, step, vnode, part, whole, values) for peer in others]
        state.undelivered |= dict.fromkeys((vnode, part, whole, send.to) for send in sends)
        return sends

    def _send(self, to: str, step: int, vnode: str, part: int, span: Span, values: Array) -> Send:
        return Send(to, step, vnode, part, span, values, self.codec(vnode, part))
