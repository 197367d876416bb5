"""Planned migrations: a host leaves, a log replica is gone, or a better placement exists.

After planning, the new hosts prefetch states and the network commits a last snapshot in the current
term. Only then is the new placement claimed. So the new hosts have the states before the old ones
drop them, and no decided step is lost. Part of `Controller`. Sans-I/O.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from p2pnet.base.keys import short
from p2pnet.graph.data_parallel import ReplicaAssignment, Replicas
from p2pnet.hops.refusals import BUSY, FAILED
from p2pnet.log.history import claims_left
from p2pnet.log.timings import PREFETCH_TIMEOUT_S
from p2pnet.orchestrator import controller_events as m
from p2pnet.orchestrator.controller_state import ControllerState, by_host
from p2pnet.orchestrator.placement.replicas import replica_count
from p2pnet.orchestrator.recovery import Recovery
from p2pnet.orchestrator.requests import PendingRequests
from p2pnet.orchestrator.training.strategy import TrainingStrategy
from p2pnet.v1 import pnode_pb2

MOVE_TRIES = 3
LOG_REPLICA_GONE_S = 30.0
# How long new peers must stay before an idle network adds them as log replicas.
MORE_LOG_REPLICAS_S = 300.0


@dataclass(slots=True)
class Migration:
    """One migration; it is `snapshotting` once no prefetching hosts are `waiting`."""

    purpose: m.Purpose
    reason: str
    replicas: Replicas = field(default_factory=dict)
    waiting: dict[str, None] = field(default_factory=dict)
    snapshotting: bool = False
    tries: int = 0


@dataclass(eq=False)
class Migrations:
    """Runs the migrations of a ready network, one at a time."""

    network: ControllerState
    training: TrainingStrategy
    requests: PendingRequests
    recovery: Recovery

    def __post_init__(self) -> None:
        self._move: Migration | None = None
        self._log_replicas_at: float | None = None  # when to change the log replicas

    @property
    def busy(self) -> bool:
        """Whether a migration is in progress."""
        return self._move is not None

    def begin_term(self) -> None:
        """Ends any migration, because the network has a new placement."""
        self._move = self._log_replicas_at = None

    def deadline(self) -> float | None:
        """When `tick` must be called next, while the network is ready."""
        return self._log_replicas_at

    def tick(self) -> None:
        """Replaces log replicas that have stayed away, and adds new ones."""
        if self._log_replicas_at is not None and self.network.now >= self._log_replicas_at:
            self._log_replicas_at = None
            self.replace_log_replicas(patient=False)

    def improve(self) -> None:
        """Looks for a better placement."""
        if not self.busy:
            self._start(m.Purpose.IMPROVE, "a better placement")

    def empty(self, host: str) -> None:
        """Starts moving all VNodes off a leaving host."""
        if self._move is None or self._move.purpose is not m.Purpose.MOVE:
            self._start(m.Purpose.MOVE, f"peer {short(host)} is leaving")

    def _start(self, purpose: m.Purpose, reason: str) -> None:
        if self._claims_left:
            self._move = Migration(purpose, reason)
            self.recovery.make_plan(purpose)
        else:
            self._refuse_leaves("the owner allows no more claims")

    @property
    def _claims_left(self) -> bool:
        return claims_left(self.network.history, self.network.parsed_manifest.limits)

    def planned(self, event: m.Planned) -> bool:
        """Handles a finished plan; returns whether it is obsolete because a host has failed."""
        network, move = self.network, self._move
        if move is None or move.purpose is not event.purpose or not network.ready:
            return False
        now, replicas = network.assignment, event.replicas
        if replicas is None or (
            not event.reason
            and ReplicaAssignment(now.shards, replicas).placement == now.placement
            and replica_count(replicas) == replica_count(now.left)
        ):
            self._move = None
            if event.purpose is m.Purpose.MOVE:
                self._refuse_leaves(event.reason)
        elif not network.may_host(replicas):
            self._move = None
            return True
        else:
            move.reason = event.reason or move.reason
            self._prefetch(move, replicas)
        return False

    def _prefetch(self, move: Migration, replicas: Replicas) -> None:
        """Asks the hosts of a new placement to fetch the states of the VNodes that they gain."""
        network = self.network
        move.replicas, move.waiting, had = replicas, {}, by_host(network.assignment.left)
        for host, placed in by_host(replicas).items():
            if vnodes := [vnode for vnode in placed if vnode not in had.get(host, ())]:
                move.waiting[host] = None
                request = pnode_pb2.ReadyRequest(
                    network_id=network.network_id,
                    manifest=network.manifest,
                    graph=network.graph.to_json(),
                    vnodes=vnodes,
                    states={v: network.states[v] for v in vnodes if v in network.states},
                )
                network.out.append(m.CallHost(host, request, PREFETCH_TIMEOUT_S))

    def _refuse_leaves(self, reason: str) -> None:
        why = f"no other peer can take the VNodes: {reason}"
        self.requests.answer_all(m.HostLeaving, FAILED, why)

    def host_ready(self, host: str, failed: m.HostFailed | None) -> None:
        """Handles a host that has finished prefetching, or has failed to."""
        network, move = self.network, self._move
        if move is None or not network.ready:
            return
        if host in move.waiting:
            del move.waiting[host]
            if failed is not None:
                self._prefetch_failed(move, host, failed)
                return
            move.snapshotting = not move.waiting
        if move.snapshotting:
            current = network.current_hosts
            self.training.last_snapshot(
                tuple(h for h in by_host(move.replicas) if h not in current)
            )
            self.proceed()

    def _prefetch_failed(self, move: Migration, host: str, failed: m.HostFailed) -> None:
        if failed.code != BUSY:
            self.network.hosts.exclude_temporarily(host, self.network.now)
        move.tries, move.waiting, move.replicas = move.tries + 1, {}, {}
        if move.purpose is m.Purpose.IMPROVE:
            self._move = None
        elif move.tries < MOVE_TRIES:
            self.recovery.make_plan(move.purpose)
        else:
            self._move = None
            self._refuse_leaves(failed.reason)

    def proceed(self) -> None:
        """Claims the new placement once all decided steps are committed."""
        move = self._move
        if move is None or not move.snapshotting or self.training.has_uncommitted_work:
            return
        if self.network.may_host(move.replicas):
            self.recovery.move(move.replicas, move.reason)
        else:
            self.recovery.start(move.reason)

    def replace_log_replicas(self, *, patient: bool) -> None:
        """Replaces lost log replicas while a quorum remains, and adds some if there are too few.

        Every log entry reconfigures the replicas as a side effect. An idle network writes no
        entries, so it makes a new claim with the same placement. `patient`: acts only if the need
        persists for a while.
        """
        network = self.network
        lost = network.lost_log_replica
        if not network.ready or not (lost or network.lacks_log_replicas):
            return
        if patient or not network.log_has_majority:
            at = network.now + (LOG_REPLICA_GONE_S if lost else MORE_LOG_REPLICAS_S)
            self._log_replicas_at = min(at, self._log_replicas_at or at)
        elif network.feeder.is_feeding:
            self.training.request_snapshot()
        elif self._move is None and self._claims_left:
            why = (
                f"log replica {short(lost)} is gone" if lost else "more peers can replicate its log"
            )
            self._move = Migration(m.Purpose.MOVE, why, network.assignment.left, snapshotting=True)
            self.training.last_snapshot()
            self.proceed()
