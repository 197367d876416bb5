"""`train`'s metrics, callbacks and error handling, in the async and the blocking API."""

from __future__ import annotations

import asyncio
import math
import threading
from collections.abc import AsyncIterator, Callable, Generator, Iterator
from types import SimpleNamespace
from typing import Any

import pytest
from small_network import small_graph

from p2pnet import AsyncNetwork, Client, Network
from p2pnet.base.asyncio_thread import AsyncioThread
from p2pnet.client.network_handle import NetworkHandle
from p2pnet.client.session import NetworkInfo
from p2pnet.errors import UsageError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.training.feeder.feeder_events import StepResult
from p2pnet.training.feeder.step_queue import QueuedBatch, StepQueue
from p2pnet.v1.orchestrator_pb2 import StatusReply


class Decided(asyncio.Future[StepResult]):
    """A step's result that resolves only when it is awaited, so that tests need no timing."""

    def __init__(self, decide: Callable[[], None]) -> None:
        super().__init__()
        self._decide = decide

    def __await__(self) -> Generator[Any, None, StepResult]:
        if not self.done():
            self.get_loop().call_soon(self._decide)
        return super().__await__()


class Nobody:
    """A client that is connected to nothing."""

    session: Any = SimpleNamespace(allows_strangers=True)

    def owner(self) -> Any:
        return None


class Offline(NetworkHandle):
    """A network that is in no swarm."""

    async def graph(self) -> CompiledGraph:
        return small_graph()

    async def status(self) -> StatusReply:
        return StatusReply()


class Steps(StepQueue):
    """A step queue with scripted results."""

    def __init__(self, *results: StepResult) -> None:
        super().__init__(Offline(Nobody(), NetworkInfo("", "small", "", (), 0, "")))
        self._results = list(results)
        self._given: list[QueuedBatch] = []
        self.in_flight = 0  # the maximum in flight
        self.ended = ""

    def as_network(self) -> AsyncNetwork:
        network = AsyncNetwork(Nobody(), self.network.info)
        network._network = network._data.network = self.network
        network._steps = self
        return network

    async def give(self, x: Any, y: Any) -> QueuedBatch:
        if x is None:
            raise UsageError("there has to be an x")
        given = QueuedBatch(len(x), 1, Decided(self._decide))
        self._given.append(given)
        self.in_flight = max(self.in_flight, sum(not batch.result.done() for batch in self._given))
        return given

    def _decide(self) -> None:
        first = next(batch for batch in self._given if not batch.result.done())
        first.result.set_result(self._results.pop(0))

    async def finish(self) -> int:
        self.ended = "finished"
        return 0

    async def abandon(self) -> None:
        self.ended = "abandoned"


class OfflineClient(Client):
    """A client that is connected to nothing."""

    def __init__(self, thread: AsyncioThread) -> None:
        self.thread = thread


LOST = StepResult(2, math.nan, 0, 0, known=False)
BATCH = ([0.0] * 4, [0] * 4)
FOUR = [StepResult(step, float(step), 1, 4) for step in range(1, 5)]

Train = Callable[..., list[dict[str, Any]]]


@pytest.fixture(params=["async", "sync"])
def train(request: pytest.FixtureRequest) -> Iterator[Train]:
    """Calls `train` of the async or the blocking API."""
    if request.param == "async":
        yield lambda steps, *args, **kw: asyncio.run(steps.as_network().train(*args, **kw))
        return
    with AsyncioThread("a-test") as thread:
        yield lambda steps, *args, **kw: Network(OfflineClient(thread), steps.as_network()).train(
            *args, **kw
        )


