"""Recomputes another host's work on a VNode, and compares it within a tolerance.

Machines with identical rounding produce identical digests; for others, the tensors themselves are
compared. Both start from the same inputs, gradients and weights, so they differ only by the
rounding within one VNode.

A float32 sum of n products has a relative error of about sqrt(n) * 2^-24 (Higham and Mary, "A new
approach to probabilistic rounding error analysis", 2019): 2e-5 for n = 100,000. Some machines
multiply float32 in bfloat16 or TF32, where each factor is off by up to 2^-9 and a product of random
factors by 1.6e-3. Cancellation increases the relative error. The largest relative distances
measured over 30,000 VNode steps were:

                                threads, oneDNN     bfloat16
    Linear, Conv2d              6e-7                4.6e-3
    MultiheadAttention          2e-7                5.9e-3
    LayerNorm, Embedding, ...   4e-7                4.3e-3

Layers without sums (ReLU, Dropout, Add, MaxPool2d) are exact, so rounding never flips a ReLU
of the catalogue. Within an operator graph it may: see `p2pnet.compute.perturbation`.

Distances are Euclidean norms over all of a VNode's gradients together, because a single gradient
may be pure rounding noise, such as that of a bias before a normalization.

Freivalds' test is not used. It saves at most half of the computation (measured with 8 random
vectors and matrices of 1024 to 4096), which is 5% of the tensors' transfer time at 100 Mbit/s.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass

import numpy as np

from p2pnet.compute.perturbation import TRIALS, Perturbed
from p2pnet.errors import MalformedError
from p2pnet.graph.attestations import (
    gradient_name,
    is_coarse,
    output_name,
    parse_name,
    unpack_result,
)
from p2pnet.graph.catalogue.operator_graphs import OPERATOR_GRAPH, OPERATOR_LOSS
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.data_parallel import Span
from p2pnet.graph.packed import training_graph
from p2pnet.graph.stages import Stage, stages_of
from p2pnet.hops.tensors import Array
from p2pnet.vnode.training.attestations import DigestRecorder
from p2pnet.vnode.training.runner_options import RunnerOptions
from p2pnet.vnode.training.stage_runner import StageRunner
from p2pnet.vnode.training.step_events import Metrics, combined

TOLERANCE, COARSE_TOLERANCE = 1e-3, 8e-3
# The cross-entropy gradient is softmax minus one, so for confident predictions it is all noise.
LOSS_NOISE = 4e-6  # per target, whose gradient is at most about 1
TIE_NOISE = 1.01
PERTURBED_FACTOR = 2  # a host may have decided in several places as different trials do


@dataclass(frozen=True, slots=True)
class Task:
    """A host's work in a step: some data-parallel shards of one VNode.

    `answers` is the number of targets in the whole batch, which weights the losses. `packs` is
    the step's number of micro-batches, in a packed network.
    """

    step: int
    vnode: str
    shards: tuple[int, ...]
    answers: int
    packs: int = 0

    def micro_batches(self, graph: CompiledGraph) -> list[int]:
        """The micro-batches in its shards."""
        in_shard = (self.packs or graph.micro_batches) // graph.lanes
        return [shard * in_shard + place for shard in self.shards for place in range(in_shard)]


@dataclass(frozen=True, slots=True)
class Recomputed:
    """A task's results: tensors by name, gradient sums by shard range, and losses by shard."""

    tensors: Mapping[str, Array]
    sums: Mapping[Span, Array]
    results: Mapping[int, Metrics]


class _TensorRecorder(DigestRecorder):
    """Records output tensors instead of their digests."""

    def __init__(self) -> None:
        self.keeps = True
        self.tensors: dict[str, Array] = {}

    def got(self, repeats: int, step: int, name: str, array: Array) -> None:
        """Does nothing, since the inputs are already known."""

    def made(self, repeats: int, step: int, name: str, array: Array) -> None:
        """Keeps a copy, because the array may be modified later."""
        self.tensors[name] = array.copy()


def input_names(graph: CompiledGraph, task: Task) -> list[str]:
    """The names of the tensors that a host received for a task."""
    names: dict[str, None] = {}
    for stage in stages_of(training_graph(graph), (task.vnode,)):
        for micro_batch in task.micro_batches(graph):
            names |= dict.fromkeys(output_name(micro_batch, edge.source) for edge in stage.inputs)
            names |= dict.fromkeys(_gradients(stage, micro_batch))
    return list(names)


def _gradients(stage: Stage, micro_batch: int) -> list[str]:
    return [gradient_name(micro_batch, out.consumer, out.slot) for out in stage.gradients_wanted]


