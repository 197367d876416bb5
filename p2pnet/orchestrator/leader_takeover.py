"""Leader takeover: decides when this node replaces a network's failed orchestrator. Sans-I/O.

The candidates are the network's log replicas and hosts, which know each other from its last claim.
Those that are alive and allowed by the owner are ranked by the XOR distance of their ids to the
network's. The first acts immediately, and each later one `TURN_S` after its predecessor. The
ranking only avoids races and is not needed for safety: if two claim, the log decides.

An orchestrator's lease lapses when it leaves the membership, or when it stops answering lease
requests for the network, even if its process is alive.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from functools import cached_property

from p2pnet.base.core import Tick, keep_latest
from p2pnet.base.keys import bare, short
from p2pnet.errors import RemoteError
from p2pnet.log.history import History
from p2pnet.orchestrator.controller_events import CallHost, HostFailed, HostReplied
from p2pnet.orchestrator.peer_timeouts import PeerTimeouts
from p2pnet.records.keyspace import network_key, peer_position, position
from p2pnet.records.manifest import grants, network_id_of, open_manifest
from p2pnet.v1 import common_pb2, log_pb2, orchestrator_pb2, records_pb2

LEASE_POLL_S = 2.0
LEASE_TIMEOUT_S = 1.5
ASKERS = 3  # only this many top-ranked candidates poll the orchestrator
SILENT_MAX = 3  # consecutive unanswered lease requests
DENIED_MAX = 2  # consecutive refused lease requests
TURN_S = 1.5  # delay per rank
TAKEOVER_S = 20.0  # how long a takeover may take before it is retried
# A claim may arrive before the news that its author has joined. That is less likely if the author
# has just left: then the claim is probably its last one, which reached this node late.
UNSEEN_GRACE_S = 10.0
DEPARTED_GRACE_S = 3.0
DEPARTED_S = 60.0  # how long a peer counts as having just left
DEPARTED_MAX = 1024
WATCHED_LOGS_MAX = 1024
_GONE = "is gone"
UNRANKED = 16  # the rank of a node that is not a candidate


@dataclass(frozen=True)  # no slots: the cached property lives in __dict__
class KnownNetwork:
    """A network, as of the last claim that this node has seen; `hosts` are those in the claim."""

    network_id: str
    manifest: common_pb2.Signed
    parsed_manifest: records_pb2.Manifest
    term: int
    orchestrator: str
    log_replicas: tuple[str, ...]
    hosts: tuple[str, ...]
    closed: bool = False
    why: str = ""  # the owner's reason for closing it

    @cached_property
    def candidates(self) -> tuple[str, ...]:
        """The log replicas and hosts that the owner allows to orchestrate the network, sorted."""
        peers = sorted({*self.log_replicas, *self.hosts})
        return tuple(peer for peer in peers if grants(self.parsed_manifest, peer))


@dataclass(frozen=True, slots=True)
class Forget:
    """This node no longer hosts a network or replicates its log."""

    network_id: str


@dataclass(frozen=True, slots=True)
class Alive:
    """The ids of all live members, including this node."""

    peers: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Failed:
    """This node's takeover failed: it is not allowed, or the log is unreadable or has moved on."""

    network_id: str


Event = KnownNetwork | Forget | Alive | HostReplied | HostFailed | Failed | Tick


@dataclass(frozen=True, slots=True)
class TakeOver:
    """Claim the network; `term` is that of the lapsed claim."""

    network_id: str
    term: int
    reason: str


Effect = CallHost | TakeOver  # `CallHost` polls an orchestrator's lease


@dataclass(slots=True)
class _Watched:
    known: KnownNetwork
    since: float
    met: bool = False  # its orchestrator has been seen alive
    lapsed_at: float | None = None  # when its lease ended
    reason: str = ""
    silent: int = 0
    denied: int = 0
    ask_at: float = 0.0
    asking: bool = False
    trying_until: float = 0.0


