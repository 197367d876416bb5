"""DiLoCo's inner loop: the local steps that one peer trains in a round.

The result depends only on a commit, the data, the peer's id and its assignment. So any machine with
the same rounding fingerprint can replay it, and verify it bit for bit.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Generator, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np

from p2pnet.base import clock
from p2pnet.base.driver import loop_time
from p2pnet.base.keys import sha256
from p2pnet.base.units import CPU
from p2pnet.compute.state import encode_state, view_state, without_optimizer
from p2pnet.data.batching import batching_of
from p2pnet.data.packing import pack, pack_sharing
from p2pnet.errors import MalformedError, RefusedError, UsageError
from p2pnet.graph.attestations import STEPS_CHARS, as_coarse
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.memory import uses_kernels
from p2pnet.graph.settings import TARGET, usual_warmup
from p2pnet.graph.training_mode import mode_of
from p2pnet.hops.refusals import BAD_REQUEST, clip
from p2pnet.hops.tensors import Array
from p2pnet.log.jobs import NO_TERMS, TrainingTerms, add_rollouts
from p2pnet.rounds.algorithm import outer_step, precision
from p2pnet.rounds.algorithm.assignments import Assignment
from p2pnet.rounds.algorithm.step_times import StepTimes
from p2pnet.rounds.algorithm.update_weights import targets_of
from p2pnet.v1 import pnode_pb2
from p2pnet.vnode.executor import ComputePool
from p2pnet.vnode.hosting.spare_memory import SpareMemory
from p2pnet.vnode.training.local_trainer import LocalTrainer
from p2pnet.vnode.training.objective import Objective, WeightedBatch
from p2pnet.vnode.training.stage_runner import StageRunner
from p2pnet.vnode.training.step_events import Metrics

if TYPE_CHECKING:
    from p2pnet.compute.backends.packs import PackBackend

INFERENCE_GAP_S = 0.25  # the longest pause between two batches that still holds training back
MAKING_SHARE = 1 / 3  # of a step's time, for an objective's batch; it is only shown to the user

Data = tuple[Array, Array]  # inputs and targets


@dataclass(frozen=True, slots=True)
class RoundStart:
    """The commit that a round starts from, and its training terms.

    `states` may lack frozen VNodes after `InnerLoop.load_frozen`.

    Attributes:
        objective: None: the network's own loss.
        unperturbed: in a stability test, the real `states`. Rollouts are sampled from them.
    """

    graph: CompiledGraph
    step: int
    states: Mapping[str, bytes]
    terms: TrainingTerms = NO_TERMS
    objective: Objective | None = None
    unperturbed: Mapping[str, bytes] | None = None


@dataclass(slots=True)
class Progress:
    """How far an inner loop is, and when it ends early.

    Attributes:
        step_share: about how much of the current step is done.
        seconds: the duration of the finished steps.
        fixed_s: at its end, see `StepTimes`.
        steps_max: it ends after this many steps.
        wraps_up: it ends as soon as it has `steps_min`, and drops one that is less than half done.
    """

    steps: int = 0
    micro_batches: int = 0
    seconds: float = 0.0
    fixed_s: float = 0.0
    steps_max: float = math.inf
    wraps_up: bool = False
    step_share: float = 0.0
    steps_min: int = 1

    def is_over(self, share_of_step: float) -> bool:
        """Whether the loop ends here, with this share of the current step done."""
        is_cut_short = self.wraps_up and self.steps >= self.steps_min and share_of_step < 0.5
        return is_cut_short or self.steps >= self.steps_max


class InnerLoop:
    """Runs inner loops of one network on this machine: its own, or replays of other peers'.

    Args:
        make_runner: see `Breakpoints`.
        spare: memory for activations that would otherwise be recomputed.

    Attributes:
        device: where it computes.
        backend: with which a `GpuTrainer` computes in float16; None: a `LocalTrainer` trains.
        pack_tokens: the longest pack for which its caller has reserved memory.
    """

    def __init__(
        self,
        compute: ComputePool,
        make_runner: Callable[..., Any] | None = None,
        spare: SpareMemory | None = None,
    ) -> None:
        self._compute, self._spare = compute, spare
        self.device, self.pack_tokens = compute.device, 0
        self._make_runner = make_runner or StageRunner
        self.backend: PackBackend | None = None
        self._frozen: StageRunner | None = None
        self._lacks_kernels = self._needs_float32 = False
        # The last inner loop's trainer, and its reference model, if they can be used again.
        self._idle: tuple[LocalTrainer | None, LocalTrainer | None] = None, None
        self._idle_backend: PackBackend | None = None
        self._loading = asyncio.Lock()
        self._step_times = StepTimes()

    @property
    def fingerprint(self) -> str:
        """The rounding fingerprint of its results."""
        usual = self._compute.fingerprint_of(self.device)
        if self._lacks_kernels:  # its sums differ from those of equal machines that have them
            return usual[:STEPS_CHARS] + usual[STEPS_CHARS:][::-1]
        if self.backend is None:
            return usual
        return _with_rounding(as_coarse(usual), self.backend.name)

    async def move_to(self, device: str) -> None:
        """Unloads the frozen VNodes, while no inner loop runs. `load_frozen` must follow."""
        async with self._loading:
            self.device, self._frozen, self._step_times = device, None, StepTimes()
            self.backend = self._idle_backend = None
            self.release()

    def release(self) -> None:
        """Frees the activations that an interrupted step has left."""
        self._idle = None, None
        if self._spare is not None:
            self._spare.release()

    async def may_use_float16(self, graph: CompiledGraph, device: str) -> bool:
        """Whether `load_frozen` would look for a `backend` on a device."""
        if device == CPU or not graph.is_packed or self._needs_float32:
            return False
        return await self._compute.run(_has_fast_float16, device)

    async def load_frozen(
        self, graph: CompiledGraph, load: Callable[[StageRunner, Sequence[str]], Awaitable[None]]
    ) -> None:
        """Has `load` add the frozen VNodes to a runner, once. They stay for all rounds."""
        async with self._loading:
            if self._frozen is None:
                runner = self._make_runner(graph, graph.vnodes(), self.device)
                await load(runner, [vnode for vnode in graph.vnodes() if graph.is_frozen(vnode)])
                self._lacks_kernels = _lacks_kernels(runner)
                if await self.may_use_float16(graph, runner.device):
                    self.backend = await self._compute.run(_backend_for, graph, runner)
                    self._needs_float32 = self.backend is None
                self._frozen = runner

    async def check(self, objective: Objective) -> None:
        """Raises UsageError unless this machine can train an objective, after `load_frozen`."""
        assert self._frozen is not None
        await self._compute.run(objective.check_machine, self._frozen)

    async def train(
        self,
        start: RoundStart,
        peer: str,
        data: Data,
        assignment: Assignment,
        progress: Progress | None = None,
    ) -> tuple[bytes, pnode_pb2.UpdateReport]:
        """Runs a peer's inner loop. Returns its pseudo-gradient, and its `Unit` without `update`.

        Args:
            data: see `RoundSamples`.

        Raises:
            RefusedError: a step fails, or the weights are no longer finite (code BAD_REQUEST).
        """
        run_for, objective = self._compute.run_for, start.objective
        start = replace(start, graph=_with_planned_warmup(start.graph, assignment.steps))
        graph = outer_step.local_graph(start.graph, peer, start.step)
        progress = progress or Progress()
        began = loop_time()
        sizes = len(data[0]), assignment.steps, assignment.samples
        batches = await asyncio.to_thread(batching_of(graph).inner_batches, *sizes)
        backend = self._backend_of(assignment, progress)
        idle = self._idle if backend is self._idle_backend else (None, None)
        self._idle, self._idle_backend = (None, None), backend
        trainer = fixed = await self._trainer(graph, start.states, start.step, backend, idle[0])
        if objective is not None:
            objective = objective.at(assignment.positions)
            states = objective.reference or start.unperturbed or start.states
            fixed = await self._trainer(
                graph, states, start.step, backend, idle[1] if objective.reference else None
            )
            fixed.runner.cores = self._compute.cores
        done: list[Metrics] = []
        rollouts = pnode_pb2.RolloutTotals()
        for number, rows in enumerate(batches):
            terms = _terms(start, assignment, number)
            lent: AbstractContextManager[int] = nullcontext(1)
            if self._spare is not None:
                sizes = len(rows), self.pack_tokens, trainer.wanted_bytes
                lent = self._spare.lent_to(trainer.runner, *sizes)
            with _refusing(), _stopping(trainer), _stopping(fixed), lent:
                if objective is None:
                    split = partial(_micro_batches, shares_prefixes=self.backend is None)
                    batch = WeightedBatch(await run_for(self, split, graph, data, rows))
                else:
                    fixed.runner.recomputation.use_workers_of(trainer.runner.recomputation)
                    seed = f"{start.graph.seed} {start.step}"  # the same for all peers
                    making = objective.batch(fixed, data, rows, seed)
                    if (made := await self._make_batch(making, progress)) is None:
                        break
                    batch = made
                packs, applies = batch.micro_batches, not assignment.is_gradient
                passes = trainer.passes(packs, terms, batch.token_weights, applies=applies)
                step_began = loop_time()
                if not await self._step(passes, len(packs), progress):
                    break
            if graph.is_packed:
                tokens = sum(each[TARGET].size for each in packs)
                self._step_times.add(len(packs), tokens, loop_time() - step_began)
            done.append(batch.metrics() if batch.metrics else trainer.metrics)
            add_rollouts(rollouts, batch.rollouts)
            progress.steps, progress.seconds = len(done), loop_time() - began
            progress.step_share = 0.0
        progress.fixed_s = self._step_times.fixed_s()
        report = pnode_pb2.UpdateReport(
            steps=len(done),
            samples=len(batches[0]),
            loss=math.fsum(each.loss for each in done) / len(done),
            correct=sum(each.correct for each in done),
            answers=sum(each.samples for each in done),
            fingerprint=_with_rounding(self.fingerprint, trainer.rounding),
            assignment=assignment.to_proto(),
            rollouts=rollouts if rollouts.groups else None,
        )
        if mode_of(graph).counts_tokens:  # its steps have different numbers of targets
            report.loss = math.fsum(each.loss * each.samples for each in done) / max(
                1, report.answers
            )
        if assignment.is_gradient:  # of the summed loss, so that the peers' gradients add up
            gradients = await run_for(self, trainer.gradients, targets_of(report))
            encode = partial(outer_step.encode_gradient, graph, start.states, gradients)
        else:
            after = await run_for(self, trainer.states, outer_step.trained(graph))
            encode = partial(outer_step.encode_pseudo_gradient, graph, start.states, after)
        if start.graph.has_gradient_rounds and not trainer.runner.draws:  # seeds would differ
            self._idle = trainer, fixed if objective and objective.reference else None
        grain = 1 if assignment.has_8_bits else outer_step.GRAIN
        try:
            update = await asyncio.to_thread(encode, start.step, grain)
        except UsageError:
            why = "the weights are not finite any more: a lower learning rate may help"
            raise RefusedError(why, code=BAD_REQUEST) from None
        return update, report

    def _backend_of(self, assignment: Assignment, progress: Progress) -> PackBackend | None:
        """A loop that begins in float16 must go on until its replays may use that too."""
        if self.backend is None:
            return None
        if precision.allows_float16(assignment, progress.steps_max):
            progress.steps_min = precision.FLOAT16_STEPS_MIN
            return self.backend
        from p2pnet.compute.backends.float32 import FLOAT32  # torch

        return FLOAT32

    async def _trainer(
        self,
        graph: CompiledGraph,
        states: Mapping[str, bytes],
        step: int,
        backend: PackBackend | None,
        idle: LocalTrainer | None,
    ) -> LocalTrainer:
        """Building one takes about as long as a short step, so an `idle` one is used again."""
        if idle is not None and idle.can_restart(graph):
            await self._compute.run(idle.restart, graph, states, step)
            return idle
        weights = _without_optimizer(graph, states)
        if backend is not None:
            from p2pnet.vnode.training.gpu_trainer import GpuTrainer  # torch

            given = graph, weights, step, self.device, self._frozen, backend
            return await self._compute.run(GpuTrainer, *given)
        make = partial(LocalTrainer, is_inner_loop=True)
        return await self._compute.run(
            make, graph, weights, step, self.device, self._make_runner, self._frozen
        )

    async def _make_batch(
        self, making: Generator[float | None, None, WeightedBatch], progress: Progress
    ) -> WeightedBatch | None:
        """Runs `Objective.batch`, unless the loop ends first. Other work may run in between."""
        while not progress.is_over(0.0):
            began, batches = loop_time(), self._compute.batches
            made = await self._compute.run_for(self, _advance, making)
            if isinstance(made, WeightedBatch):
                return made
            progress.micro_batches += 1
            progress.step_share = MAKING_SHARE * (made or 0.0)
            await self._yield_to_inference(batches, loop_time() - began)
        return None

    async def _step(self, passes: Iterator[int], count: int, progress: Progress) -> bool:
        """Trains a step, unless the loop ends first. Other work may run between micro-batches."""
        done, making_share = 0, progress.step_share
        while done < count:
            if progress.is_over(done / count):
                return False
            began, batches = loop_time(), self._compute.batches
            before, done = done, await self._compute.run_for(self, next, passes, count)
            progress.micro_batches += done - before
            progress.step_share = making_share + (1 - making_share) * done / count
            await self._yield_to_inference(batches, loop_time() - began)
        self._compute.steps += 1
        return True

    async def _yield_to_inference(self, batches: int, seconds: float) -> None:
        """Waits for at most `seconds`, as long as the count of background batches keeps growing.

        Otherwise each sample of a validation, and each token of a comparison, would wait for a
        whole micro-batch; and no round is committed during a validation.
        """
        until = loop_time() + seconds
        while batches != self._compute.batches and loop_time() < until:
            batches = self._compute.batches
            await asyncio.sleep(min(seconds / 4, INFERENCE_GAP_S))


def _has_fast_float16(device: str) -> bool:
    from p2pnet.compute.backends.choice import has_fast_float16  # torch

    return has_fast_float16(device)


def _backend_for(graph: CompiledGraph, frozen: StageRunner) -> PackBackend | None:
    from p2pnet.vnode.training.gpu_trainer import backend_for  # torch

    return backend_for(outer_step.local_graph(graph, "", 0), frozen)


def _with_rounding(fingerprint: str, rounding: str) -> str:
    """A fingerprint whose part for sums also covers something else that changes them."""
    if not rounding:
        return fingerprint
    digest = sha256(f"{fingerprint} {rounding}".encode()).hex()
    return fingerprint[:STEPS_CHARS] + digest[STEPS_CHARS : len(fingerprint)]


def _lacks_kernels(runner: StageRunner) -> bool:
    """Whether a CPU has to leave products to torch that other CPUs compute in kernels."""
    from p2pnet.compute.weights.quantized_kernels import has_kernels

    if runner.device != CPU or not uses_kernels(runner.graph):
        return False
    return not (runner.kernels and has_kernels())


def _advance(making: Generator[float | None, None, WeightedBatch]) -> WeightedBatch | float | None:
    try:
        return next(making)
    except StopIteration as end:
        batch: WeightedBatch = end.value
        return batch


def _with_planned_warmup(graph: CompiledGraph, steps: int) -> CompiledGraph:
    """Where the planner chooses the steps, the warm-up is the default for an inner loop's own."""
    if not (graph.plans_steps and graph.round_warmup):
        return graph
    return replace(graph, round_warmup=max(1, usual_warmup(steps, graph.optimizer.type)))


