"""What replaces the arithmetic in a simulated community, whose networks have their real graphs.

A state is one vector of noise, with a `scale`th of the real state's bytes. Updates, outer steps and
deltas are computed from those by the shipped code. Since that code's time depends on the number of
tensors, a few VNodes have all the trained values, and the others have empty states.
"""

from __future__ import annotations

import asyncio
import hashlib
import zlib
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from functools import cache, partial
from typing import Any
from unittest.mock import patch
from weakref import WeakKeyDictionary

import numpy as np

from benchmarks.community.costs import TRAINING, Meter, MeteredCompute
from p2pnet.base.driver import loop_time
from p2pnet.compute.state import PARAM, encode_state, view_state
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.frozen_graphs import merged_graph
from p2pnet.graph.round_needs import WEIGHT_BYTES, trained_values
from p2pnet.graph.stages import stages_of
from p2pnet.language.export import frozen_network
from p2pnet.orchestrator.training.journal import Journal
from p2pnet.rounds.algorithm import inner_loop, outer_step
from p2pnet.rounds.algorithm.assignments import Assignment, Positions, first
from p2pnet.rounds.algorithm.inner_loop import InnerLoop, Progress, RoundStart
from p2pnet.rounds.host import round_samples
from p2pnet.rounds.host.round_samples import locate
from p2pnet.rounds.host.round_trainer import RoundTrainer
from p2pnet.v1.pnode_pb2 import UpdateReport

_VECTOR = f"{PARAM}weight"
_TRAINED_VNODES = 3
_FORWARD_SHARE = 1 / 3  # of a sample's time in training
_TIMED_STEPS = 20  # after which a machine knows its fixed cost; real samples differ in length
_STEPS_DONE = WeakKeyDictionary[InnerLoop, int]()


