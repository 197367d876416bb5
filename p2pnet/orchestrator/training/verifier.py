"""Interfaces for verifying hosts' results, which `p2pnet.verification` implements."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from p2pnet.graph.data_parallel import ReplicaAssignment
from p2pnet.orchestrator.controller_events import HostFailed, HostReplied
from p2pnet.orchestrator.controller_state import ControllerState
from p2pnet.orchestrator.training.journal import Journal
from p2pnet.orchestrator.training.snapshots import StatesDiffer, StoredSnapshot
from p2pnet.orchestrator.training.step_ledger import Approved, Reported
from p2pnet.v1.orchestrator_pb2 import ReportRequest, StandingsReply, StandingsRequest, TrainFed


class StepVerifier(Protocol):
    """Verifies the synchronous steps of one network. Sans-I/O."""

    @property
    def disputed(self) -> bool:
        """Whether a dispute is open, so that this node should host a replica to settle it."""

    def begin_term(self) -> None:
        """Resets to the last commit."""

    def reported(
        self, host: str, vnodes: tuple[str, ...], report: ReportRequest
    ) -> Reported | None:
        """Reads the signed statement in a host's report; None if it is stale or invalid."""

    def doubts(self, host: str, report: ReportRequest) -> bool:
        """Handles a report of an invalid batch; True if other hosts should try that batch."""

    def complete(
        self, step: int, saved: int, *, is_last: bool
    ) -> Approved | ReplicaAssignment | None:
        """Approves a step that all hosts have reported, or reassigns it for recomputation.

        None: the outcome is still open, or a recovery has started.

        Args:
            saved: the step of the last snapshot.
            is_last: a snapshot follows this step.
        """

    def fed(self, fed: TrainFed) -> None:
        """Takes the feeder's digests of a batch, which `complete` has requested."""

    def compared(self, event: HostReplied | HostFailed) -> Approved | None:
        """Takes the reply to a `CompareRequest`; approves the step once all replies agree."""

    def states_agree(self, snapshot: StoredSnapshot) -> None:
        """Records that all replicas stored the same states."""

    def states_differ(self, step: int, states: StatesDiffer) -> None:
        """Handles two replicas that stored different states after a step."""


class Verifier(Protocol):
    """Verification on one node. All of its networks share the reputation of hosts."""

    def for_steps(self, network: ControllerState, journal: Journal) -> StepVerifier:
        """Creates the verifier for a network that trains in synchronous steps."""

    async def serve_standings(
        self, request: StandingsRequest, callers: Sequence[str]
    ) -> StandingsReply:
        """Exchanges a community's standings with a trusted node, or lifts a penalty.

        `callers` has the ids of all keys that the caller has proven.
        """

    async def close(self) -> None:
        """Stops background work and saves the reputations."""
