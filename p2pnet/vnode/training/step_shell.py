"""Runs the training steps of one network's VNodes on this host.

This is the shell of `StepCore`: it computes on the compute workers, sends messages, and feeds
results back. Components are created, or their states fetched, at first use.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Collection, Coroutine, Hashable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Protocol, TypeVar

from p2pnet import wiring
from p2pnet.base.driver import TaskSet
from p2pnet.compute.preemption import urgent
from p2pnet.compute.state import InputGradients
from p2pnet.errors import LocalError, MalformedError, P2PNetError, RefusedError, ResourceError
from p2pnet.graph.compiled import INPUT_GRADIENTS_KEPT
from p2pnet.graph.data_parallel import Span
from p2pnet.graph.packed import training_graph
from p2pnet.graph.settings import OFF
from p2pnet.graph.training_mode import mode_of
from p2pnet.hops.peers import Peers
from p2pnet.hops.refusals import BAD_REQUEST, BUSY, FAILED, STALE_TERM, STATE_LOST, clip
from p2pnet.hops.tensors import Array, Buffer
from p2pnet.hops.timings import ROOM_S, SAVE_TIMEOUT_S
from p2pnet.v1 import pnode_pb2, vnode_pb2
from p2pnet.vnode.executor import ComputePool
from p2pnet.vnode.hosting.hosted_network import HostedNetwork
from p2pnet.vnode.hosting.loading import HostContext, LoadedVNodes, Reporter
from p2pnet.vnode.training import step_events as m
from p2pnet.vnode.training.all_reduce_shell import AllReduceShell
from p2pnet.vnode.training.attestations import DigestRecorder
from p2pnet.vnode.training.recomputation import pack_length
from p2pnet.vnode.training.runner_options import RunnerOptions
from p2pnet.vnode.training.snapshots import StateSnapshots
from p2pnet.vnode.training.stage_runner import StageRunner
from p2pnet.vnode.training.step import StepCore
from p2pnet.vnode.training.step_sender import StepSender
from p2pnet.vnode.training.work_queue import WorkQueue

logger = logging.getLogger(__name__)

T = TypeVar("T")

STEP_END_S = 3.0  # how long an inference request waits for a step


class _Comparison(Protocol):
    async def wrong(self) -> list[str]:
        """The names of another replica's results that this host cannot reproduce."""


RESULT_COMPARISON: wiring.Hook[
    Callable[
        [
            vnode_pb2.CompareRequest,
            StageRunner,
            Callable[[str], Sequence[tuple[int, int]]],
            Callable[[str], Array | None],
            ComputePool,
            Peers,
            float,
        ],
        _Comparison,
    ]
] = wiring.Hook("result comparison")


@dataclass(frozen=True, slots=True)
class HoldSums:
    """Hold the all-reduced gradients, computed under the replica assignment `number`."""

    step: int
    number: int
    totals: Mapping[str, Array]


Work = m.RunForward | m.RunBackward | m.RunRestart | HoldSums | m.RunParts | m.RunApply | m.RunSave


