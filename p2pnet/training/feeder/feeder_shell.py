"""`TrainingRun`: feeds batches to a network.

This is the shell of `FeederCore` (`p2pnet.training.feeder.feeder`): it owns the stream to the
orchestrator, finds new orchestrators, and returns results to callers.
`p2pnet.training.feeder.batch_sender` sends the batches.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

from p2pnet.base.driver import Driver, TaskSet
from p2pnet.base.tasks import cancel_all, fail
from p2pnet.client.connection import raise_refusal
from p2pnet.client.session import NetworkInfo, Session
from p2pnet.data.batching import StepBatch
from p2pnet.errors import (
    LocalError,
    NotFoundError,
    P2PNetError,
    RefusedError,
    RemoteError,
    UsageError,
)
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.compiler import from_json
from p2pnet.graph.settings import SOME
from p2pnet.graph.training_mode import mode_of
from p2pnet.hops.otlp import begin_tracing
from p2pnet.hops.spans import Fields, Tracing
from p2pnet.hops.tensors import Array
from p2pnet.hops.timings import TRAIN_TIMEOUT_S
from p2pnet.training.batches import SubgraphBatches, digests, validate_batch
from p2pnet.training.feeder import feeder_events as ev
from p2pnet.training.feeder.batch_sender import BatchSender
from p2pnet.training.feeder.feeder import FeederCore
from p2pnet.training.training_wait import COMPUTING_STEP, TrainingWait
from p2pnet.v1 import orchestrator_pb2 as pb

logger = logging.getLogger(__name__)

T = TypeVar("T")

ASK_STATUS_S = 3.0
COPYING_S = 5.0
COPYING = "all steps are done: replicating the weights to other machines"


class TrainingRun:
    """Feeds batches to a network, as many steps at a time as it can use.

    Create it inside a running event loop.

    Args:
        on_notice: called with messages for the user; by default they are logged.
        for_job: this node orchestrates the network, and feeds its job.

    Raises from every method:
        UsageError: a batch is invalid, or the owner has closed the network.
        RemoteError: no orchestrator was found for too long, or the network failed.
    """

    def __init__(
        self,
        session: Session,
        network: NetworkInfo,
        on_notice: Callable[[str], None] | None = None,
        *,
        for_job: bool = False,
        run_start: int | None = None,
    ) -> None:
        begin_tracing()
        loop = asyncio.get_running_loop()
        self.recoveries: list[str] = []  # the reason of each
        self._session = session
        self._network = network
        self._on_notice = on_notice or logger.warning
        self._core = FeederCore(
            network.network_id, network.name, for_job=for_job, run_start=run_start
        )
        self._driver = Driver[ev.Event, ev.Effect, None](
            self._core, self._carry_out, handled=self._free_waiting
        )
        self._graph: CompiledGraph | None = None
        self._results: dict[int, asyncio.Future[ev.StepResult]] = {}
        self.last_queued = 0  # the newest step with a batch
        self._fed_ns: dict[int, int] = {}  # when a step's batch was first sent, if steps are traced
        self._turn = asyncio.Lock()  # keeps batches in the order of the calls
        self._room = asyncio.Event()
        self._started: asyncio.Future[None] = loop.create_future()
        self._over: asyncio.Future[pb.TrainDone] = loop.create_future()
        self._commands: asyncio.Queue[pb.TrainCommand] = asyncio.Queue()
        self._stream_task: asyncio.Task[None] | None = None
        self._sender: BatchSender | None = None
        self._tasks = TaskSet(f"training {network.name}")
        self._wait = TrainingWait(f"the training of {network.name}", explain=self._why_waiting)
        self._wait.restart()
        newest = session.newest(network)
        self._driver.feed(ev.OrchestratorFound(newest.orchestrator, newest.term))

    async def start(self) -> CompiledGraph:
        """Waits until the network is ready to be trained; returns its graph."""
        if not self._started.done():
            await self._unless_over(self._started)
        assert self._graph is not None
        return self._graph

    @property
    def is_over(self) -> bool:
        return self._over.done()

    async def step(self, inputs: dict[str, Array], target: Array) -> ev.StepResult:
        """Trains one step; returns when it is decided."""
        return await (await self.enqueue_batch(inputs, target))

    async def enqueue_batch(self, inputs: Any, target: Any) -> asyncio.Future[ev.StepResult]:
        """Validates a batch, and passes it to `enqueue`."""
        return await self.enqueue(validate_batch(await self.start(), inputs, target))

    async def enqueue(self, content: StepBatch | SubgraphBatches) -> asyncio.Future[ev.StepResult]:
        """Queues the next step's validated batch; the future has its result once it is decided."""
        async with self._turn:
            while self._core.full and not self._over.done():
                self._room.clear()
                await self._unless_over(self._room.wait())
            self._raise_if_over()
            self.last_queued += 1
            step = self.last_queued
            result: asyncio.Future[ev.StepResult] = asyncio.get_running_loop().create_future()
            if not self._results:
                self._wait.restart()
            self._results[step] = result
            batch = ev.Batch(content, content.size_bytes, content.slow_s)
            self._driver.feed(ev.BatchGiven(batch))
        return result

    async def flush(self) -> None:
        """Waits until the hosts know of the decisions whose results were delivered here."""
        if self._sender is not None:
            await self._sender.flush()

    async def finish(self) -> pb.TrainDone:
        """Commits what was trained and ends the run."""
        await self.start()
        self._raise_if_over()
        self._driver.feed(ev.BatchesEnded())
        slow = asyncio.get_running_loop().call_later(COPYING_S, self._on_notice, COPYING)
        try:
            done = await asyncio.shield(self._over)
        finally:
            slow.cancel()
        await self.close()
        return done

    async def close(self) -> None:
        """Ends the run without waiting; the orchestrator still commits decided steps."""
        if not self._over.done():
            self._end(LocalError("the training run was closed"))
        await self._tasks.close()
        if self._sender is not None:
            await self._sender.close()

    async def _unless_over(self, waited_for: asyncio.Future[T] | Coroutine[Any, Any, T]) -> T:
        """Awaits something; raises the run's error if the run ends first."""
        future = asyncio.ensure_future(waited_for)
        try:
            await asyncio.wait((future, self._over), return_when=asyncio.FIRST_COMPLETED)
            if not future.done():
                self._raise_if_over()
            return future.result()
        finally:
            if future is not self._started:
                future.cancel()

    def _raise_if_over(self) -> None:
        if self._over.done():
            self._over.result()
            raise LocalError("the training run is finished")

    def _end(self, error: Exception) -> None:
        if not self._over.done():
            fail(self._over, error)
            for waiting in self._results.values():
                fail(waiting, error)
            self._results.clear()
        self._wait.end()
        self._driver.close()

    async def _why_waiting(self) -> str:
        """Asks the orchestrator why no step is being decided."""
        orchestrator = self._session.newest(self._network).orchestrator
        request = pb.StatusRequest(network_id=self._network.network_id)
        try:
            status = await self._session.call(orchestrator, request, timeout_s=ASK_STATUS_S)
            raise_refusal(status)
        except P2PNetError as error:
            return f"its orchestrator does not answer: {error}"
        usual = COMPUTING_STEP if status.state == "training" else f"it is {status.state}"
        return status.detail or usual

    def _progressed(self) -> None:
        """Restarts the timer that reports long waits, or stops it if no step is pending."""
        if self._results:
            self._wait.restart()
        else:
            self._wait.end()

    # The core

    def _free_waiting(self) -> None:
        if not self._core.full:
            self._room.set()

    def _carry_out(self, effect: ev.Effect) -> None:
        match effect:
            case ev.OpenStream():
                self._close_stream()
                self._commands = asyncio.Queue()
                self._stream_task = self._tasks.spawn(self._run_stream(effect, self._commands))
            case ev.CloseStream():
                self._close_stream()
            case ev.Send():
                self._commands.put_nowait(effect.command)
            case ev.FeedStep():
                assert self._sender is not None
                if Tracing.spans is not None:
                    self._fed_ns.setdefault(effect.step, time.time_ns())
                self._sender.feed(effect)
            case ev.SendDecision():
                assert self._sender is not None
                self._sender.send_decision(effect)
            case ev.SendDigests():
                self._tasks.spawn(self._send_digests(effect))
            case ev.FindOrchestrator():
                self._tasks.spawn(self._find_orchestrator())
            case ev.Started():
                self._run_started(effect)
                self._progressed()
            case ev.Deliver():
                self._trace(effect.result)
                result = self._results.pop(effect.result.step, None)
                if result is not None and not result.done():
                    result.set_result(effect.result)
                self._progressed()
            case ev.Recovery():
                self.recoveries.append(effect.reason)
            case ev.Notice():
                self._on_notice(effect.text)
            case ev.Finished():
                self._over.set_result(effect.done)
                self._driver.close()
            case ev.GiveUp():
                self._end(effect.error)

    def _trace(self, result: ev.StepResult) -> None:
        """Records a step's root span, which contains the spans of all hosts."""
        began_ns = self._fed_ns.pop(result.step, 0)
        if not began_ns or Tracing.spans is None:
            return
        if (place := Tracing.spans.step(self._network.network_id, result.step)) is not None:
            fields: Fields = {"network": self._network.name, "step": result.step}
            place.ended("step", began_ns, fields)

    def _run_started(self, started: ev.Started) -> None:
        graph = from_json(started.graph)
        self._graph, self.last_queued = graph, started.step
        self._sender = BatchSender(
            self._session, self._network, graph, self._driver.feed, self._end
        )
        norms = graph.staleness + 1 if graph.clip_norm else 0
        more = graph.checked == SOME
        window = mode_of(graph).window
        self._driver.feed(ev.FeederConfig(window, norms, graph.lanes, graph.slow_step_s, more))
        self._started.set_result(None)

    async def _send_digests(self, effect: ev.SendDigests) -> None:
        content, commands = effect.batch.content, self._commands
        if isinstance(content, StepBatch) and self._graph is not None:
            found = await asyncio.to_thread(digests, self._graph, content)
            count = content.answers
            fed = pb.TrainFed(term=effect.term, step=effect.step, digests=found, answers=count)
            fed.micro_batches = content.packs
            commands.put_nowait(pb.TrainCommand(fed=fed))

    # The stream to the orchestrator

    async def _run_stream(
        self, to: ev.OpenStream, commands: asyncio.Queue[pb.TrainCommand]
    ) -> None:
        try:
            async with self._session.stream(
                to.peer, "Orchestrator/Train", pb.TrainEvent, timeout_s=TRAIN_TIMEOUT_S
            ) as stream:

                async def send() -> None:
                    while True:
                        await stream.write(await commands.get())

                self._driver.feed(ev.StreamOpened(to.stream))
                sender = asyncio.ensure_future(send())
                try:
                    while (event := await stream.read()) is not None:
                        if event.HasField("working") and self._sender is not None:
                            self._sender.note_progress()
                        self._driver.feed(ev.EventReceived(to.stream, event))
                        if self._stream_task is not asyncio.current_task() or self._over.done():
                            return
                finally:
                    await cancel_all([sender])
            self._driver.feed(ev.StreamEnded(to.stream, "the orchestrator closed the stream"))
        except (RemoteError, NotFoundError) as error:
            self._driver.feed(ev.StreamEnded(to.stream, str(error)))
        except P2PNetError as error:  # the local node has stopped
            self._end(error)

    def _close_stream(self) -> None:
        task, self._stream_task = self._stream_task, None
        if task is not None and task is not asyncio.current_task():
            task.cancel()

    async def _find_orchestrator(self) -> None:
        try:
            found = await self._session.locate(self._network)
        except RefusedError as error:  # the network is closed
            self._end(UsageError(str(error)))
        except RemoteError as error:
            self._driver.feed(ev.NotFound(str(error)))
        except P2PNetError as error:  # the local node has stopped
            self._end(error)
        else:
            self._driver.feed(ev.OrchestratorFound(found.orchestrator, found.term))