class LeaderTakeover:
    """Watches all networks that this node could take over; `me` is its peer id."""

    def __init__(self, me: str) -> None:
        self._me = me
        self._alive: dict[str, None] = {me: None}
        self._left_at: dict[str, float] = {}  # by peer id
        self._networks: dict[str, _Watched] = {}
        self._timeouts = PeerTimeouts(LEASE_TIMEOUT_S)
        self._wakes_at = math.inf  # the next deadline, or earlier

    def handle(self, event: Event, now: float) -> list[Effect]:
        match event:
            case Alive(peers):
                self._members_known(peers, now)
                return self._update_all(now)
            case Tick():
                return self._update_all(now)
            case Forget(network_id):
                self._networks.pop(network_id, None)
                return []
            case KnownNetwork():
                self._network_known(event, now)
                network_id = event.network_id
            case HostReplied() | HostFailed():
                network_id = self._answered(event, now)
            case Failed(network_id):
                watched = self._networks.get(network_id)
                if watched is not None:
                    watched.trying_until = now + TURN_S * (1 + self._rank(watched))
        watched = self._networks.get(network_id)
        return [] if watched is None else self._update(watched, now)

    def deadline(self) -> float | None:
        return None if self._wakes_at == math.inf else self._wakes_at

    def _deadline_of(self, watched: _Watched) -> float:
        if watched.known.closed:
            return math.inf
        if watched.lapsed_at is not None:
            return max(self._turn(watched), watched.trying_until)
        if not watched.asking and self._asks(watched):
            return watched.ask_at
        if watched.known.orchestrator not in self._alive:
            return self._grace_ends(watched)
        return math.inf

    def _grace_ends(self, watched: _Watched) -> float:
        """Until when to wait for an orchestrator that has not been seen alive since its claim."""
        left_at = self._left_at.get(watched.known.orchestrator, -math.inf)
        has_just_left = watched.since < left_at + DEPARTED_S
        return watched.since + (DEPARTED_GRACE_S if has_just_left else UNSEEN_GRACE_S)

    def check(self) -> None:
        assert len(self._networks) <= WATCHED_LOGS_MAX
        assert self._me in self._alive
        assert all(self._wakes_at <= at for at in map(self._deadline_of, self._networks.values()))

    def known(self, network_id: str) -> KnownNetwork | None:
        """The latest information about a network; None if it is not watched."""
        watched = self._networks.get(network_id)
        return None if watched is None else watched.known

    # Events

    def _members_known(self, peers: Sequence[str], now: float) -> None:
        before, self._alive = self._alive, dict.fromkeys((*peers, self._me))
        for peer in sorted(before.keys() - self._alive.keys()):
            keep_latest(self._left_at, peer, now, DEPARTED_MAX)

    def _network_known(self, known: KnownNetwork, now: float) -> None:
        watched = self._networks.get(known.network_id)
        if watched is None and len(self._networks) >= WATCHED_LOGS_MAX:
            return
        if watched is None or (known.term > watched.known.term and not watched.known.closed):
            if watched is not None and watched.silent:
                self._timeouts.back_off(watched.known.orchestrator, now)
            # The orchestrator may still be allocating, so poll it later.
            self._networks[known.network_id] = _Watched(known, now, ask_at=now + LEASE_POLL_S)
        elif known.closed or (
            known.term == watched.known.term and known.log_replicas and not watched.known.closed
        ):
            watched.known = known

    def _answered(self, event: HostReplied | HostFailed, now: float) -> str:
        """Handles the outcome of a lease request; returns the network's id."""
        network_id: str = event.call.request.network_id
        watched = self._networks.get(network_id)
        if watched is None or watched.known.orchestrator != event.call.host:
            return network_id
        watched.asking = False
        watched.ask_at = now + LEASE_POLL_S
        if isinstance(event, HostReplied):
            watched.silent = watched.denied = 0
            watched.lapsed_at = None
        elif event.code:
            watched.silent, watched.denied = 0, watched.denied + 1
            if watched.denied >= DENIED_MAX:
                self._lapse(watched, "no longer orchestrates it", now)
        else:
            watched.silent += 1
            if watched.silent >= SILENT_MAX:
                self._lapse(watched, "does not answer lease requests", now)
        return network_id

    def _lapse(self, watched: _Watched, why: str, now: float) -> None:
        if watched.lapsed_at is None:
            watched.lapsed_at = now
            watched.reason = f"orchestrator {short(watched.known.orchestrator)} {why}"

    # Actions

    def _update_all(self, now: float) -> list[Effect]:
        self._wakes_at = math.inf
        return [
            effect for watched in self._networks.values() for effect in self._update(watched, now)
        ]

    def _update(self, watched: _Watched, now: float) -> list[Effect]:
        effects: list[Effect] = []
        if watched.known.closed:
            return effects
        orchestrator = watched.known.orchestrator
        if orchestrator in self._alive:
            watched.met = True
            if watched.reason.endswith(_GONE):  # it is back, and may resume
                watched.lapsed_at, watched.reason = None, ""
                watched.ask_at = min(watched.ask_at, now)
        elif watched.met or now >= self._grace_ends(watched):
            self._lapse(watched, _GONE, now)
        if watched.lapsed_at is not None:
            if now >= max(self._turn(watched), watched.trying_until):
                watched.trying_until, known = now + TAKEOVER_S, watched.known
                effects.append(TakeOver(known.network_id, known.term, watched.reason))
        elif not watched.asking and now >= watched.ask_at and self._asks(watched):
            watched.asking = True
            request = orchestrator_pb2.LeaseRequest(network_id=watched.known.network_id)
            effects.append(CallHost(orchestrator, request, self._timeouts.of(orchestrator, now)))
        self._wakes_at = min(self._wakes_at, self._deadline_of(watched))
        return effects

    def _asks(self, watched: _Watched) -> bool:
        # Also poll this node itself: after a restart it no longer orchestrates its networks.
        orchestrator = watched.known.orchestrator
        if orchestrator == self._me:
            return True
        return orchestrator in self._alive and self._rank(watched) < ASKERS

    def _turn(self, watched: _Watched) -> float:
        assert watched.lapsed_at is not None
        return watched.lapsed_at + TURN_S * self._rank(watched)

    def _rank(self, watched: _Watched) -> int:
        """This node's rank among the live candidates."""
        target = position(network_key(watched.known.network_id))
        mine = peer_position(self._me) ^ target
        known = watched.known
        if self._me not in known.candidates:
            return UNRANKED
        rivals = (peer for peer in known.candidates if peer != known.orchestrator)
        return sum(peer in self._alive and peer_position(peer) ^ target < mine for peer in rivals)


