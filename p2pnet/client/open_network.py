"""What all that is done with a network needs: its graph, its data, and the run that goes on."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any, Concatenate, ParamSpec, TypeVar

from p2pnet.client.connection import CALL_TIMEOUT_S as CALL_TIMEOUT_S
from p2pnet.client.connection import STEP_TIMEOUT_S as STEP_TIMEOUT_S
from p2pnet.client.connection import limited as limited
from p2pnet.client.inference.routing import Passes
from p2pnet.client.inspection.describe import where_json
from p2pnet.client.network_handle import Connected, NetworkHandle
from p2pnet.client.session import NetworkInfo
from p2pnet.client.training.network_data import NetworkData
from p2pnet.client.training.step_queue import StepQueue
from p2pnet.client.training.trainer import NetworkTrainer
from p2pnet.features.language.generation import generator
from p2pnet.features.language.text.tokenizer import Tokenizer
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.v1 import orchestrator_pb2

T = TypeVar("T")
S = TypeVar("S")
P = ParamSpec("P")


def to_trainer(
    part: Callable[[NetworkTrainer], S], method: Callable[Concatenate[S, P], T]
) -> Callable[Concatenate[OpenNetwork, P], T]:
    """A method that delegates to a part of the network's trainer."""

    @wraps(method)
    def call(self: OpenNetwork, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return method(part(self._trainer), *args, **kwargs)

    return call


class OpenNetwork:
    """A network in the swarm, as a client knows it."""

    def __init__(
        self, client: Connected, info: NetworkInfo, tokenizer: Tokenizer | None = None
    ) -> None:
        self.info = info
        self._client = client
        self._handle = NetworkHandle(client, info)
        self._trainer = NetworkTrainer(self._handle)
        self._passes: Passes | None = None
        self._tokenizer = tokenizer  # None: not fetched yet
        self._writer: generator.Writer | None = None

    @property
    def recoveries(self) -> list[str]:
        """See `StepQueue`."""
        return self._trainer.steps.recoveries

    @property
    def uncommitted_step(self) -> int:
        """See `StepQueue`."""
        return self._trainer.steps.uncommitted_step

    @property
    def name(self) -> str:
        """The name that it was submitted with."""
        return self.info.name

    samples = to_trainer(lambda trainer: trainer.data, NetworkData.samples)
    inputs = to_trainer(lambda trainer: trainer.data, NetworkData.inputs)
    classes = to_trainer(lambda trainer: trainer.data, NetworkData.classes)
    give = to_trainer(lambda trainer: trainer.steps, StepQueue.give)
    finish = to_trainer(lambda trainer: trainer.steps, StepQueue.finish)
    abandon = to_trainer(lambda trainer: trainer.steps, StepQueue.abandon)
    parts = to_trainer(lambda trainer: trainer, NetworkTrainer.parts)

    async def status(self) -> orchestrator_pb2.StatusReply:
        """The network's status from its orchestrator."""
        return await limited(self._client.session.status(self.info))

    async def graph(self) -> CompiledGraph:
        """The compiled graph."""
        return await self._handle.graph()

    async def locate(self, vnode: str | None = None) -> list[dict[str, Any]]:
        """The hosts of all VNodes, or of one, as the dicts that `p2pnet whereis --json` prints.

        VNodes without a record in the DHT are omitted: they have just moved, or have no host.
        """
        vnodes = () if vnode is None else (vnode,)
        rows = await limited(self._client.session.where_is(self.info, vnodes))
        return [where_json(row) for row in rows]

    async def _open_passes(self) -> Passes:
        if self._passes is None:
            self._passes = Passes(self._client.session, self.info, await self.graph())
        return self._passes
