"""Interfaces through which a host uses features: DiLoCo, verification and remote layers."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

from p2pnet.wiring import Slot

if TYPE_CHECKING:  # some of these need numpy, which a node loads only with its first VNode
    from p2pnet.graph.compiled import CompiledGraph
    from p2pnet.graph.stages import Stage
    from p2pnet.hops.peers import Peers
    from p2pnet.hops.tensors import Array
    from p2pnet.v1 import common_pb2, pnode_pb2, vnode_pb2
    from p2pnet.vnode.executor import ComputePool
    from p2pnet.vnode.inference.batch_runner import Result
    from p2pnet.vnode.inference.batching import BatchItem
    from p2pnet.vnode.training.stage_runner import StageRunner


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


@dataclass
class ResultComparison(ABC):
    """Recomputes another replica's share of a step that is not applied yet, and compares results.

    Attributes:
        runner: has replicas of the same VNodes, in their state after the previous step.
        parts: returns the ranges into which the all-reduce splits a VNode's gradients.
        kept: returns a tensor of the step that is already here, such as an all-reduce sum.
    """

    request: vnode_pb2.CompareRequest
    runner: StageRunner
    parts: Callable[[str], Sequence[tuple[int, int]]]
    kept: Callable[[str], Array | None]
    compute: ComputePool
    swarm: Peers

    @abstractmethod
    async def wrong(self) -> list[str]:
        """Returns the names of wrong tensors, and of VNodes whose tensors are invalid or forged.

        Raises:
            RemoteError: the other host cannot be reached.
            LocalError: this host cannot recompute the step.
        """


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


ROUND_WORKERS: Slot[Callable[..., RoundWorker]] = Slot("round worker")
COMPARISONS: Slot[type[ResultComparison]] = Slot("result comparison")
REMOTE_LAYERS: Slot[
    Callable[[CompiledGraph, Sequence[Stage], ComputePool, Gateways], RemoteLayers]
] = Slot("remote layer")