# Describing networks from logs and claims


def closed_by_owner(name: str, why: str) -> str:
    """The message that a network is closed."""
    return f"its owner has closed {name}" + (f": {why}" if why else "")


class LocalNetworks:
    """Lists the networks with a log or VNodes on this node. It is called every second.

    Args:
        histories: returns the logs that are replicated here; read-only.
        claims: the host's `LocalHost.claims`.
    """

    def __init__(
        self,
        histories: Callable[[], Iterable[History]],
        claims: Callable[[], Iterable[tuple[common_pb2.Signed, bool]]],
    ) -> None:
        self._histories, self._claims = histories, claims
        self._hosted: dict[tuple[bytes, bool], KnownNetwork | None] = {}  # by the claim's signature

    def __call__(self) -> list[KnownNetwork]:
        """The networks; one is listed twice if the host's view of it is newer than the log's."""
        seen = list(filter(None, map(of_history, self._histories())))
        kept = {known.network_id: (known.term, known.closed) for known in seen}
        before, self._hosted = self._hosted, {}
        for signed, closed in self._claims():
            key = signed.signature, closed
            self._hosted[key] = known = before.get(key) or _of_claim(signed.payload, closed)
            if known is not None and (known.term, closed) > kept.get(known.network_id, (-1, False)):
                seen.append(known)
        return seen


def of_history(history: History) -> KnownNetwork | None:
    """Describes a network from its log; None if that has no claim."""
    if history.manifest is None or history.parsed_manifest is None:
        return None
    return KnownNetwork(
        history.network_id,
        history.manifest,
        history.parsed_manifest,
        history.term,
        history.orchestrator,
        history.log_replicas,
        tuple(sorted({*history.placement.values()})),
        history.closing is not None,
        "" if history.closing is None else history.closing.reason,
    )


def _of_claim(payload: bytes, closed: bool) -> KnownNetwork | None:
    """Describes a network from a validated claim; None if its manifest is invalid."""
    entry = log_pb2.LogEntry.FromString(payload)
    claim = entry.claim
    manifest = bare(claim.manifest)  # a copy, which does not keep the whole entry in memory
    known = of_manifest(manifest, claim.term, claim.orchestrator, entry.log_replicas)
    return known and replace(known, hosts=tuple(claim.hosts), closed=closed)


def of_manifest(
    manifest: common_pb2.Signed, term: int, orchestrator: str, log_replicas: Sequence[str]
) -> KnownNetwork | None:
    """Describes a network from another peer's data; None if the manifest is invalid."""
    try:
        parsed = open_manifest(manifest)
    except RemoteError:
        return None
    network_id = network_id_of(manifest)
    return KnownNetwork(network_id, manifest, parsed, term, orchestrator, tuple(log_replicas), ())
