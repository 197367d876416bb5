"""What all that is done with a network needs: its graph, its data, and the run that goes on."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, Protocol, TypeVar

import numpy as np

from p2pnet.base.keys import KeyPair
from p2pnet.client import names
from p2pnet.client.inference.routing import Passes
from p2pnet.client.inference.subgraphs import PartCalls
from p2pnet.client.inspection.describe import where_json
from p2pnet.client.session import NetworkInfo, Session
from p2pnet.client.training.batches import as_array, named, table_of
from p2pnet.client.training.data_sources import Data, TrainingData, opened
from p2pnet.client.training.feeder_events import StepResult
from p2pnet.client.training.feeder_shell import QueuedBatch, TrainingRun
from p2pnet.data.fitting import fit_input
from p2pnet.data.labels import NAMELESS, Names, listed, ordered
from p2pnet.errors import UnreachableError, UsageError
from p2pnet.features.language.generation import generator
from p2pnet.features.language.text.tokenizer import Tokenizer
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.hops.tensors import Array
from p2pnet.v1 import orchestrator_pb2

T = TypeVar("T")

CALL_TIMEOUT_S = 120.0
STEP_TIMEOUT_S = 3600.0  # longer than a run waits for an orchestrator


class Connected(Protocol):
    """What `AsyncNetwork` needs of a client: `AsyncClient`."""

    @property
    def session(self) -> Session:
        """The connection."""

    def owner(self) -> KeyPair:
        """The key for cancelling networks."""


class OpenNetwork:
    """A network in the swarm, as a client knows it."""

    def __init__(
        self, client: Connected, info: NetworkInfo, tokenizer: Tokenizer | None = None
    ) -> None:
        self.info = info
        self._client = client
        self._run: TrainingRun | None = None
        self._turn = asyncio.Lock()  # one task at a time starts, feeds and finishes a run
        self._on_notice: Callable[[str], None] | None = None
        self._graph: CompiledGraph | None = None
        self._passes: Passes | None = None
        self._tokenizer = tokenizer  # None: not fetched yet
        self._writer: generator.Writer | None = None
        self._parts: PartCalls | None = None
        self.recoveries: list[str] = []
        """The reasons for recoveries while this object trained the network."""
        self.uncommitted_step = 0
        """The last step of `backward` that is not committed yet; 0: none.

        To see its effect, pass it as `after_step` when asking for outputs.
        """

    @property
    def name(self) -> str:
        """The name that it was submitted with."""
        return self.info.name

    async def samples(self, data: Data, *, held_out: bool = False) -> tuple[Any, Array]:
        """Samples and targets as this network takes them; `data` as for `begin_job`.

        Labels that are text become the numbers of its `classes`, and the columns of a table come in
        the order of the first one that it was trained with. Several inputs are a dict by name.

        Args:
            held_out: it is for validation or a test, so it does not decide the network's names.

        Raises:
            UsageError: they do not fit, or a label is none of its classes.
        """
        session, graph = self._client.session, await self.graph()
        if len(graph.inputs) == 1 or not isinstance(data, tuple | list):
            return await (await self._named(data, held_out=held_out)).samples(session, graph)
        x = {name: fit_input(graph, name, array) for name, array in named(graph, data[0]).items()}
        numbers = np.arange(len(data[1]))  # what is known of labels does not depend on the inputs
        labels = await self._named((numbers, data[1]), held_out=held_out)
        _, y = await labels.samples(session, graph)
        if sizes := {name: len(it) for name, it in x.items() if len(it) != len(y)}:
            raise UsageError(f"there are {len(y)} targets, but other numbers of samples: {sizes}")
        return x, y

    async def inputs(self, data: str | TrainingData, name: str = "") -> Array:
        """The samples alone, for an input of this network; raises the same errors.

        `name`: that of the input, if there are several.
        """
        session, graph = self._client.session, await self.graph()
        found = await self._opened(data)
        x = await found.inputs(session, graph)
        if found.names.columns:
            x = ordered(x, found.names.columns, (await self._names()).columns, self.name)
        return fit_input(graph, name or next(iter(graph.inputs)), x)

    async def _inputs(self, x: Any) -> dict[str, Array]:
        """The inputs by name; the columns of a DataFrame come in the order that the network has."""
        array, columns = table_of(x) if hasattr(x, "columns") else (x, ())
        if columns:
            array = ordered(array, columns, (await self._names()).columns, self.name)
        return named(await self.graph(), array)

    async def classes(self) -> tuple[str, ...]:
        """The names of its classes, in the order of its outputs.

        They are the labels of the first data that it was trained with; () if these were numbers.
        """
        return (await self._names()).classes

    async def _names(self) -> Names:
        return await limited(names.find(self._client.session, self.info, await self.graph()))

    async def _opened(self, data: Data) -> TrainingData:
        """Data, with those columns of a table that this network knows, if it has text in others."""
        found = await opened(data)
        if found.unread is None:
            return found
        return await asyncio.to_thread(found.with_columns, (await self._names()).columns)

    async def _named(self, data: Data, *, held_out: bool = False) -> TrainingData:
        """Data with the numbers that the network knows; see `samples`."""
        session, graph, found = self._client.session, await self.graph(), await self._opened(data)
        if (given := await found.find_names(session)) == NAMELESS:
            return found
        if given.classes and graph.target.dtype != "int64":
            raise UsageError(
                f"{self.name} learns numbers, but the labels are text: {listed(given.classes)}"
            )
        if held_out:
            known = names.for_held_out(self.name, await self._names(), given)
        else:
            owner = self._client.owner()
            known = await limited(names.settle(session, self.info, graph, owner, given))
        return await found.by(session, known, self.name)

    async def status(self) -> orchestrator_pb2.StatusReply:
        """The network's status from its orchestrator."""
        return await limited(self._client.session.status(self.info))

    async def graph(self) -> CompiledGraph:
        """The compiled graph."""
        if self._graph is None:
            self._graph = CompiledGraph.from_json((await self.status()).graph)
        return self._graph

    async def locate(self, vnode: str | None = None) -> list[dict[str, Any]]:
        """The hosts of all VNodes, or of one, as the dicts that `p2pnet whereis --json` prints.

        VNodes without a record in the DHT are omitted: they have just moved, or have no host.
        """
        vnodes = () if vnode is None else (vnode,)
        rows = await limited(self._client.session.where_is(self.info, vnodes))
        return [where_json(row) for row in rows]

    async def give(self, x: Any, y: Any) -> QueuedBatch:
        """Queues a batch; waits until there is space for it, not until its step is decided."""
        target = as_array(y)

        async def give(run: TrainingRun) -> asyncio.Future[StepResult]:
            return await run.give(named(await self.graph(), x), target)

        return await self._queue_step(len(target), give)

    async def _queue_step(
        self, samples: int, give: Callable[[TrainingRun], Awaitable[asyncio.Future[StepResult]]]
    ) -> QueuedBatch:
        async with self._turn:
            run = await self._open_run()
            result = await give(run)
            return QueuedBatch(samples, run.asked, result)

    async def _last_step(self) -> int:
        """The network's last step; nobody else can train it from then on until `finish`."""
        async with self._turn:
            return (await self._open_run()).asked

    async def _open_run(self) -> TrainingRun:
        if self._run is None:
            self._run = TrainingRun(self._client.session, self.info, self._on_notice)
            self._graph = await limited(self._run.start(), STEP_TIMEOUT_S)
        return self._run

    async def finish(self) -> int:
        """Commits what was trained; returns the step. Reading weights does it automatically."""
        async with self._turn:
            if self._run is None:
                return 0
            run, self._run = self._run, None
            try:
                done = await limited(run.finish(), STEP_TIMEOUT_S)
            finally:
                self.uncommitted_step = 0
                self.recoveries += run.recoveries
                await run.close()
            return int(done.step)

    async def abandon(self) -> None:
        """Ends a training run without waiting; decided steps are still committed."""
        self.uncommitted_step = 0
        if self._run is not None:
            run, self._run = self._run, None
            self.recoveries += run.recoveries
            await run.close()

    async def _step_failed(self, error: BaseException) -> None:
        """Ends the run after a failed step, so that the next step starts a new one.

        An invalid batch does not end it: that changed nothing, and other steps may be in progress.
        """
        run = self._run
        if run is None or run.is_over or not isinstance(error, UsageError):
            await self.abandon()

    async def parts(self) -> PartCalls:
        """Calls to single nodes and groups of the network, if its owner allows them."""
        if self._parts is None:
            self._parts = PartCalls(self._client.session, self.info, await self.graph())
        return self._parts

    async def _open_passes(self) -> Passes:
        if self._passes is None:
            self._passes = Passes(self._client.session, self.info, await self.graph())
        return self._passes


async def limited(work: Awaitable[T], timeout_s: float = CALL_TIMEOUT_S) -> T:
    """Awaits `work` with a timeout.

    Raises:
        UnreachableError: it took longer and was cancelled.
    """
    try:
        async with asyncio.timeout(timeout_s):
            return await work
    except TimeoutError:
        raise UnreachableError(f"there was no answer within {timeout_s:g} s") from None