def do_recompute(runner: StageRunner, task: Task, given: Mapping[str, Array]) -> Recomputed:
    """Recomputes a task from its host's inputs; runs on a compute worker.

    Raises:
        MalformedError: the inputs have the wrong shape, or lead to NaN or infinity.
        LocalError: the local VNodes are at another step.
    """
    graph, step, recorder = runner.graph, task.step, _TensorRecorder()
    sums: dict[Span, Array] = {}
    metrics: dict[int, list[Metrics]] = {}
    beside = runner.beside(task.vnode, step)
    beside.shared = {task.vnode: task.shards}
    beside.options = RunnerOptions(
        recorder=recorder, on_sums=lambda step, vnode, found: sums.update(found)
    )
    first = beside.stages[0].inputs[0].source
    sizes = [len(given[output_name(each, first)]) for each in task.micro_batches(graph)]
    samples = _batch_samples(graph, task, sizes)
    for micro_batch in task.micro_batches(graph):
        for index, stage in enumerate(beside.stages):
            inputs = [given[output_name(micro_batch, edge.source)] for edge in stage.inputs]
            _, measured = beside.do_forward(index, step, micro_batch, inputs, samples, task.packs)
            if measured is not None:
                shard = micro_batch * graph.lanes // (task.packs or graph.micro_batches)
                metrics.setdefault(shard, []).append(measured)
        for index, stage in reversed(list(enumerate(beside.stages))):
            if stage.learns:
                gradients = [given[name] for name in _gradients(stage, micro_batch)]
                beside.do_backward(index, step, micro_batch, gradients)
    return Recomputed(
        recorder.tensors, sums, {shard: combined(parts) for shard, parts in metrics.items()}
    )


def _batch_samples(graph: CompiledGraph, task: Task, sizes: Sequence[int]) -> int:
    """The size of the whole batch, given those of the task's micro-batches."""
    if task.packs:
        return task.answers
    if len(sizes) == graph.micro_batches:  # `answers` lacks the ignored labels
        return sum(sizes)
    return task.answers // (math.prod(graph.target.shape) if graph.class_dim else 1)


def perturbed_trials(graph: CompiledGraph, task: Task) -> range:
    """The trials for `do_perturbed` that must all fail before a task counts as wrong."""
    return range(TRIALS if graph.node(task.vnode).type in (OPERATOR_GRAPH, OPERATOR_LOSS) else 0)


def do_perturbed(
    runner: StageRunner, task: Task, given: Mapping[str, Array], trial: int, fingerprint: str
) -> Recomputed | None:
    """Like `do_recompute`, with other rounding. None if that leads to NaN or infinity."""
    with suppress(MalformedError), Perturbed(trial, is_coarse=is_coarse(fingerprint)):
        return do_recompute(runner, task, given)
    return None


def perturbed_noise(mine: Sequence[Array], perturbed: Sequence[Array]) -> float:
    """The absolute tolerance that follows from a trial of `do_perturbed`."""
    return PERTURBED_FACTOR * _distance(mine, perturbed)


def is_near(
    mine: Sequence[Array], theirs: Sequence[Array], fingerprint: str, noise: float = 0.0
) -> bool:
    """Whether two lists of tensors could differ only by rounding.

    `fingerprint` is that of one of the machines; `noise` is an absolute tolerance.
    """
    return is_within(mine, theirs, _tolerance(fingerprint), noise)


def is_within(
    mine: Sequence[Array], theirs: Sequence[Array], tolerance: float, noise: float = 0.0
) -> bool:
    """Whether the joint distance is within the relative `tolerance`, or the absolute `noise`."""
    if [(a.shape, a.dtype) for a in mine] != [(a.shape, a.dtype) for a in theirs]:
        return False
    size = math.sqrt(sum(_square(array) for array in mine))
    return _distance(mine, theirs) <= max(tolerance * size, noise)  # false for NaN


def noise_of(graph: CompiledGraph, task: Task, name: str, array: Array) -> float:
    """A tensor's absolute tolerance: `LOSS_NOISE` for the loss's gradient, otherwise 0.

    In a packed network the head computes the loss, so that holds for the head's gradients.
    """
    tensor = parse_name(name)
    is_gradient = tensor.micro_batch is not None and tensor.slot is not None
    if not graph.is_packed:
        is_noisy = is_gradient and tensor.node == graph.loss.id
    elif tensor.micro_batch is None:  # a sum of gradients
        is_noisy = task.vnode == graph.home(graph.head)
    elif (is_noisy := tensor.node == graph.head) and not is_gradient:
        return TIE_NOISE  # the count of correct predictions: rounding can flip a tie
    return LOSS_NOISE * math.sqrt(array.size) / task.answers if is_noisy else 0.0


def is_near_result(mine: Metrics, stated: bytes, fingerprint: str, noise: float = 0.0) -> bool:
    """Whether a host's stated loss for a shard is close to ours; raises MalformedError."""
    loss, correct, samples = unpack_result(stated)
    tolerance = _tolerance(fingerprint)
    return (
        samples == mine.samples
        and abs(loss - mine.loss) <= max(tolerance * abs(mine.loss), LOSS_NOISE, noise)
        and abs(correct - mine.correct) <= 1 + tolerance * samples  # rounding can flip ties
    )


def _tolerance(fingerprint: str) -> float:
    return COARSE_TOLERANCE if is_coarse(fingerprint) else TOLERANCE


def _distance(ones: Sequence[Array], others: Sequence[Array]) -> float:
    pairs = zip(ones, others, strict=True)
    return math.sqrt(sum(_square(np.subtract(a, b, dtype=np.float64)) for a, b in pairs))


def _square(array: Array) -> float:
    row = array.astype(np.float64, copy=False).ravel()
    return float(np.dot(row, row))
