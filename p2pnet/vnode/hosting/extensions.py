"""Interfaces through which a host trains in rounds, and calls remote layers."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:  # some of these need numpy, which a node loads only with its first VNode
    from p2pnet.graph.stages import Stage
    from p2pnet.hops.tensors import Array
    from p2pnet.v1 import common_pb2, pnode_pb2
    from p2pnet.vnode.inference.batch_runner import Result
    from p2pnet.vnode.inference.batching import BatchItem


class RoundWorker(Protocol):
    """The host's side of training in rounds (DiLoCo)."""

    async def round(self, request: pnode_pb2.RoundRequest, caller: str) -> pnode_pb2.RoundReply:
        """Advances this host's work on a round and reports its progress."""

    def activities(self) -> dict[str, str]:
        """What it does for each of its community's networks, by id; see `RoundWork`."""

    def notice(self) -> common_pb2.Notice | None:
        """What its community's orchestrator has last told this node, while that applies."""

    def end_all(self) -> None:
        """Abandons all work in progress; later requests start it again."""

    async def close(self) -> None:
        """Stops training."""


class Gateways(Protocol):
    """Connections to other systems, such as hivemind, whose experts compute remote layers."""

    def kinds(self) -> tuple[str, ...]:
        """The systems that are reachable now, sorted. Thread-safe."""

    async def call(
        self, kind: str, expert: str, tensors: Sequence[Array], *, backward: bool, timeout_s: float
    ) -> list[Array]:
        """Runs an expert's forward or backward pass."""


class RemoteLayers(Protocol):
    """Computes those stages of a network that consist of a remote layer."""

    async def forward(
        self, stage: int, step: int, micro_batch: int, inputs: Sequence[Array]
    ) -> tuple[Array, ...]:
        """Returns a stage's outputs, one per output edge."""

    async def backward(
        self, stage: int, step: int, micro_batch: int, gradients: Sequence[Array | None]
    ) -> tuple[Array, ...]:
        """Returns the gradients of a stage's inputs."""

    async def infer(self, stage: Stage, parts: Sequence[BatchItem]) -> list[Result]:
        """Runs a batch of inference requests."""
