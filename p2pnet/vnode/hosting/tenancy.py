"""Decides which networks a node hosts, and under which claim. Sans-I/O (architecture.md, D6).

Only the newest claim in a network's log is valid; its term is a fencing token. A host writes its
log position to disk (`Persist`) before it sends a reply that depends on it (`Reply`), so it still
refuses older claims after a restart. VNodes are not restored: the orchestrator notices, and places
them under a new claim.

`LogFollower` (`claims.py`) tracks each log, and the calls that wait for it.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from dataclasses import replace
from typing import Self

from p2pnet.base.core import Tick
from p2pnet.errors import LocalError, RefusedError, RemoteError
from p2pnet.hops.refusals import BAD_REQUEST, NOT_GRANTED, NOT_IN_SERVICE, refused_as
from p2pnet.log.entries import parse_entry, placement_of
from p2pnet.log.timings import ALLOCATE_WAIT_S, PREFETCH_WAIT_S, QUIET_BEATS, QUIET_S
from p2pnet.v1 import common_pb2
from p2pnet.v1.pnode_pb2 import AllocateRequest, DropRequest, HeartbeatRequest, ReadyRequest
from p2pnet.vnode.hosting import tenancy_events as m
from p2pnet.vnode.hosting.admission import (
    LEASE_S_MAX,
    Limits,
    Offer,
    claim_in,
    validate_allocation,
    validate_manifest,
)
from p2pnet.vnode.hosting.claims import (
    NETWORKS_MAX,
    Call,
    LogFollower,
    LogPosition,
    NetworkRecord,
    busy,
    check_call,
    check_caller,
    check_capacity,
    check_newest,
    leaving,
    unseal_position,
)
from p2pnet.vnode.hosting.reservations import Reservations, Use

logger = logging.getLogger(__name__)

POSITIONS_MAX = 1024  # current and former networks whose log positions are kept on disk
UNHOSTED_MAX = 32  # other networks whose logs were read recently
READS_MAX = 32  # concurrent reads of logs
READ_AGAIN_S = 10.0
ORPHANED_S = 600.0  # how long VNodes outlive their lease, in case the orchestrator returns


class Tenancy:
    """The networks that this node hosts or has hosted, by network id.

    Attributes:
        memory: the node's reservation table, in which the hosted VNodes are reserved.
        draining: this host accepts no new VNodes.
    """

    def __init__(self, limits: Limits) -> None:
        self.memory = Reservations(limits.memory_bytes)
        self._limits = limits
        self._networks: dict[str, NetworkRecord] = {}  # least recently changed first
        self.draining = False
        self._wakes_at: float | None = None  # the next deadline, or earlier
        self._is_postponed = False  # since then, deadlines have only been postponed

    # The `Core` interface

    def handle(self, event: m.Event, now: float) -> list[m.Effect]:
        """Handles an event; returns effects that must be performed in order."""
        is_heartbeat = isinstance(event, m.Asked) and isinstance(event.request, HeartbeatRequest)
        self._is_postponed = self._is_postponed and is_heartbeat
        match event:
            case m.Asked():
                return self._asked(event, now)
            case m.LogRead():
                return self._read(event, now)
            case m.LogReadFailed():
                return self._read_ended(event.network_id, event.reason, now)
            case m.NotPersisted():
                return self._not_persisted(event.network_id)
            case m.Draining(is_so):
                self.draining = is_so
                return []
            case m.DropAll():
                return [effect for net in self._networks.values() for effect in self._end(net)]
            case Tick():
                return self._tick(now)

    def deadline(self) -> float | None:
        """The next timeout: of a waiting call, a lease, or orphaned VNodes.

        When heartbeats stop, the log is checked, so a host that was suspended learns that it was
        replaced. Heartbeats arrive every second for each network and only postpone deadlines, so
        they do not trigger a recomputation.
        """
        if not self._is_postponed:
            self._wakes_at, self._is_postponed = self._next_deadline(), True
        return self._wakes_at

    def _next_deadline(self) -> float | None:
        times = [
            net.lease_until + ORPHANED_S if net.log.is_read else net.look_at
            for net in self._networks.values()
            if net.tenant is not None
        ]
        waits = (net.log.deadline() for net in self._networks.values() if net.log.is_read)
        return min((*times, *(at for at in waits if at is not None)), default=None)

    def check(self) -> None:
        tenants = self.tenants()
        assert len(tenants) <= NETWORKS_MAX
        self.memory.check()
        for network_id, net in self._networks.items():
            reserved_bytes = self.memory.size_bytes(Use.HOSTED, network_id)
            assert reserved_bytes == (net.tenant.size_bytes if net.tenant else 0)
            assert net.position.network_id == network_id
            net.log.check()
            assert net.spent <= net.position.term
            if net.tenant is not None:
                assert net.kept is not None
                assert net.kept.term >= net.tenant.term
                assert net.tenant.vnodes
                assert not net.position.closed
                assert net.tenant.term == net.position.term > net.spent
                assert net.tenant.claimant == net.position.claimant

    @classmethod
    def load(cls, limits: Limits, records: Mapping[str, bytes]) -> Self:
        """Loads the records after a restart. Damaged ones are ignored, since logs can be reread."""
        self = cls(limits)
        for network_id in sorted(records)[:POSITIONS_MAX]:
            try:
                position, newest = unseal_position(network_id, records[network_id])
            except LocalError as error:
                logger.warning("ignoring the log position of network %s: %s", network_id, error)
                continue
            log = LogFollower(position)
            net = NetworkRecord(log, kept=position, spent=position.term)
            if newest is not None:
                log.claim, log.placement = newest[0], placement_of(newest[1])
                net.was_here = limits.me in log.placement.values()
            self._networks[network_id] = net
        return self

    # Queries

    def tenants(self) -> list[Offer]:
        """All hosted networks, ordered by network id."""
        nets = (self._networks[network_id] for network_id in sorted(self._networks))
        return [net.tenant for net in nets if net.tenant is not None]

    def tenant(self, network_id: str) -> Offer | None:
        """A network's current allocation here, or None."""
        net = self._networks.get(network_id)
        return None if net is None else net.tenant

    def claims(self) -> list[tuple[common_pb2.Signed, bool]]:
        """The newest known claim of each network, and whether the network is closed.

        Includes hosted networks, and those that were hosted at a restart or when they closed.
        """
        nets = (self._networks[network_id] for network_id in sorted(self._networks))
        return [
            (net.log.claim, net.position.closed)
            for net in nets
            if net.log.claim is not None
            and (net.tenant or net.was_here or (net.position.closed and net.kept))
        ]

    def position(self, network_id: str) -> LogPosition | None:
        """The known position in a network's log, or None."""
        net = self._networks.get(network_id)
        return None if net is None else net.position

    def check_call(self, network_id: str, term: int, vnode: str, now: float) -> None:
        """Refuses a call for a VNode if its term is wrong or the VNode is not hosted here."""
        check_call(self._networks.get(network_id), term, vnode, now, me=self._limits.me)

    def check_caller(self, network_id: str, caller: str, term: int | None = None) -> None:
        """Refuses a call that only the network's orchestrator may make, unless `caller` is it."""
        check_caller(self._networks.get(network_id), caller, term)

    # Handling calls; a refusal raises RefusedError

    def _asked(self, event: m.Asked, now: float) -> list[m.Effect]:
        waits_s, offer = ALLOCATE_WAIT_S, None
        by = event.caller, self._limits, event.wall_ms
        try:
            match event.request:
                case HeartbeatRequest():
                    return self._renew(event, event.request, now)
                case AllocateRequest():
                    offer = validate_allocation(event.request, *by)
                case ReadyRequest():
                    offer, waits_s = validate_manifest(event.request, *by), PREFETCH_WAIT_S
        except RefusedError as no:
            return [m.Reply(event.ask, no)]
        except RemoteError as error:
            return [m.Reply(event.ask, RefusedError(str(error), code=BAD_REQUEST))]
        return self._try(Call(event, now + waits_s, offer), now, final=False)

    def _try(self, call: Call, now: float, *, final: bool) -> list[m.Effect]:
        """Answers a call if possible; otherwise reads the log first, unless `final`."""
        try:
            match call.event.request:
                case AllocateRequest() as request:
                    return self._allocate(call, request, now, final)
                case DropRequest() as request:
                    return self._drop(call, request, final)
                case m.ClaimPresented() as request:
                    return self._check_claimant(call, request, final)
                case _:
                    return self._prepare(call, final)
        except RefusedError as no:
            return [m.Reply(call.event.ask, no)]

    def _allocate(
        self, call: Call, request: AllocateRequest, now: float, final: bool
    ) -> list[m.Effect]:
        ask, offer = call.event.ask, call.offer
        assert offer is not None
        net = self._networks.get(offer.network_id)
        if net is not None:
            check_newest(net, offer)
        self._check_capacity(offer)
        if (
            net is None
            or offer.term > net.position.term
            or net.log.is_behind
            or (net.tenant is None and not final)  # there may be a newer claim
        ):
            return self._ask_log(call, offer.network_id, offer.manifest, final)
        if net.tenant is not None:  # a retry: our answer was lost
            net.lease_until = max(net.lease_until, now + request.lease_s)
            net.look_at = now + QUIET_S
            return [m.Reply(ask)]
        self._set_tenant(net, offer)
        net.lease_until = now + request.lease_s
        net.look_at = now + QUIET_S
        begin = m.Begin(offer, request)
        return [*self._persist(net), begin, m.Reply(ask)]

    def _check_capacity(self, offer: Offer) -> None:
        if self.draining and self.tenant(offer.network_id) is None:
            raise leaving()
        others = [net for key, net in self._networks.items() if key != offer.network_id]
        check_capacity(
            self.memory.room_bytes(Use.HOSTED, offer.network_id, offer.weights), others, offer
        )

    def _prepare(self, call: Call, final: bool) -> list[m.Effect]:
        """Checks capacity, and reads the log now so that a later claim need not wait for that."""
        ask, offer = call.event.ask, call.offer
        assert offer is not None
        net = self._networks.get(offer.network_id)
        if net is not None and net.position.closed:
            raise net.log.closed()
        if self.draining:
            raise leaving()
        self._check_capacity(offer)
        if final or self.tenant(offer.network_id) is not None:
            return [m.Reply(ask)]
        return self._ask_log(call, offer.network_id, offer.manifest, final)

    def _renew(self, event: m.Asked, request: HeartbeatRequest, now: float) -> list[m.Effect]:
        self.check_caller(request.network_id, event.caller, request.term)
        net = self._networks[request.network_id]
        if net.tenant is not None and (
            why := self._limits.serves(request.network_id, net.tenant.manifest.public_key)
        ):  # the service's list no longer includes the network
            no = RefusedError(why, code=NOT_IN_SERVICE)
            return [*self._end(net), m.Reply(event.ask, no)]
        lease_s = min(request.lease_s, LEASE_S_MAX)
        net.lease_until = max(net.lease_until, now + lease_s)
        net.look_at = now + max(QUIET_S, min(QUIET_BEATS * request.every_s, lease_s))
        return [m.Reply(event.ask)]

    def _drop(self, call: Call, request: DropRequest, final: bool) -> list[m.Effect]:
        ask, caller = call.event.ask, call.event.caller
        net = self._networks.get(request.network_id)
        if net is None or net.tenant is None:
            return [m.Reply(ask)]
        if caller == net.position.claimant:
            if request.term < net.position.term:  # for an older allocation
                return [m.Reply(ask)]
            return [*self._end(net, tuple(request.vnodes)), m.Reply(ask)]
        if request.term < net.position.term:
            raise net.log.stale()
        return self._ask_log(call, request.network_id, net.tenant.manifest, final)

    def _check_claimant(self, call: Call, event: m.ClaimPresented, final: bool) -> list[m.Effect]:
        ask, caller = call.event.ask, call.event.caller
        net = self._networks.get(event.network_id)
        if net is not None and net.log.is_behind:
            net = None  # there may be a newer claim
        is_newest = net is not None and caller == net.position.claimant
        if is_newest and (final or self.tenant(event.network_id) is not None):
            return [m.Reply(ask)]  # if not hosted, only a fresh read reveals newer claims
        with refused_as(NOT_GRANTED, RemoteError):
            shown = claim_in(event.claim, event.network_id, caller)
        if net is not None and not is_newest and shown.term <= net.position.term:
            raise net.log.stale()
        return self._ask_log(call, event.network_id, shown.manifest, final)

    # The log

    def _ask_log(
        self, call: Call, network_id: str, manifest: common_pb2.Signed, final: bool
    ) -> list[m.Effect]:
        net = self._networks.get(network_id)
        if final:  # the log was read
            assert net is not None
            if call.claim is None:
                raise net.log.stale()
            raise net.log.unknown(parse_entry(call.claim).claim.term)
        is_read = net is not None and net.log.is_read
        if (net is not None and net.log.is_full) or (not is_read and self._reads() >= READS_MAX):
            return [busy(call, "this peer is reading too many logs")]
        if net is None:
            net = self._networks[network_id] = NetworkRecord(LogFollower(LogPosition(network_id)))
        if is_read:
            net.log.queue(call)
            return []
        net.log.manifest = net.log.manifest or manifest
        return [net.log.start_read(call)]

    def _reads(self) -> int:
        return sum(1 for net in self._networks.values() if net.log.is_read)

    def _read(self, event: m.LogRead, now: float) -> list[m.Effect]:
        net = self._networks.get(event.network_id)
        if net is None or not net.log.is_read:
            return []
        effects: list[m.Effect] = []
        try:
            if net.log.entries_read(event.entries):
                net.was_here = False
                effects += self._end(net)
                if net.kept is not None:
                    effects += self._persist(net)
        except RemoteError as error:
            failure = f"it has an invalid entry: {error}"
            return self._read_ended(event.network_id, failure, now)
        net.log.is_behind = event.more
        return effects if event.more else effects + self._read_ended(event.network_id, "", now)

    def _read_ended(self, network_id: str, failure: str, now: float) -> list[m.Effect]:
        """Retries the calls that waited for a log; `failure` is why the read failed, or ""."""
        net = self._networks.get(network_id)
        if net is None or not net.log.is_read:
            return []
        self._networks[network_id] = self._networks.pop(network_id)  # most recently used
        waiting, queued = net.log.end_read()
        net.look_at = max(net.look_at, now + READ_AGAIN_S)
        effects: list[m.Effect] = []
        for call in waiting:
            if failure and not isinstance(call.event.request, ReadyRequest):
                effects.append(busy(call, f"the network's log cannot be read: {failure}"[:200]))
            else:
                effects += self._try(call, now, final=True)
        for call in queued:
            effects += self._try(call, now, final=False)
        return [*effects, *self._forget()]

    def _answer_overdue(self, net: NetworkRecord, now: float) -> list[m.Effect]:
        """Answers calls that timed out during a read of the log; the read continues."""
        effects: list[m.Effect] = []
        for call in net.log.overdue(now):
            if isinstance(call.event.request, ReadyRequest):  # needs only capacity, not the log
                effects += self._try(call, now, final=True)
            else:
                effects.append(busy(call, "this peer is still reading the network's log"))
        return effects

    # Helpers

    def _set_tenant(self, net: NetworkRecord, tenant: Offer | None) -> None:
        """Updates a network's allocation and reservation; capacity was checked before."""
        net.tenant = tenant
        if tenant is None:
            self.memory.release(Use.HOSTED, net.position.network_id)
        else:
            self.memory.reserve(
                Use.HOSTED, tenant.network_id, tenant.size_bytes, weights=tenant.weights
            )

    def _persist(self, net: NetworkRecord) -> list[m.Effect]:
        if net.kept == net.position:
            return []
        net.kept = net.position
        return [m.Persist(net.position.network_id, net.position.seal(net.log.claim))]

    def _not_persisted(self, network_id: str) -> list[m.Effect]:
        net = self._networks.get(network_id)
        if net is None:
            return []
        ended = self._end(net)
        net.kept = None
        return [*ended, *self._forget()]

    def _end(self, net: NetworkRecord, vnodes: tuple[str, ...] = ()) -> list[m.Effect]:
        """Stops hosting the named VNodes of a network, or all if none are named."""
        tenant = net.tenant
        if tenant is None:
            return []
        gone = dict.fromkeys(vnode for vnode in tenant.vnodes if not vnodes or vnode in vnodes)
        left = {vnode: first for vnode, first in tenant.vnodes.items() if vnode not in gone}
        self._set_tenant(net, replace(tenant, vnodes=left) if left else None)
        if not left:
            net.spent = tenant.term
        return [m.End(tenant.network_id, tuple(gone))] if gone else []

    def _tick(self, now: float) -> list[m.Effect]:
        effects: list[m.Effect] = []
        for net in self._networks.values():
            effects += self._answer_overdue(net, now)
            if net.tenant is None:
                continue
            if now >= net.lease_until + ORPHANED_S or self._has_ended(net.tenant):
                effects += self._end(net)
            elif now >= net.look_at and not net.log.is_read:
                net.look_at = now + READ_AGAIN_S
                if self._reads() < READS_MAX:
                    effects.append(net.log.start_read())
        return effects

    def _has_ended(self, tenant: Offer) -> bool:
        """Whether a community's network may no longer run here. Its successor needs the memory."""
        limits, in_community = self._limits, bool(tenant.parsed_manifest.community)
        return in_community and bool(limits.why_untrusted(tenant.manifest, [limits.me]))

    def _forget(self) -> list[m.Effect]:
        """Evicts records beyond POSITIONS_MAX and UNHOSTED_MAX, least recently used first."""
        idle = [
            network_id
            for network_id, net in self._networks.items()
            if net.tenant is None and not net.log.is_read
        ]
        kept = [network_id for network_id in idle if self._networks[network_id].kept]
        unhosted = [network_id for network_id in idle if not self._networks[network_id].kept]
        over = kept[: max(0, len(kept) - POSITIONS_MAX)]
        for network_id in (*over, *unhosted[: max(0, len(unhosted) - UNHOSTED_MAX)]):
            del self._networks[network_id]
        return [m.Persist(network_id, None) for network_id in over]
