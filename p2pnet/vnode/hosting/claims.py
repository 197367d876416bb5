"""A host's view of each network's log, and the fencing of stale terms. Sans-I/O.

A host stores no log entries, only the position up to which it has validated the log, and the newest
claim. Later entries are validated from that position (architecture.md, D6).

At most one read per network is in progress. Calls that arrive meanwhile wait for it, and for one
more read if their claim may have been decided after it began. If a long log takes longer than the
caller's timeout, the caller is told to retry and the read continues.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, fields

from p2pnet.base.keys import sha256, short
from p2pnet.base.versioned_files import MessageFormat
from p2pnet.errors import LocalError, MalformedError, RefusedError, reraised
from p2pnet.hops import refusals
from p2pnet.log.entries import parse_entry, placement_of
from p2pnet.log.history import History
from p2pnet.records.manifest import check_network_id, open_manifest
from p2pnet.v1 import common_pb2, log_pb2, pnode_pb2, stored_pb2
from p2pnet.vnode.hosting import tenancy_events as m
from p2pnet.vnode.hosting.admission import Offer

NEWEST_BYTES_MAX = 256 << 10
RECORD_BYTES_MAX = NEWEST_BYTES_MAX + (16 << 10)
_FORMAT = MessageFormat(
    stored_pb2.StoredLogPosition, b"host", version=1, bytes_max=RECORD_BYTES_MAX
)


@dataclass(frozen=True, slots=True)
class LogPosition:
    """A summary of a log that is validated up to `slot`; 0 means that nothing is known.

    `previous` is the SHA-256 of the payload in `slot`, and `log_replicas` decide the next slot.
    `term`, `claimant` (a peer id) and `claim` (its payload's SHA-256) describe the newest claim.
    """

    network_id: str
    slot: int = 0
    previous: bytes = b""
    log_replicas: tuple[str, ...] = ()
    term: int = 0
    claimant: str = ""
    claim: bytes = b""
    committed_step: int = 0
    before_step: int = 0  # the step of the previous commit
    closed: bool = False

    def seal(self, newest: common_pb2.Signed | None = None) -> bytes:
        """Encodes the position for disk, with the newest claim's entry unless it is too large."""
        if newest is not None and newest.ByteSize() > NEWEST_BYTES_MAX:
            newest = None
        return _FORMAT.seal(stored_pb2.StoredLogPosition(**asdict(self), newest=newest))


def unseal_position(
    network_id: str, data: bytes
) -> tuple[LogPosition, tuple[common_pb2.Signed, log_pb2.Claim] | None]:
    """Reverses `LogPosition.seal`; also returns the newest claim's entry and the claim.

    Raises:
        LocalError: the data is damaged; the message says how.
    """
    kept = _FORMAT.unseal(data)
    with reraised(MalformedError, as_=LocalError):
        check_network_id(network_id)
        claim = parse_entry(kept.newest).claim if kept.HasField("newest") else None
    if kept.network_id != network_id:
        raise LocalError("its content belongs to another network than its file name")
    found = {f.name: getattr(kept, f.name) for f in fields(LogPosition)}
    position = LogPosition(**{**found, "log_replicas": tuple(kept.log_replicas)})
    if claim is None:
        return position, None
    if sha256(kept.newest.payload) != position.claim:
        raise LocalError("its claim does not match its digest")
    return position, (kept.newest, claim)


class _Tail(History):
    """A history that starts after a known position, without the entries up to there."""

    def __init__(self, position: LogPosition, manifest: common_pb2.Signed) -> None:
        super().__init__(position.network_id)
        self._last = position.slot
        self.previous = position.previous
        self.log_replicas = position.log_replicas
        self.is_complete = not position.slot
        if position.term:
            self.term = position.term
            self.orchestrator = position.claimant
            self.manifest = manifest
        for step in (position.before_step, position.committed_step):
            if step:
                self.commits = self.commits.committed(log_pb2.Commit(step=step))
        if position.closed:
            self.closing = log_pb2.Cancellation(network_id=position.network_id)


def follow(
    position: LogPosition, manifest: common_pb2.Signed, entries: Sequence[common_pb2.Signed]
) -> tuple[LogPosition, common_pb2.Signed | None]:
    """Applies the log's next decided entries; returns the new position and the newest claim.

    Entries up to `position.slot` are ignored.

    Raises:
        MalformedError, ForgedError: these are not the log's next entries.
    """
    tail = _Tail(position, manifest)
    for signed in entries:
        if parse_entry(signed).slot > position.slot:
            tail.add(signed)
    newest = tail.entry(tail.claims[-1][0]) if tail.claims else None
    claim = position.claim if newest is None else sha256(newest.payload)
    if claim == position.claim:
        newest = None  # a checkpoint only repeated it
    after = LogPosition(
        network_id=position.network_id,
        slot=tail.next_slot - 1,
        previous=tail.previous,
        log_replicas=tail.log_replicas,
        term=tail.term,
        claimant=tail.orchestrator,
        claim=claim,
        committed_step=tail.commit.step if tail.commit else 0,
        before_step=tail.before.step if tail.before else 0,
        closed=tail.closing is not None,
    )
    return after, newest


WAITING_CALLS_MAX = 16  # calls per network


@dataclass(frozen=True, slots=True)
class Call:
    """A call that may have to wait until a log is read."""

    event: m.Asked
    until: float
    offer: Offer | None = None  # for a validated Allocate or Ready

    @property
    def claim(self) -> common_pb2.Signed | None:
        """The claim that came with the call."""
        request = self.event.request
        if isinstance(request, pnode_pb2.AllocateRequest | m.ClaimPresented):
            return request.claim
        return None


class LogFollower:
    """Follows one network's log, and holds the calls that wait for it.

    Attributes:
        position: how far the log has been validated.
        manifest: the network's manifest; None after a restart, until a caller sends it.
        claim: the newest claim; None after a restart if it was too large to store.
        placement: maps VNodes to hosts, according to that claim.
        is_read: a read is in progress.
        is_behind: the last read stopped before the log's end, so there may be newer claims.
    """

    def __init__(self, position: LogPosition) -> None:
        self.position = position
        self.manifest: common_pb2.Signed | None = None
        self.claim: common_pb2.Signed | None = None
        self.placement: Mapping[str, str] = {}
        self.is_read = False
        self.is_behind = False
        self._waiting: list[Call] = []
        self._queued: list[Call] = []  # arrived after the read began

    def check(self) -> None:
        """Raises AssertionError if an invariant does not hold."""
        assert self.is_read or not (self._waiting or self._queued)
        assert len(self._waiting) + len(self._queued) <= WAITING_CALLS_MAX
        assert self.manifest is not None or not self.is_read

    # Reading

    @property
    def is_full(self) -> bool:
        """Whether the limit of waiting calls is reached."""
        return len(self._waiting) + len(self._queued) >= WAITING_CALLS_MAX

    def start_read(self, call: Call | None = None) -> m.ReadLog:
        """Starts a read, for `call` if given; requires a manifest and no other read."""
        assert self.manifest is not None
        assert not self.is_read
        self.is_read = True
        if call is not None:
            self._waiting.append(call)
        position = self.position
        first = tuple(open_manifest(self.manifest).log_replicas)
        return m.ReadLog(
            position.network_id,
            self.manifest,
            position.slot + 1,
            position.log_replicas if position.slot else first,
            None if call is None else call.claim,
        )

    def queue(self, call: Call) -> None:
        """Queues a call, to be retried after the current read."""
        self._queued.append(call)

    def entries_read(self, entries: Sequence[common_pb2.Signed]) -> bool:
        """Applies new entries; returns whether they supersede the previous claim.

        Raises:
            MalformedError, ForgedError: these are not the log's next entries.
        """
        assert self.manifest is not None
        self.position, newest = follow(self.position, self.manifest, entries)
        if newest is not None:
            self.claim, self.placement = newest, placement_of(parse_entry(newest).claim)
        return newest is not None or self.position.closed

    def end_read(self) -> tuple[list[Call], list[Call]]:
        """Ends a read; returns the calls that waited for it, and those that came later."""
        waiting, queued = self._waiting, self._queued
        self._waiting, self._queued, self.is_read = [], [], False
        return waiting, queued

    def overdue(self, now: float) -> list[Call]:
        """Removes and returns the calls that have timed out."""
        late = [call for call in (*self._waiting, *self._queued) if now >= call.until]
        self._waiting = [call for call in self._waiting if now < call.until]
        self._queued = [call for call in self._queued if now < call.until]
        return late

    def deadline(self) -> float | None:
        """When the next waiting call times out."""
        return min((call.until for call in (*self._waiting, *self._queued)), default=None)

    # Refusals

    def closed(self) -> RefusedError:
        """The refusal for a cancelled network."""
        return RefusedError(
            "the network's owner has closed it", code=refusals.CLOSED, epoch=self.position.term
        )

    def stale(self, host: str = "") -> RefusedError:
        """The refusal of a stale term; `host` is the VNode's current host, if known."""
        return RefusedError(
            f"the network is in term {self.position.term}, under {short(self.position.claimant)}",
            code=refusals.STALE_TERM,
            epoch=self.position.term,
            host=host,
        )

    def unknown(self, term: int) -> RefusedError:
        """The refusal of a claim that is not in the log."""
        newest = self.position.term
        has = f"its newest is claim {newest}" if newest else "it has no claims"
        return RefusedError(
            f"as far as this peer knows, the network's log has no claim {term}: {has}",
            code=refusals.UNKNOWN_TERM,
            epoch=newest,
        )


# Checks of calls and claims

NETWORKS_MAX = 256  # hosted
VNODES_MAX = 10_000


@dataclass(slots=True)
class NetworkRecord:
    """A host's record of a network: its log position, and its VNodes here."""

    log: LogFollower
    kept: LogPosition | None = None  # the position on disk
    spent: int = 0  # the newest term whose VNodes this host has dropped
    was_here: bool = False  # hosted before a restart, and no newer claim is known
    tenant: Offer | None = None  # the current allocation
    lease_until: float = 0.0
    look_at: float = 0.0  # when to check the log for a newer claim

    @property
    def position(self) -> LogPosition:
        """The validated part of the log."""
        return self.log.position


def check_call(net: NetworkRecord | None, term: int, vnode: str, now: float, *, me: str) -> None:
    """See `Tenancy.check_call`; `me` is this host's peer id."""
    if net is None or not net.position.term:
        raise RefusedError(f"this peer does not host {vnode[:80]}", code=refusals.NOT_HOSTED)
    host = net.log.placement.get(vnode, "")
    if net.position.closed:
        raise net.log.closed()
    if term < net.position.term:
        raise net.log.stale(host)
    tenant = net.tenant
    if tenant is None or vnode not in tenant.vnodes:
        raise RefusedError(
            f"this peer does not host {vnode[:80]}",
            code=refusals.NOT_HOSTED,
            epoch=net.position.term,
            host="" if host == me else host,
        )
    if term > net.position.term:
        raise net.log.unknown(term)
    if now > net.lease_until:
        name = tenant.parsed_manifest.name
        why = f"this peer's lease for {name} has expired: its orchestrator did not renew it"
        raise RefusedError(why, code=refusals.LEASE_EXPIRED)


def check_caller(net: NetworkRecord | None, caller: str, term: int | None) -> None:
    if net is None or not net.position.term:
        raise RefusedError(
            "this peer hosts no VNodes of that network", code=refusals.UNKNOWN_NETWORK
        )
    if net.position.closed:
        raise net.log.closed()
    if term is not None and term > net.position.term:
        raise net.log.unknown(term)
    if caller != net.position.claimant or term not in (None, net.position.term):
        raise net.log.stale()
    if net.tenant is None:
        raise RefusedError(
            "this peer no longer hosts VNodes of that network",
            code=refusals.NOT_HOSTED,
            epoch=net.position.term,
        )


def check_newest(net: NetworkRecord, offer: Offer) -> None:
    """Refuses an offer whose claim the known part of the log rules out."""
    position = net.position
    if position.closed:
        raise net.log.closed()
    if offer.term < position.term or (
        offer.term == position.term and offer.claim != position.claim
    ):
        raise net.log.stale()
    has_dropped = (net.tenant or offer).vnodes != offer.vnodes
    if offer.term == position.term and (offer.term == net.spent or has_dropped):
        raise RefusedError(
            f"this peer has dropped its VNodes of term {offer.term}: claim the network again",
            code=refusals.FAILED,
            epoch=position.term,
        )
    if offer.term > position.term and offer.slot <= position.slot:
        raise net.log.unknown(offer.term)  # the log has another entry in that slot


def check_capacity(free_bytes: int, others: Iterable[NetworkRecord], offer: Offer) -> None:
    """Refuses an offer that does not fit in addition to the other networks."""
    tenants = [net.tenant for net in others if net.tenant is not None]
    hosted = sum(len(other.vnodes) for other in tenants)
    if (
        offer.size_bytes > free_bytes
        or hosted + len(offer.vnodes) > VNODES_MAX
        or len(tenants) >= NETWORKS_MAX
    ):
        raise RefusedError(
            f"this peer has no capacity: {offer.size_bytes} bytes are needed, "
            f"{free_bytes} are free, and it hosts {hosted} VNodes",
            code=refusals.NO_MEMORY,
        )


def leaving() -> RefusedError:
    """The refusal of a host that is draining."""
    return RefusedError(
        "this peer has paused or is leaving, and takes no work", code=refusals.DRAINING
    )


def busy(call: Call, why: str) -> m.Reply:
    """The reply that tells a caller to retry, because answering would take too long."""
    detail = f"{why}: retry in a moment"
    return m.Reply(call.event.ask, RefusedError(detail, code=refusals.BUSY))