class TrainingVNodes(LoadedVNodes):
    """The trained VNodes of one network on this host, in one term. Runs on the gRPC thread."""

    def __init__(self, net: HostedNetwork, vnodes: Sequence[str], context: HostContext) -> None:
        super().__init__(net, vnodes, context)
        self._me = context.swarm.keypair.peer_id
        self._all_reduce: AllReduceShell | None = None
        self._statements = None
        if net.graph.checked != OFF:
            has_any_size = not mode_of(net.graph).micro_batches
            self._statements = DigestRecorder(on_disk=has_any_size)
        self._hosted.options = RunnerOptions(recorder=self._statements, on_sums=self._computed)
        self._reporter = Reporter(net, vnodes, self._hosted, context, self._statements)
        if net.assignment.copied or net.graph.is_rounded or net.graph.checked != OFF:
            self._all_reduce = AllReduceShell(
                net,
                context,
                lambda: self._core.decision(),
                self._gathered,
                self._reporter.report_trouble,
                self._statements,
            )
            self._hosted.shared = self._shards_here()
        shards = [self._stages_in(shard) for shard in range(net.graph.lanes)]
        self._core = StepCore(
            net.graph.name,
            self._hosted.stages,
            m.pace_of(net.graph, shared=bool(self._hosted.shared)),
            term=net.term,
            base_step=net.base_step,
            shards=shards,
        )
        self._sender = StepSender(
            net,
            self.vnodes,
            context,
            in_shards=self._all_reduce is not None,
            deliver=self._deliver_locally,
            on_failed=self._reporter.report_trouble,
        )
        self._tasks = TaskSet(f"network {net.graph.name}")
        self._effects = WorkQueue[Work](self._tasks, self._perform, self._series_of)
        # Calls to external systems are slow, so each stage that makes them has its own queue.
        self._elsewhere = {
            index: WorkQueue[Work](self._tasks, self._perform)
            for index, stage in enumerate(self._hosted.stages)
            if stage.elsewhere
        }
        self._progress = asyncio.Event()  # set and replaced after each computation
        pace = self._core.pace  # a host that runs ahead may be two snapshots further
        self._saved = StateSnapshots(self.vnodes, kept=bool(pace.snapshot_every) + bool(pace.ahead))
        self._input_grads = InputGradients()
        self._input_grads.set_stages([self._hosted.stages[index] for index in shards[0]])
        self._closed = False
        self._batch_samples = 0  # of the last forward pass
        self._computing = 0  # effects in progress
        self._sends = TaskSet(f"messages of network {net.graph.name}")
        self._loop = asyncio.get_running_loop()
        if not net.graph.trainable:  # so that the first request does not wait for the weights
            self._tasks.spawn(self._load_early())

    async def _load_early(self) -> None:
        # A reply may wait for this. Errors are recorded, and the next request tries again.
        with urgent(), suppress(P2PNetError):
            await self.ready()

    @property
    def step(self) -> int:
        """The last step applied."""
        return self._core.applied_step

    @property
    def is_working(self) -> bool:
        """Whether this host is loading, computing or sending something for a step."""
        is_reducing = self._all_reduce is not None and self._all_reduce.is_sending
        return bool(self._computing or self._sends.running or is_reducing)

    async def close(self) -> None:
        """Stops, because the term has ended or the VNodes have moved."""
        self._closed = self._hosted.stopped = True
        self.release()
        self._saved.end(self._over())
        self._progress.set()
        await self._tasks.close()
        await self._sends.close()
        if self._all_reduce is not None:
            await self._all_reduce.close()
        if self._statements is not None:
            self._statements.close()

    async def receive(self, request: vnode_pb2.TrainRequest, payload: Buffer | None) -> None:
        """Like `receive_now`, but waits up to ROOM_S while the queue is full."""
        await self._when_room(lambda: self.receive_now(request, payload))

    def receive_now(self, request: vnode_pb2.TrainRequest, payload: Buffer | None) -> None:
        """Processes a training message from another host.

        Raises:
            MalformedError: invalid message or tensor.
            RefusedError: it does not fit here, or not now.
        """
        events = m.headers_of(request)
        if any(map(self._core.wants, events)):
            events = m.arrivals_of(training_graph(self.net.graph), events, request, payload)
        self._feed_all(events)  # raises the refusal, if any

    async def _when_room(self, feed: Callable[[], None]) -> None:
        """Calls `feed` until it is no longer refused as BUSY, for at most ROOM_S."""
        deadline = asyncio.get_running_loop().time() + ROOM_S
        while True:
            progress = self._progress
            try:
                return feed()
            except RefusedError as refused:
                if refused.code != BUSY or self._closed:
                    raise
                try:
                    async with asyncio.timeout_at(deadline):
                        await progress.wait()
                except TimeoutError:
                    raise refused from None

    async def input_gradients(self, step: int, name: str, part: str = "") -> Sequence[Array]:
        """Waits for the gradient of a network input in a step, or those of a subgraph's inputs.

        Raises:
            RefusedError: it is no longer kept, or the term has ended.
        """
        while (found := self._input_grads.of(step, name, part)) is None:
            if not 0 < step - self._core.applied_step <= INPUT_GRADIENTS_KEPT:
                detail = f"the gradient of {part or name} in step {step} is not kept here"
                raise RefusedError(detail, code=FAILED)
            if self._closed:
                raise self._over()
            await self._progress.wait()
        return found

    async def settled(self, step: int) -> bool:
        core = self._core
        try:
            async with asyncio.timeout(STEP_END_S):
                while core.applied_step < max(core.decided_step, step):
                    if core.failed or self._closed:
                        break
                    await self._progress.wait()
        except TimeoutError:  # rather refuse than answer with older weights
            return False
        return core.applied_step >= step

    def decided(self, step: int, norms: Sequence[float]) -> None:
        """Notes that every step up to `step` is decided; raises RefusedError."""
        self.feed(m.Decided(self.net.term, step, tuple(norms)))

    def feed(self, event: m.Event) -> None:
        """Passes an event to the core. Raises RefusedError if the core refuses it.

        Computations are queued; messages are sent immediately.
        """
        refused: RefusedError | None = None
        for effect in self._core.handle(event, self._context.swarm.now()):
            match effect:
                case m.Refuse():
                    refused = RefusedError(effect.detail, code=effect.code, epoch=self.net.term)
                case m.Send() | m.Report():
                    self._post(self._send(effect))
                case m.RunForward() | m.RunBackward():
                    self._elsewhere.get(effect.stage, self._effects).put(effect)
                case _:
                    self._effects.put(effect)
        if refused is not None:
            raise refused

    def _feed_all(self, events: Sequence[m.Arrival]) -> None:
        """Like `feed`, up to the first refusal. The events before it may be fed again."""
        for event in events:
            self.feed(event)

    async def receive_parts(self, event: m.PartsArrived) -> None:
        """Like `receive`, for a subgraph step."""
        await self._when_room(lambda: self.feed(event))

    async def save(
        self, step: int, norms: Sequence[float], vnodes: Collection[str]
    ) -> dict[str, bytes]:
        """Returns the states after the decided `step` as safetensors, of at least these VNodes.

        Raises:
            TimeoutError: the step was not applied in time, and this host is idle.
            RefusedError: the term has ended; or BUSY, if this host is still at work.
            P2PNetError: the state does not exist.
        """
        await self.ready()
        if self._closed:
            raise self._over()
        request = m.SaveRequested(self.net.term, step, tuple(norms))
        try:
            async with asyncio.timeout(SAVE_TIMEOUT_S + mode_of(self.net.graph).slow_step_s()):
                return await self._saved.after(step, vnodes, lambda: self.feed(request))
        except TimeoutError:
            if self.is_working:
                raise RefusedError("its host is still computing", code=BUSY) from None
            raise

    def _over(self) -> RefusedError:
        return RefusedError(
            f"term {self.net.term} of {self.net.graph.name} has ended on this host", code=STALE_TERM
        )

    # Data parallelism: see `p2pnet.graph.data_parallel`

    def sum_received(
        self, request: vnode_pb2.FollowRequest, payload: Buffer | None, caller: str
    ) -> None:
        """Handles an all-reduce message from another replica.

        Raises:
            RefusedError, MalformedError: it is invalid, or cannot be accepted now.
        """
        if self._all_reduce is None:
            detail = f"{self.net.graph.name} has no data-parallel shards"
            raise RefusedError(detail, code=BAD_REQUEST)
        self.decided(request.decided_step, request.norms)
        self._core.check_step(request.id.step)
        repeats = self.net.assignment.repeats
        if request.id.attempt > repeats:
            detail = "this peer does not know yet that the step is recomputed"
            raise RefusedError(detail, code=BUSY, epoch=self.net.term)
        if request.id.attempt == repeats:
            self._all_reduce.arrived(request, payload, caller)

    def shards_moved(self, moved: pnode_pb2.ShardsMoved) -> None:
        """Handles the reassignment of some shards to other replicas.

        Raises:
            MalformedError: the message has another number of shards.
        """
        before = self.net.assignment
        if moved.number <= before.number or self._all_reduce is None or self._closed:
            return
        after = before.after(moved)
        self.net.assignment_changed(after)
        if self._statements is not None:
            self._statements.keeps = after.keeps
        shards = {
            shard: (attempt, self._stages_in(shard))
            for shard, attempt in enumerate(after.attempts)
            if attempt != before.attempts[shard]
        }
        self.feed(m.ShardsMoved(moved.number, moved.from_step, self._hosted.stages, shards))
        self._input_grads.set_stages([self._hosted.stages[index] for index in self._stages_in(0)])
        self._all_reduce.assignment_changed()
        self._progressed()

    def stated(self, repeats: int, step: int, name: str) -> Array:
        """Returns a tensor that this host has attested. Raises RefusedError if it is not kept."""
        found = None if self._statements is None else self._statements.kept(repeats, step, name)
        if found is None:
            detail = f"{name[:80]} of step {step} is not kept here"
            raise RefusedError(detail, code=FAILED)
        return found

    async def compare(self, request: vnode_pb2.CompareRequest, timeout_s: float) -> list[str]:
        """Returns what is wrong in another replica's step; raises P2PNetError if it cannot tell."""
        statements, all_reduce, context = self._statements, self._all_reduce, self._context
        if all_reduce is None or statements is None or not await self.settled(request.step - 1):
            raise LocalError(f"this host is not at step {request.step}")

        def kept(name: str) -> Array | None:
            return statements.kept(request.repeats, request.step, name)

        runner = await self.ready()
        comparison = RESULT_COMPARISON.load()(
            request, runner, all_reduce.core.parts, kept, context.compute, context.swarm, timeout_s
        )
        return await comparison.wrong()

    def _stages_in(self, shard: int) -> Sequence[int]:
        if self._all_reduce is None:
            return range(len(self._hosted.stages))
        return self._hosted.open(self.net.assignment.here(self._me, shard))

    def _shards_here(self) -> dict[str, tuple[int, ...]]:
        """Returns the shards that this host computes, for each all-reduced VNode."""
        assert self._all_reduce is not None
        assignment, shards = self.net.assignment, range(self.net.graph.lanes)
        return {
            vnode: tuple(shard for shard in shards if assignment.host(vnode, shard) == self._me)
            for vnode in self._all_reduce.core.vnodes
        }

    def _computed(self, step: int, vnode: str, sums: Mapping[Span, Array]) -> None:
        """Called by a compute worker."""
        assert self._all_reduce is not None
        self._loop.call_soon_threadsafe(
            self._all_reduce.computed, self._hosted.repeats, step, vnode, sums
        )

    def _gathered(self, step: int, number: int, totals: Mapping[str, Array]) -> None:
        # keeps its order with `RunRestart`
        self._effects.put(HoldSums(step, number, totals))

    # Effects

    def _series_of(self, effect: Work) -> Hashable | None:
        """With several workers, passes overlap. Those of one stage, shard and kind end in order."""
        if self._core.workers == 1 or not isinstance(effect, m.RunForward | m.RunBackward):
            return None
        return effect.stage, self.net.shard(effect.micro_batch, effect.micro_batches), type(effect)

    async def _perform(self, effect: Work, after: asyncio.Event | None) -> None:
        """Computes an effect. The core gets its result once `after` is set."""
        began_ns, problem = time.time_ns(), ""
        self._computing += 1
        try:
            try:
                result = await self._compute(effect)
            finally:
                if after is not None and not self._closed:
                    await after.wait()
            if result is not None and not (after and self._core.failed):
                self.feed(result)
        except P2PNetError as error:
            problem = str(error)
            self._reporter.state_lost |= getattr(error, "code", 0) == STATE_LOST
            bad_input = isinstance(error, MalformedError)
            no_memory = self._made and isinstance(error, ResourceError)
            self._failed(effect, problem, bad_input=bad_input, repeatable=no_memory)
        except Exception as error:  # from torch, probably; the step has failed in any case
            problem = f"{type(error).__name__}: {error}"
            logger.exception("network %s failed here", self.net.graph.name)
            self._failed(effect, problem, bad_input=False, repeatable=True)
        self._computing -= 1
        self._progressed()
        if isinstance(effect, m.RunForward | m.RunBackward | m.RunApply):
            self._sender.computed(effect, self._hosted.stages, began_ns, problem)

    def _failed(self, effect: Work, reason: str, *, bad_input: bool, repeatable: bool) -> None:
        reason, vnode = clip(reason), self.vnodes[0]
        if isinstance(effect, m.RunForward | m.RunBackward):
            vnode = self.net.graph.home(self._hosted.stages[effect.stage].nodes[0])
        if not bad_input:
            self.errors.setdefault(vnode, reason)
        if isinstance(effect, m.RunSave):
            self._saved.failed(effect.step, MalformedError(reason))
            return
        self.feed(m.ComputeFailed(reason))
        step = 0 if isinstance(effect, m.RunRestart) else effect.step
        sender = self._sent_by(effect) if bad_input and self._statements is not None else ""
        report = self._reporter.report_trouble
        self._post(report(step, vnode, reason, sender, repeatable, bad_input=bad_input))

    async def _compute(self, effect: Work) -> m.Event | None:
        """Returns the result for the core, if there is one."""
        hosted = self._hosted
        run = partial(self._context.compute.run_for, hosted)
        if self._context.compute.paused and not isinstance(effect, m.RunApply | m.RunSave):
            return None  # other hosts repeat the step; decided steps are still saved for them
        if not isinstance(effect, m.RunRestart):
            await self.ready()
        match effect:
            case m.RunForward(stage, step, micro_batch, inputs, batch_samples, attempt):
                at, metrics, count = (stage, step, micro_batch), None, effect.micro_batches
                if stage in self._elsewhere:
                    outputs = await self.elsewhere.forward(*at, inputs)
                else:
                    if self.net.graph.is_packed and isinstance(hosted, StageRunner):
                        self.spare_memory.grow(hosted, pack_length(inputs))
                    self._batch_samples, sizes = batch_samples, (batch_samples, count)
                    outputs, metrics = await self._pass(hosted.do_forward, *at, inputs, *sizes)
                return m.ForwardDone(*at, outputs, metrics, attempt, micro_batches=count)
            case m.RunBackward(stage, step, micro_batch, gradients, attempt):
                at = stage, step, micro_batch
                found: tuple[object, ...]
                if stage in self._elsewhere:
                    found = await self.elsewhere.backward(*at, gradients)
                else:
                    found = await self._pass(hosted.do_backward, *at, gradients)
                await self._reach_backward(hosted.stages[stage].nodes, step)
                return m.BackwardDone(*at, found, attempt, micro_batches=effect.micro_batches)
            case m.RunRestart(shards, from_step):
                repeats = self.net.assignment.repeats
                await run(hosted.do_restart, shards, from_step, self._shards_here(), repeats)
            case HoldSums(step, number, totals):
                await run(hosted.do_hold, step, totals)
                return m.AllReduceDone(step, number)
            case m.RunParts(step, parts):
                self._input_grads.put_parts(step, await run(hosted.do_parts, step, parts))
                nodes = (node for part, _ in parts for node in part.nodes)
                await self._reach_backward(dict.fromkeys(map(self.net.graph.home, nodes)), step)
                return m.PartsDone(step)
            case m.RunApply(step, norm):
                await run(hosted.do_apply, step, norm)
                self._context.compute.steps += 1
                if self._all_reduce is not None:
                    self._all_reduce.applied(step)
                if self._statements is not None:
                    self._statements.forget(step)
                return m.ApplyDone(step)
            case m.RunSave(step):
                states = await run(hosted.do_save, step, self._saved.wanted(step))
                self._saved.put(step, states)
        return None

    async def _pass(self, fn: Callable[..., T], *args: Any) -> T:
        """Runs a forward or backward pass, beside as many others as the memory allows."""
        with self.spare_memory.lent_to(self._hosted, self._batch_samples) as workers:
            self._core.workers = workers
            return await self._context.compute.run_for(self._hosted, fn, *args, width=workers)

    async def _reach_backward(self, vnodes: Iterable[str], step: int) -> None:
        for vnode in vnodes:
            await self._context.faults.reach("backward", vnode, step)

    def _sent_by(self, effect: Work) -> str:
        """Returns the other host that sent NaN or infinity, which correct hosts never do, or ""."""
        net, refs, shards = self.net, list[str](), range(self.net.graph.lanes)
        if isinstance(effect, HoldSums):
            refs = [vnode for vnode, row in effect.totals.items() if not m.is_finite(row)]
        elif isinstance(effect, m.RunForward | m.RunBackward):
            refs = m.bad_senders(effect, self._hosted.stages[effect.stage])
            shard = net.shard(effect.micro_batch, effect.micro_batches)
            shards = range(shard, shard + 1)
        nodes = dict.fromkeys((*(node.id for node in net.graph.nodes), net.graph.loss.id))
        homes = (net.graph.home(ref) for ref in refs if ref in nodes)
        hosts = (net.assignment.host(home, shard) for home in homes for shard in shards)
        return next((host for host in hosts if host != self._me), "")

    def _progressed(self) -> None:
        """Wakes the tasks that wait for queue space, for gradients, or for a step to be applied."""
        progress, self._progress = self._progress, asyncio.Event()
        progress.set()

    # Sending

    def _post(self, sending: Coroutine[Any, Any, None]) -> None:
        """Starts a send, unless this host is closed or paused."""
        if self._closed or self._context.compute.paused:
            sending.close()
        else:
            self._sends.spawn(sending)

    async def _send(self, effect: m.Send | m.Report) -> None:
        match effect:
            case m.SendActivations():
                edges = self._hosted.stages[effect.stage].outputs
                if await self._sender.activations(edges, effect):
                    at = effect.stage, effect.step, effect.micro_batch
                    self.feed(m.Sent(*at, effect.attempt, micro_batches=effect.micro_batches))
            case m.Send():
                await self._send_gradients(effect)
            case m.Report():
                late = {} if self._all_reduce is None else self._all_reduce.late(effect.step)
                await self._reporter.report_held(effect, late)

    async def _send_gradients(self, effect: m.Send) -> None:
        edges = self._hosted.stages[effect.stage].gradients_out
        inputs = self.net.graph.inputs
        for edge, gradient in zip(edges, effect.tensors, strict=True):
            if edge.source in inputs:
                self._input_grads.put(effect.step, (edge.node, edge.slot), gradient)
                self._progressed()
        others = [place for place, edge in enumerate(edges) if edge.source not in inputs]
        effect = replace(effect, tensors=tuple(effect.tensors[place] for place in others))
        await self._sender.gradients([edges[place] for place in others], effect)

    async def _deliver_locally(self, events: Sequence[m.Arrival]) -> None:
        """Like `receive`, for tensors from a local VNode, and without a time limit."""
        while True:
            try:
                return await self._when_room(lambda: self._feed_all(events))
            except RefusedError as refused:
                if refused.code != BUSY or self._closed:
                    raise