def _terms(start: RoundStart, assignment: Assignment, number: int) -> TrainingTerms:
    """Returns the terms of inner step `number`, from 0."""
    graph = start.graph
    warmup = outer_step.warmup_factor(graph.round_warmup, number)
    return replace(
        start.terms,
        share=warmup * outer_step.peers_factor(assignment.peers, graph.optimizer.type),
        at_step=start.step + assignment.step_of(number),
        vocabulary=graph.node(graph.head).output.shape[-1] if graph.is_packed else 0,
    )


def _micro_batches(
    graph: CompiledGraph, data: Data, rows: Array, *, shares_prefixes: bool
) -> list[dict[str, Array]]:
    x, y = data[0][rows], data[1][rows]
    if graph.is_packed:
        return (pack_sharing if shares_prefixes else pack)(graph, x, y)
    return batching_of(graph).split({next(iter(graph.inputs)): x, TARGET: y})


@contextmanager
def _refusing() -> Iterator[None]:
    """Raises RefusedError (code BAD_REQUEST) if a batch makes a step fail."""
    try:
        yield
    except (MalformedError, UsageError) as error:
        raise RefusedError(clip(str(error)), code=BAD_REQUEST) from None


@contextmanager
def _stopping(trainer: LocalTrainer) -> Iterator[None]:
    """Ends the pass in progress if the inner loop is cancelled, since it holds up other work."""
    try:
        yield
    except asyncio.CancelledError:
        trainer.stop()
        raise


def time_inner_step(graph: CompiledGraph, batch_size: int) -> float:
    """Measures how long one inner step takes on this machine, in seconds."""
    size = max(1, batch_size // graph.micro_batches)
    tensors = {**graph.inputs, TARGET: graph.target}
    micro_batch = {
        name: np.zeros((size, *spec.shape), spec.dtype) for name, spec in tensors.items()
    }
    batch = [micro_batch] * graph.micro_batches
    trainer = LocalTrainer(outer_step.local_graph(graph, "", 0), {}, 0)
    trainer.step(batch)  # the first one takes longer
    began = clock.now()
    trainer.step(batch)
    return clock.now() - began


def _without_optimizer(graph: CompiledGraph, states: Mapping[str, bytes]) -> dict[str, bytes]:
    """Strips the optimizer state, because the inner optimizer is reset every round."""
    found = dict(states)
    for vnode in outer_step.trained(graph):
        tensors, step = view_state(states[vnode])
        if len(weights := without_optimizer(tensors)) < len(tensors) or step:
            found[vnode] = encode_state(weights, 0)
    return found