def test_epoch_metrics_are_means_over_samples(train: Train) -> None:
    network = Steps(StepResult(1, 1.0, 3, 4), StepResult(2, 4.0, 0, 2))
    seen: list[tuple[int, float]] = []
    rows: list[dict[str, Any]] = []
    (row,) = train(
        network, [BATCH, BATCH], on_step=lambda *args: seen.append(args), on_epoch=rows.append
    )
    assert row["loss"] == 2.0
    assert row["accuracy"] == 0.5
    assert seen == [(1, 1.0), (2, 4.0)]
    assert rows == [row]
    assert network.ended == "finished"


def test_lost_result_is_left_out_of_the_metrics(train: Train) -> None:
    network = Steps(StepResult(1, 1.0, 3, 4), LOST, StepResult(3, 3.0, 1, 4))
    (row,) = train(network, [BATCH] * 3)
    assert row["loss"] == 2.0
    assert row["accuracy"] == 0.5
    (row,) = train(Steps(LOST), [BATCH])
    assert math.isnan(row["loss"])
    assert math.isnan(row["accuracy"])
    assert row["samples_per_s"] > 0


def test_nothing_to_train_on(train: Train) -> None:
    network = Steps()
    with pytest.raises(UsageError, match="has no batches"):
        train(network, [])
    assert network.ended == "abandoned"


def test_window_plus_one_batches_are_in_flight(train: Train) -> None:
    network = Steps(*FOUR, *FOUR)
    train(network, lambda epoch: [BATCH] * 4, epochs=2)
    assert network.in_flight == small_graph().window + 1 == 3


@pytest.mark.parametrize("where", ["in a batch", "in making one"])
def test_error_is_raised_after_the_results_of_earlier_batches(train: Train, where: str) -> None:
    def batches() -> Iterator[Any]:
        yield from [BATCH] * 3
        if where == "in making one":
            raise ValueError("the disk is on fire")
        yield None, None
        raise AssertionError("nobody wants this one")

    seen: list[int] = []
    network = Steps(*FOUR)
    problem = UsageError if where == "in a batch" else ValueError
    with pytest.raises(problem):
        train(network, batches(), on_step=lambda step, _: seen.append(step))
    assert seen == [1, 2, 3]
    assert network.ended == "abandoned"


def test_a_callback_that_raises_ends_the_training(train: Train) -> None:
    def stop(step: int, loss: float) -> None:
        if step == 2:
            raise KeyError("enough")

    network = Steps(*FOUR)
    with pytest.raises(KeyError, match="enough"):
        train(network, [BATCH] * 4, on_step=stop)
    assert network.ended == "abandoned"


def test_blocking_api_runs_batches_and_callbacks_in_the_callers_thread() -> None:
    here: list[int] = []

    def batches(epoch: int) -> Iterator[Any]:
        here.append(threading.get_ident())
        yield BATCH
        here.append(threading.get_ident())

    def on_step(*_: Any) -> None:
        here.append(threading.get_ident())

    with AsyncioThread("a-test") as thread:
        network = Network(OfflineClient(thread), Steps(*FOUR).as_network())
        network.train(batches, on_step=on_step, on_epoch=on_step)
    assert here == [threading.get_ident()] * 4


def test_ctrl_c_ends_training_cleanly() -> None:
    def batches() -> Iterator[Any]:
        yield BATCH
        raise KeyboardInterrupt

    steps = Steps(*FOUR)
    with AsyncioThread("a-test") as thread, pytest.raises(KeyboardInterrupt):
        Network(OfflineClient(thread), steps.as_network()).train(batches())
    assert steps.ended == "abandoned"


@pytest.mark.runs_on("asyncio")
async def test_async_batches_and_callbacks_are_awaited() -> None:
    seen: list[int] = []

    async def batches() -> AsyncIterator[Any]:
        for _ in range(4):
            await asyncio.sleep(0)
            yield BATCH

    async def on_step(step: int, loss: float) -> None:
        await asyncio.sleep(0)
        seen.append(step)

    (row,) = await Steps(*FOUR).as_network().train(batches(), on_step=on_step)
    assert row["loss"] == 2.5
    assert seen == [1, 2, 3, 4]
