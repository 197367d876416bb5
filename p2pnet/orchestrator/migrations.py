"""Planned moves of VNodes: a host leaves, a keeper is gone, or there is a better placement. Pure.

A move is planned, the new hosts fetch states, and the network makes its last cut under the present
epoch; only then is the new placement claimed. So the new hosts have the states before the old ones
drop them, and no decided step is lost.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from p2pnet.base.keys import short
from p2pnet.graph.data_parallel import Copies, ReplicaAssignment
from p2pnet.hops.refusals import BUSY, FAILED
from p2pnet.log.history import claims_left
from p2pnet.orchestrator import controller_events as m
from p2pnet.orchestrator.controller_state import ControllerState, by_host
from p2pnet.orchestrator.placement.replicas import count
from p2pnet.orchestrator.recovery import Recovery
from p2pnet.orchestrator.requests import PendingRequests
from p2pnet.orchestrator.training.strategy import TrainingStrategy
from p2pnet.v1 import pnode_pb2

TRIES = 3
READY_TIMEOUT_S = 30.0
LOG_REPLICA_GONE_S = 30.0
# how long peers must be there before the log of an idle network gets them
MORE_LOG_REPLICAS_S = 300.0


@dataclass(slots=True)
class Migration:
    """One move. `waiting`: hosts that are not ready yet; `cutting`: all hosts are ready."""

    purpose: m.Purpose
    reason: str
    copies: Copies = field(default_factory=dict)
    waiting: dict[str, None] = field(default_factory=dict)
    cutting: bool = False
    tries: int = 0


class Migrations:
    """The moves of one network while it is ready, one at a time."""

    def __init__(
        self,
        network: ControllerState,
        training: TrainingStrategy,
        requests: PendingRequests,
        recovery: Recovery,
    ) -> None:
        self._network = network
        self._training = training
        self._requests = requests
        self._recovery = recovery
        self._move: Migration | None = None
        self._log_replicas_at: float | None = None  # when a lost keeper is replaced

    @property
    def busy(self) -> bool:
        """Whether a move is under way."""
        return self._move is not None

    def begin_term(self) -> None:
        """The network has been placed, which ends any move."""
        self._move = self._log_replicas_at = None

    def deadline(self) -> float | None:
        """When `tick` must be called next, while the network is ready."""
        return self._log_replicas_at

    def tick(self) -> None:
        """Replaces keepers that have stayed away, and adds new ones."""
        if self._log_replicas_at is not None and self._network.now >= self._log_replicas_at:
            self._log_replicas_at = None
            self.replace_log_replicas(patient=False)

    def improve(self) -> None:
        """Looks for a better placement."""
        if not self.busy:
            self._start(m.Purpose.IMPROVE, "a better placement")

    def empty(self, host: str) -> None:
        """Moves everything away from a host that is leaving."""
        if self._move is None or self._move.purpose is not m.Purpose.MOVE:
            self._start(m.Purpose.MOVE, f"peer {short(host)} is leaving")

    def _start(self, purpose: m.Purpose, reason: str) -> None:
        if self._claims_left:
            self._move = Migration(purpose, reason)
            self._recovery.make_plan(purpose)
        else:
            self._refuse_leaves("the owner allows no more claims")

    @property
    def _claims_left(self) -> bool:
        return claims_left(self._network.history, self._network.charter.limits)

    def planned(self, event: m.Planned) -> bool:
        """There is a plan; returns whether it is of no use, as a host has failed meanwhile."""
        network, move = self._network, self._move
        if move is None or move.purpose is not event.purpose or not network.ready:
            return False
        now, copies = network.assignment, event.copies
        if copies is None or (
            not event.reason
            and ReplicaAssignment(now.shards, copies).placement == now.placement
            and count(copies) == count(now.left)
        ):
            self._move = None
            if event.purpose is m.Purpose.MOVE:
                self._refuse_leaves(event.reason)
        elif not network.may_host(copies):
            self._move = None
            return True
        else:
            move.reason = event.reason or move.reason
            self._prefetch(move, copies)
        return False

    def _prefetch(self, move: Migration, copies: Copies) -> None:
        """Asks the hosts of a new placement to fetch the states of the VNodes that they gain."""
        network = self._network
        move.copies, move.waiting, had = copies, {}, by_host(network.assignment.left)
        for host, placed in by_host(copies).items():
            if vnodes := [vnode for vnode in placed if vnode not in had.get(host, ())]:
                move.waiting[host] = None
                request = pnode_pb2.ReadyRequest(
                    network_id=network.network_id,
                    manifest=network.manifest,
                    graph=network.graph.to_json(),
                    vnodes=vnodes,
                    states={v: network.states[v] for v in vnodes if v in network.states},
                )
                network.out.append(m.CallHost(host, request, READY_TIMEOUT_S))

    def _refuse_leaves(self, reason: str) -> None:
        why = f"the VNodes have nowhere to go: {reason}"
        self._requests.answer_all(m.HostLeaving, FAILED, why)

    def host_ready(self, host: str, failed: m.HostFailed | None) -> None:
        """A host has the states of the VNodes that it is to get, or has failed."""
        network, move = self._network, self._move
        if move is None or not network.ready:
            return
        if host in move.waiting:
            del move.waiting[host]
            if failed is not None:
                self._prefetch_failed(move, host, failed)
                return
            move.cutting = not move.waiting
        if move.cutting:
            current = network.current_hosts
            self._training.last_snapshot(tuple(h for h in by_host(move.copies) if h not in current))
            self.go_on()

    def _prefetch_failed(self, move: Migration, host: str, failed: m.HostFailed) -> None:
        if failed.code != BUSY:
            self._network.hosts.exclude_temporarily(host, self._network.now)
        move.tries, move.waiting, move.copies = move.tries + 1, {}, {}
        if move.purpose is m.Purpose.IMPROVE:
            self._move = None
        elif move.tries < TRIES:
            self._recovery.make_plan(move.purpose)
        else:
            self._move = None
            self._refuse_leaves(failed.reason)

    def go_on(self) -> None:
        """Claims the placement of a move, once all decided steps are committed."""
        move = self._move
        if move is None or not move.cutting or self._training.has_uncommitted_work:
            return
        if self._network.may_host(move.copies):
            self._recovery.move(move.copies, move.reason)
        else:
            self._recovery.start(move.reason)

    def replace_log_replicas(self, *, patient: bool) -> None:
        """Replaces keepers that are gone, while there is still a majority to do so.

        And adds some, if there were too few peers before. Every log entry does that in passing. An
        idle network writes none, so it makes a new claim with an unchanged placement. `patient`:
        only if that does not change for a while.
        """
        network = self._network
        lost = network.lost_log_replica
        if not network.ready or not (lost or network.lacks_log_replicas):
            return
        if patient or not network.log_has_majority:
            at = network.now + (LOG_REPLICA_GONE_S if lost else MORE_LOG_REPLICAS_S)
            self._log_replicas_at = (
                at if self._log_replicas_at is None else min(at, self._log_replicas_at)
            )
        elif network.feeder.feeds:
            self._training.request_snapshot()
        elif self._move is None and self._claims_left:
            reason = "more peers can keep its log"
            if lost:
                reason = f"keeper {short(lost)} of the log is gone"
            self._move = Migration(m.Purpose.MOVE, reason, network.assignment.left, cutting=True)
            self._training.last_snapshot()
            self.go_on()
