"""The membership core: SWIM-style gossip with Lifeguard, and Vivaldi coordinates. Sans-I/O.

Each member is monitored by K observers, its successors on a hash ring (`member_ring`), which accuse
it if it does not answer probes (`failure_detector`). Every node counts the accusations
independently (`member_states`, `accusations`), and probes a member before declaring it failed. An
accused member refutes with a higher incarnation number (`local_member`).

News is pushed immediately to a few random members, and piggybacked on probes and replies for a
while (`messages`). Periodic anti-entropy with a random member repairs what was missed
(`dissemination`). This module dispatches each event to these parts in the right order.
"""

from __future__ import annotations

import math
import random
from collections.abc import Sequence
from dataclasses import replace

from p2pnet.base.keys import KeyPair
from p2pnet.errors import MalformedError, RemoteError
from p2pnet.gossip import gossip_events as ev
from p2pnet.gossip.dissemination import (
    AntiEntropy,
    Inquiries,
    News,
    Pending,
    Purpose,
    Shared,
)
from p2pnet.gossip.failure_detector import Charge, FailureDetector
from p2pnet.gossip.local_member import LocalMember
from p2pnet.gossip.member_ring import Roster
from p2pnet.gossip.member_states import MemberStates
from p2pnet.gossip.messages import Kinds, MessageBuilder, read_message
from p2pnet.gossip.receiving import Receiver
from p2pnet.gossip.statements import Versions
from p2pnet.gossip.timings import GossipConfig
from p2pnet.gossip.vivaldi import Coordinate, Coordinates


