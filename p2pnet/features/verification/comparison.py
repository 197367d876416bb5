"""Repeats what another host has made of a VNode in a step, and finds what is wrong (DESIGN D14).

Machines that round alike get the same digests. Of others the tensors themselves are compared. Both
begin with the same inputs, gradients and weights, so only one VNode's rounding is between them.

A sum of n products in float32 is off by about sqrt(n) * 2^-24 of its size (Higham and Mary, "A new
approach to probabilistic rounding error analysis", 2019): 2e-5 for n = 100,000. Some machines
multiply float32 in bfloat16 or TF32: then each factor is off by up to 2^-9, and a product of random
factors by 1.6e-3. Where terms cancel out, the result is smaller than they are, and its error seems
larger. Measured, as the largest distance over 30,000 VNodes' steps, in shares of the result:

                                threads, oneDNN     bfloat16
    Linear, Conv2d              6e-7                4.6e-3
    MultiheadAttention          2e-7                5.9e-3
    LayerNorm, Embedding, ...   4e-7                4.3e-3

What has no sums (ReLU, Dropout, Add, MaxPool2d) comes out the same, so no rounding turns a ReLU on.
Sizes and distances are Euclidean norms, of a VNode's gradients all together: single ones are zero
but for rounding, such as that of a bias before a normalisation.

Freivalds' test of products saves at most half of the computing (measured with 8 random vectors and
matrices of 1024 to 4096), which is a twentieth of the time that tensors take at 100 Mbit/s.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import numpy as np

from p2pnet.graph.attestations import gradient_name, is_coarse, output_name, unpack_result
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.data_parallel import Span
from p2pnet.graph.draft import TARGET
from p2pnet.graph.stages import Stage, stages_of
from p2pnet.hops.tensors import Array
from p2pnet.vnode.training.attestations import DigestRecorder
from p2pnet.vnode.training.stage_runner import StageRunner
from p2pnet.vnode.training.step_events import Metrics, combined

TOLERANCE, COARSE_TOLERANCE = 1e-3, 8e-3
# The gradient of a cross entropy is softmax minus one: if the network is sure, all of it is noise.
LOSS_NOISE = 4e-6  # for each answer, whose gradient is at most about 1


@dataclass(frozen=True, slots=True)
class Task:
    """What a host has computed in a step: some lanes of a VNode.

    `answers`: how many the whole batch has, by which losses are weighted.
    """

    step: int
    vnode: str
    shards: tuple[int, ...]
    answers: int

    def micro_batches(self, graph: CompiledGraph) -> list[int]:
        """The micro-batches of its lanes."""
        in_shard = graph.micro_batches // graph.lanes
        return [shard * in_shard + place for shard in self.shards for place in range(in_shard)]


@dataclass(frozen=True, slots=True)
class Recomputed:
    """What was made of a task: tensors by name, sums of gradients by lanes, and losses by lane."""

    tensors: Mapping[str, Array]
    sums: Mapping[Span, Array]
    results: Mapping[int, Metrics]


class _Notes(DigestRecorder):
    """Keeps what is made, without digests."""

    def __init__(self) -> None:
        self.keeps = True
        self.tensors: dict[str, Array] = {}

    def got(self, repeats: int, step: int, name: str, array: Array) -> None:
        """Does nothing: inputs are known already."""

    def made(self, repeats: int, step: int, name: str, array: Array) -> None:
        """The array may change afterwards."""
        self.tensors[name] = array.copy()


def input_names(graph: CompiledGraph, task: Task) -> list[str]:
    """The names of what a host got for a task."""
    names: dict[str, None] = {}
    for stage in stages_of(graph, (task.vnode,)):
        for micro_batch in task.micro_batches(graph):
            names |= dict.fromkeys(output_name(micro_batch, edge.source) for edge in stage.inputs)
            names |= dict.fromkeys(_gradients(stage, micro_batch))
    return list(names)


def _gradients(stage: Stage, micro_batch: int) -> list[str]:
    return [gradient_name(micro_batch, out.consumer, out.slot) for out in stage.gradients_wanted]


def do_recompute(runner: StageRunner, task: Task, given: Mapping[str, Array]) -> Recomputed:
    """Computes a task from what its host got; runs in the compute thread.

    Raises:
        MalformedError: that does not fit, or leads to NaN or infinity.
        LocalError: the VNodes here are at another step.
    """
    graph, step, notes = runner.graph, task.step, _Notes()
    sums: dict[Span, Array] = {}
    metrics: dict[int, list[Metrics]] = {}
    beside = runner.beside(task.vnode, step)
    beside.statements, beside.shared = notes, {task.vnode: task.shards}
    beside.on_sums = lambda step, vnode, found: sums.update(found)
    target = graph.tensor(TARGET)
    per_sample = 1 if target.dtype.startswith("float") else math.prod(target.shape)
    for micro_batch in task.micro_batches(graph):
        for index, stage in enumerate(beside.stages):
            inputs = [given[output_name(micro_batch, edge.source)] for edge in stage.inputs]
            samples = task.answers // per_sample
            _, measured = beside.do_forward(index, step, micro_batch, inputs, samples)
            if measured is not None:
                shard = micro_batch * graph.lanes // graph.micro_batches
                metrics.setdefault(shard, []).append(measured)
        for index, stage in reversed(list(enumerate(beside.stages))):
            if stage.learns:
                gradients = [given[name] for name in _gradients(stage, micro_batch)]
                beside.do_backward(index, step, micro_batch, gradients)
    return Recomputed(
        notes.tensors, sums, {shard: combined(parts) for shard, parts in metrics.items()}
    )


def is_near(
    mine: Sequence[Array], theirs: Sequence[Array], fingerprint: str, noise: float = 0.0
) -> bool:
    """Whether machines that round differently can have made these of the same.

    `fingerprint`: of one of them; `noise`: how far they may be apart in any case.
    """
    return is_within(mine, theirs, _tolerance(fingerprint), noise)


def is_within(
    mine: Sequence[Array], theirs: Sequence[Array], tolerance: float, noise: float = 0.0
) -> bool:
    """Whether all together are no further apart than a share of their size, or than `noise`."""
    if [(it.shape, it.dtype) for it in mine] != [(it.shape, it.dtype) for it in theirs]:
        return False
    size = math.sqrt(sum(_square(it) for it in mine))
    away = math.sqrt(
        sum(_square(np.subtract(a, b, dtype=np.float64)) for a, b in zip(mine, theirs, strict=True))
    )
    return away <= max(tolerance * size, noise)  # never with NaN


def noise_of(graph: CompiledGraph, task: Task, name: str, array: Array) -> float:
    """See `LOSS_NOISE`; 0 for anything but the gradient that a loss returns."""
    if task.vnode != graph.loss.id or name.count("/") != 2:
        return 0.0
    return LOSS_NOISE * math.sqrt(array.size) / task.answers


def is_near_result(mine: Metrics, stated: bytes, fingerprint: str) -> bool:
    """Whether a lane's loss can be what a host has stated; raises MalformedError."""
    loss, correct, samples = unpack_result(stated)
    tolerance = _tolerance(fingerprint)
    return (
        samples == mine.samples
        and abs(loss - mine.loss) <= max(tolerance * abs(mine.loss), LOSS_NOISE)
        and abs(correct - mine.correct) <= 1 + tolerance * samples  # where two answers are as good
    )


def _tolerance(fingerprint: str) -> float:
    return COARSE_TOLERANCE if is_coarse(fingerprint) else TOLERANCE


def _square(array: Array) -> float:
    row = array.astype(np.float64, copy=False).ravel()
    return float(np.dot(row, row))