def initial_states(graph: CompiledGraph, scale: int) -> dict[str, bytes]:
    """The states of all VNodes with parameters."""
    vnodes = [vnode for vnode in graph.vnodes() if graph.node(vnode).param_shapes]
    sizes = {vnode: graph.node(vnode).state_bytes for vnode in vnodes if graph.is_frozen(vnode)}
    for vnode in [vnode for vnode in vnodes if vnode not in sizes][:_TRAINED_VNODES]:
        sizes[vnode] = WEIGHT_BYTES * trained_values(graph) // _TRAINED_VNODES
    return {vnode: _state(vnode, sizes.get(vnode, 0) // scale) for vnode in vnodes}


def _state(seed: str, size_bytes: int) -> bytes:
    rng = np.random.default_rng(zlib.crc32(seed.encode()))
    noise = rng.standard_normal(size_bytes // WEIGHT_BYTES, np.float32)
    return encode_state({_VECTOR: noise} if noise.size else {}, 0)


@contextmanager
def without_arithmetic(meter: Meter, graph: CompiledGraph, scale: int) -> Iterator[None]:
    """Replaces inner loops, hosted VNodes and merges, within the `with` block."""
    statements = Journal.statements
    release = cache(partial(merged_graph, graph, "release"))

    def merged_state(graph: CompiledGraph, vnode: str, *_: object) -> bytes:
        return _state(f"merged {vnode}", release().node(vnode).state_bytes // scale)

    def small_journal(journal: Journal, step: int) -> bytes:
        whole = statements(journal, step)
        return hashlib.shake_128(whole).digest(-(-len(whole) // scale))

    def locate_one(sizes: Any, job: Any, positions: Positions) -> Any:
        return locate(sizes, job, first(positions, 1))

    async def full_lengths(trainer: Any, base: Any, positions: Sequence[int]) -> list[int]:
        return [graph.max_length] * len(positions)

    with (
        patch.object(RoundTrainer, "sample_lengths", full_lengths),
        patch.object(InnerLoop, "train", lambda *args: _train(meter, *args)),
        patch.object(inner_loop, "StageRunner", partial(_Runner, meter)),
        patch.object(MeteredCompute, "make_runner", staticmethod(partial(_Runner, meter))),
        patch.object(frozen_network, "merged_state", merged_state),
        patch.object(Journal, "statements", small_journal),
        patch.object(round_samples, "locate", locate_one),
    ):
        yield


async def _train(
    meter: Meter,
    loop: InnerLoop,
    start: RoundStart,
    peer: str,
    data: object,
    assignment: Assignment,
    progress: Progress,
) -> tuple[bytes, UpdateReport]:
    """Stands for `InnerLoop.train`. Like the real result, this one follows from seed and steps."""
    costs, began = meter.costs, loop_time()
    await asyncio.to_thread(meter.owe_per_parameter, "load")
    for step in range(assignment.steps):
        if progress.is_over(0.0):
            break
        samples = assignment.samples_in(step + 1) - assignment.samples_in(step)
        await asyncio.to_thread(meter.owe, TRAINING, costs.step_s + samples * costs.sample_s)
        progress.steps = progress.micro_batches = step + 1
        progress.seconds = loop_time() - began
    _STEPS_DONE[loop] = _STEPS_DONE.get(loop, 0) + progress.steps
    if _STEPS_DONE[loop] >= _TIMED_STEPS and progress.steps:
        work_s = (
            progress.steps * costs.step_s + assignment.samples_in(progress.steps) * costs.sample_s
        )
        progress.fixed_s = costs.step_s * progress.seconds / work_s
    await asyncio.to_thread(meter.owe_per_parameter, "save")

    rng = np.random.default_rng((zlib.crc32(peer.encode()), start.step, progress.steps))
    after, common = dict(start.states), np.random.default_rng(start.step)
    for vnode, state in start.states.items():
        if _VECTOR.encode() in state:
            weights = view_state(state)[0][_VECTOR]
            change = rng.standard_normal(weights.shape, np.float32) / 1024
            if not assignment.is_gradient:  # gradients have little in common
                change += common.standard_normal(weights.shape, np.float32) / 2048
            after[vnode] = encode_state({_VECTOR: weights + change}, 0)
    encode = outer_step.encode_pseudo_gradient
    update = await asyncio.to_thread(encode, start.graph, start.states, after, start.step)
    return update, UpdateReport(
        steps=progress.steps,
        samples=assignment.samples,
        loss=1.0,
        answers=assignment.samples_in(progress.steps),
        fingerprint=loop.fingerprint,
        assignment=assignment.to_proto(),
    )


class _Runner:
    """Stands for a `StageRunner` and its decoder. It can only keep states, and score samples."""

    captured_bytes = 0
    shared: tuple[str, ...] = ()

    def __init__(
        self, meter: Meter, graph: CompiledGraph, vnodes: Sequence[str], device: str
    ) -> None:
        self.graph, self.device, self.step = graph, device, 0
        self.decoder = self
        self._meter, self._vnodes = meter, vnodes
        self._states: dict[str, bytes] = {}

    @property
    def stages(self) -> Any:
        return stages_of(self.graph, self._vnodes)

    def do_make(self, vnode: str, state: bytes | None) -> int:
        self._states[vnode] = state or encode_state({}, 0)
        return view_state(self._states[vnode])[1]

    def do_save(self, step: int, vnodes: Collection[str]) -> dict[str, bytes]:
        return {vnode: self._states[vnode] for vnode in vnodes}

    def do_pack(self, stage: Any, nodes: Sequence[str], pack: Any) -> Any:
        """Gives all targets a loss that falls with the steps."""
        self._meter.owe(TRAINING, _FORWARD_SHARE * self._meter.costs.sample_s)
        return {node: self._output(node, len(pack.targets)) for node in nodes}

    def _output(self, node: str, tokens: int) -> Any:
        if node == self.graph.head:
            return np.full((tokens, 2), 1 / (1 + self.step), np.float32)
        return np.zeros((tokens, 1, self.graph.node(node).output.shape[-1]), np.float32)