class Membership:
    """One node's membership state machine.

    Args:
        incarnation: must be higher than in any earlier run with this key.
        client: a client learns about members but is not one. It has no member record, monitors
            nobody, and is unknown to others.
        base: a shared initial roster.
    """

    def __init__(
        self,
        keypair: KeyPair,
        *,
        incarnation: int,
        now: float,
        rng: random.Random,
        description: ev.Description | None = None,
        client: bool = False,
        config: GossipConfig | None = None,
        versions: Versions | None = None,
        base: Roster | None = None,
    ) -> None:
        self._me = keypair.peer_id
        self._client = client
        config = config or GossipConfig()
        if client:
            config = replace(config, sync_interval_s=config.client_sync_s, idle_sync_s=0.0)
        self._config = config
        self._versions = versions = versions or Versions()
        self._table = table = MemberStates(self._me, config, base)
        self._detector = detector = FailureDetector(config, table, rng)
        self._coordinates = coordinates = Coordinates(rng)
        self._builder = builder = MessageBuilder(config, table, rng, versions, client=client)
        self._pending = pending = Pending(config, table)
        shared = Shared(keypair, config, table, detector, coordinates, builder, pending, rng)
        self._news = News(shared)
        self._local = LocalMember(shared, self._news, description or ev.Description(), incarnation)
        self._receiver = Receiver(shared, self._news, self._local)
        self._inquiries = Inquiries(shared)
        self._syncing = AntiEntropy(shared, now)
        self._sweep_at = now + config.sweep_s
        self._awake_at = -math.inf  # when this node last resumed after a stall
        if not client:
            table.add_member_record(self._local.member_record(), now)
        self._watch(now)
        self._due = self._next(now)

    # Queries

    def member(self, peer_id: str) -> ev.Member | None:
        return self._table.roster.member(peer_id)

    def members(self) -> list[ev.Member]:
        """All members, this node included unless it is a client, sorted by peer id."""
        return sorted(self._table.roster.members(), key=lambda member: member.peer_id)

    def round_trip_s(self, a: str, b: str) -> float | None:
        """The approximate round-trip time between two members, in seconds.

        Measured if one of them is this node and it probes the other; otherwise predicted from
        both coordinates. None if one of them is unknown.
        """
        if a == b:
            return 0.0
        if self._me in (a, b):
            measured_s = self._coordinates.measured_s(b if a == self._me else a)
            if measured_s is not None:
                return measured_s
        one, other = self._coordinate_of(a), self._coordinate_of(b)
        return one.round_trip_s(other) if one is not None and other is not None else None

    def _coordinate_of(self, peer_id: str) -> Coordinate | None:
        if peer_id == self._me:
            return self._coordinates.here
        received = self._coordinates.coordinate_of(peer_id)  # newer than the one in its record
        entry = self._table.roster.get(peer_id)
        return received if received is not None or entry is None else entry.record.coordinate

    # Core

    def handle(self, event: ev.Event, now: float) -> Sequence[ev.Effect]:
        """Handles one event.

        Raises:
            MalformedError, ForgedError: no honest peer sends this `Request`; it was not applied.
        """
        self._table.event_began()
        self._check_own_lateness(now)
        try:
            effects = self._dispatch(event, now)
            effects += self._run_timers(now)
            if any(isinstance(e, ev.MemberChanged) and e.old is not e.new for e in effects):
                self._syncing.changed(now)
        finally:
            self._watch(now)
            self._inquiries.plan(now)
            self._due = self._next(now)
        return effects

    def deadline(self) -> float:
        return self._due

    def check(self, *, full: bool = False) -> None:
        """Raises AssertionError if an invariant does not hold.

        Checks what the last event changed, or everything.
        """
        self._table.check(full=full)
        left = self._local.left
        own = self._table.roster.get(self._me)
        assert (own is None) == self._client
        assert own is None or own.state is (ev.State.LEFT if left else ev.State.ALIVE)
        self._detector.check([] if left else self._table.watchers.subjects(), self._pending)

    # Events

    def _dispatch(self, event: ev.Event, now: float) -> list[ev.Effect]:
        match event:
            case ev.Request(peer_id, message):
                return self._receiver.asked(peer_id, message, now)
            case ev.Answered(rpc_id, message):
                return self._answered(rpc_id, message, now)
            case ev.Unanswered(rpc_id):
                return self._unanswered(rpc_id, now)
            case ev.PeerConnected(peer_id, addr):
                self._table.connected(peer_id, addr)
            case ev.PeerDisconnected(peer_id):
                self._detector.broken(peer_id, now)
                # After a stall of this node, peers have closed connections because of the stall.
                suspicious = now - self._awake_at > self._config.stalled_s
                return list(self._table.disconnected(peer_id, now, suspicious=suspicious))
            case ev.SyncWith(peer_id):
                return [self._syncing.sync(peer_id, now)]
            case ev.Describe(description):
                return self._local.describe(description, now)
            case ev.Leave():
                return self._local.leave(now) if self._local.active else [ev.Departed()]
        return []

    def _answered(self, rpc_id: int, data: bytes, now: float) -> list[ev.Effect]:
        asked = self._pending.ended(rpc_id)
        if asked is None:
            return []
        peer_id = asked.peer_id
        self._detector.answered(peer_id, rpc_id, asked.sent_at, now)
        effects = self._local.departed()
        sync = asked.purpose is Purpose.SYNC
        try:
            message = read_message(data)
            if message.kind == Kinds.KIND_REFUSED:
                return [*effects, ev.PeerRefused(peer_id, message.detail)]
            wanted = Kinds.KIND_SYNC_REPLY if sync else Kinds.KIND_PROBE_ACK
            if message.kind != wanted or not message.versions.overlaps(self._versions):
                raise MalformedError("a gossip answer is of the wrong kind for its request")
            member_records, accusations = self._receiver.verified(message)
        except RemoteError as error:
            return [*effects, ev.Misbehaved(peer_id, str(error))]
        known = len(self._table.roster)
        if asked.purpose is Purpose.PROBE and not asked.void:
            self._coordinates.measure(peer_id, now - asked.sent_at, message.coordinate)
            effects += self._local.moved(self._coordinates.here, now)
        effects += self._receiver.apply(member_records, accusations, now, news=False)[1]
        if asked.purpose is Purpose.INQUIRY:
            self._inquiries.answered(peer_id, now)
        if sync:
            grown = len(self._table.roster) > known
            effects += self._syncing.synced(asked, message, now, grown=grown)
        return effects

    def _unanswered(self, rpc_id: int, now: float) -> list[ev.Effect]:
        asked = self._pending.ended(rpc_id)
        if asked is None:
            return []
        peer_id = asked.peer_id
        effects = self._local.departed()
        if asked.void:
            self._detector.void(peer_id, rpc_id, now)
            if asked.purpose is Purpose.INQUIRY:
                self._inquiries.again(peer_id, now)
        elif asked.purpose is Purpose.INQUIRY:
            effects += self._inquiries.unanswered(asked, now)
        elif asked.purpose is Purpose.PROBE:
            charge = self._detector.unanswered(peer_id, rpc_id, asked.sent_at, now)
            if self._detector.should_alert(peer_id):
                effects += self._news.alert(peer_id, now)
            if charge is not None:
                effects += self._news.accuse(peer_id, charge is Charge.FAILED, now)
        return effects

    def _check_own_lateness(self, now: float) -> None:
        lateness_s = now - self._due
        if lateness_s <= self._config.late_s or not self._config.local_health:
            return
        self._detector.late(lateness_s, now)
        if lateness_s > self._config.stalled_s:
            self._awake_at = now
            self._table.stalled(lateness_s)
            self._pending.stalled()
            self._syncing.soon(now)

    # Timers

    def _watch(self, now: float) -> None:
        self._detector.watch([] if self._local.left else self._table.watchers.subjects(), now)

    def _next(self, now: float) -> float:
        due = (
            self._syncing.at,
            self._sweep_at,
            self._inquiries.deadline(),
            self._news.push_at,
            self._local.refute_at,
            self._table.deadline(),
            self._detector.deadline(now),
        )
        return min([at for at in due if at is not None])

    def _run_timers(self, now: float) -> list[ev.Effect]:
        effects = self._local.refute(now)
        effects += self._table.expire(now)
        effects += self._inquiries.probe(now)
        self._watch(now)
        expired_suspicions = self._detector.expired_suspicions(now)
        for peer_id in expired_suspicions:
            effects += self._news.accuse(peer_id, True, now)
        if expired_suspicions:
            self._watch(now)
        for peer_id in self._detector.to_probe(now):
            data = self._builder.probe(Kinds.KIND_PROBE, peer_id, self._coordinates.here)
            send = self._pending.send(Purpose.PROBE, peer_id, data, now)
            self._detector.probing(peer_id, send.rpc_id)
            effects.append(send)
        if self._syncing.at <= now:
            effects += self._syncing.round(now, left=self._local.left)
        if self._sweep_at <= now:
            self._sweep_at = now + self._config.sweep_s
            self._table.forget(now - self._config.forget_s)
        if self._news.push_at is not None and self._news.push_at <= now:
            effects += self._news.push(now)
        return effects
