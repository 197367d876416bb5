"""The requests that gossip initiates: rumour pushes, anti-entropy, accusations and inquiries."""

from __future__ import annotations

import heapq
import itertools
import math
import random
from dataclasses import dataclass
from enum import Enum, auto

from p2pnet.base.core import keep_latest
from p2pnet.base.keys import KeyPair
from p2pnet.gossip import gossip_events as ev
from p2pnet.gossip.failure_detector import FailureDetector
from p2pnet.gossip.member_ring import depth_for
from p2pnet.gossip.member_states import MemberStates
from p2pnet.gossip.messages import Kinds, Message, MessageBuilder, Summary, write_message
from p2pnet.gossip.statements import MemberRecord, OpenAccusation, build_accusation, raw_of
from p2pnet.gossip.timings import GossipConfig
from p2pnet.gossip.vivaldi import Coordinates


class Purpose(Enum):
    """Why a request is sent."""

    PROBE = auto()
    NEWS = auto()
    SYNC = auto()
    FAREWELL = auto()
    REST = auto()
    INQUIRY = auto()


@dataclass(slots=True)
class PendingRequest:
    """A pending request."""

    purpose: Purpose
    peer_id: str
    sent_at: float
    summary: Summary | None = None  # for a sync
    void: bool = False  # this node stalled meanwhile, so a missing reply means nothing


class Pending:
    """Pending requests, by the id with which the shell reports their results."""

    def __init__(self, config: GossipConfig, table: MemberStates) -> None:
        self._config = config
        self._table = table
        self._asked: dict[int, PendingRequest] = {}
        self._rpc_ids = itertools.count(1)

    def __contains__(self, rpc_id: object) -> bool:
        return rpc_id in self._asked

    @property
    def full(self) -> bool:
        """Whether the limit is reached; then only probes and farewells are sent."""
        return len(self._asked) >= self._config.pending_max

    def any(self, purpose: Purpose) -> bool:
        """Whether a request for this purpose is pending."""
        return any(request.purpose is purpose for request in self._asked.values())

    def send(
        self,
        purpose: Purpose,
        peer_id: str,
        data: bytes,
        now: float,
        summary: Summary | None = None,
    ) -> ev.Send:
        """Registers a request and returns its effect."""
        rpc_id = next(self._rpc_ids)
        self._asked[rpc_id] = PendingRequest(purpose, peer_id, now, summary)
        probe = purpose in (Purpose.PROBE, Purpose.INQUIRY)
        timeout_s = self._config.probe_timeout_s if probe else self._config.request_timeout_s
        entry = self._table.roster.get(peer_id)
        return ev.Send(rpc_id, peer_id, entry.record.addrs if entry else (), data, timeout_s)

    def ended(self, rpc_id: int) -> PendingRequest | None:
        """Removes a request that was answered or failed; None if there is no such request."""
        return self._asked.pop(rpc_id, None)

    def stalled(self) -> None:
        """Voids all pending requests, because this node stalled and may have lost replies."""
        for request in self._asked.values():
            request.void = True


# Rumour mongering: news is pushed to a few random members. `MessageBuilder` also piggybacks it on
# probes and their replies.

_BURST = 5.0
_RECORDS_PER_S = 1.0
_BUCKETS_MAX = 4096


@dataclass(frozen=True, slots=True)
class Shared:
    """The state that all senders of gossip messages share."""

    keypair: KeyPair
    config: GossipConfig
    table: MemberStates
    detector: FailureDetector
    coordinates: Coordinates
    builder: MessageBuilder
    pending: Pending
    rng: random.Random


class Sender:
    """The base of the classes that send one kind of message."""

    def __init__(self, shared: Shared) -> None:
        self._keypair, self._config, self._table = shared.keypair, shared.config, shared.table
        self._detector, self._coordinates = shared.detector, shared.coordinates
        self._builder, self._pending, self._rng = shared.builder, shared.pending, shared.rng


class News(Sender):
    """Pushes new statements, including our own accusations, to other members (rumour mongering).

    A client spreads nothing.
    """

    def __init__(self, shared: Shared) -> None:
        super().__init__(shared)
        self._pushed_at = -math.inf
        # A token bucket per member, (tokens, updated at), that limits how often its record is
        # spread.
        self._tokens: dict[str, tuple[float, float]] = {}
        self.push_at: float | None = None  # when `push` must be called next

    def spread(self, statement: MemberRecord | OpenAccusation, now: float) -> None:
        if self._builder.client or not self._may_spread(statement, now):
            return
        self._builder.spread(statement)
        if self.push_at is None:
            self.push_at = max(now, self._pushed_at + self._config.push_interval_s)

    def _may_spread(self, statement: MemberRecord | OpenAccusation, now: float) -> bool:
        # A peer that keeps signing new records must not keep everyone busy. Records that are not
        # spread now are found by the next anti-entropy sync.
        if isinstance(statement, OpenAccusation):
            return True
        left, at = self._tokens.get(statement.peer_id, (_BURST, now))
        left = min(_BURST, left + _RECORDS_PER_S * (now - at))
        allowed = left >= 1.0
        keep_latest(self._tokens, statement.peer_id, (left - allowed, now), _BUCKETS_MAX)
        return allowed

    def push(self, now: float) -> list[ev.Send]:
        """Sends news to a few random members."""
        self.push_at = None
        self._pushed_at = now
        sends: list[ev.Send] = []
        for peer_id in self._table.sample(self._rng, self._config.fanout, ev.State.ALIVE):
            if not self._pending.full:
                data = self._builder.news()
                if data is not None:
                    sends.append(self._pending.send(Purpose.NEWS, peer_id, data, now))
        return sends

    def accuse(self, peer_id: str, failed: bool, now: float) -> list[ev.Effect]:
        """Accuses a member of having failed or, if not `failed`, of being unresponsive."""
        member = self._table.roster.member(peer_id)
        if member is None:
            return []
        accusation = build_accusation(
            self._keypair, peer_id, incarnation=member.member_record.incarnation, failed=failed
        )
        changes = self._table.add_accusation(accusation, now)
        if changes is None:
            return []
        effects: list[ev.Effect] = [ev.Accused(peer_id, failed), *changes]
        if failed:
            self.spread(accusation, now)
            return effects
        # A suspicion only concerns the other observers. The suspect learns of it when probed.
        return [*effects, *self._tell_observers(peer_id, self._builder.accusation(accusation), now)]

    def alert(self, peer_id: str, now: float) -> list[ev.Send]:
        """Asks a member's other observers to probe it now."""
        data = write_message(Kinds.KIND_NEWS, self._builder.versions, missed=peer_id)
        return self._tell_observers(peer_id, data, now)

    def _tell_observers(self, peer_id: str, data: bytes, now: float) -> list[ev.Send]:
        return [
            self._pending.send(Purpose.NEWS, observer, data, now)
            for observer in self._table.watchers.observers(peer_id)
            if observer != self._table.me and not self._pending.full
        ]


# Anti-entropy: periodically compare digests with a random member, to repair what rumours missed
# (Demers et al., PODC 1987, section 1.3). The requester sends a summary; the reply has the
# responder's members in the buckets that differ; a second request has what only the requester knows
# of those buckets. If one summary does not cover the ring, each round continues where the last one
# ended. While no member comes or goes and syncs find no difference, most rounds are skipped.


class AntiEntropy(Sender):
    """Schedules anti-entropy rounds: when, with which peer, and from which bucket."""

    def __init__(self, shared: Shared, now: float) -> None:
        super().__init__(shared)
        self._rounds = 0
        self._pause_s = self._config.sync_interval_s
        self._cursor = 0  # the first bucket of the next sync
        self._peer_members = 0  # the number of live members that the last peer reported
        self.at = now + self._pause_s * self._rng.uniform(0.5, 1.5)  # when a round is due
        self._changed_at = self._synced_at = now

    def changed(self, now: float) -> None:
        """Notes a change that other members may have missed."""
        self._changed_at = now

    def soon(self, now: float) -> None:
        """Makes the next round due now, as we may have missed much."""
        self.at = min(self.at, now)
        self.changed(now)

    def round(self, now: float, *, left: bool) -> list[ev.Send]:
        """Runs a round that is due. Sends nothing after this node has left."""
        self._pause_s = min(2 * self._pause_s, self._config.sync_interval_s)
        self.at = now + self._pause_s * self._rng.uniform(0.8, 1.2)
        if left or self._pending.full:
            return []
        chosen = self._table.sample(self._rng, 1, ev.State.ALIVE, ev.State.SUSPECT)
        self._rounds += 1
        tries_failed, idle_s = self._rounds % 3 == 0 or not chosen, self._config.idle_sync_s
        if self._changed_at + idle_s < now < self._synced_at + idle_s:
            chosen = []
        if tries_failed:
            # The two halves of a partitioned swarm consider each other failed, so try a
            # failed member from time to time.
            chosen += self._table.sample(self._rng, 1, ev.State.FAILED)
        return [self.sync(peer_id, now) for peer_id in chosen]

    def sync(self, peer_id: str, now: float) -> ev.Send:
        members = max(self._table.roster.live, min(self._peer_members, self._config.members_max))
        summary = self._builder.summary(self._cursor, depth_for(members))
        data = self._builder.sync(peer_id, summary)
        return self._pending.send(Purpose.SYNC, peer_id, data, now, summary)

    def synced(
        self, request: PendingRequest, message: Message, now: float, *, grown: bool
    ) -> list[ev.Effect]:
        """Handles a sync reply whose statements were applied. `grown`: it had new members."""
        effects: list[ev.Effect] = [ev.Synced(request.peer_id)]
        summary, result = request.summary, message.result
        assert summary is not None
        buckets = 1 << summary.depth
        span = len(summary.digests)
        told = [
            index
            for index in dict.fromkeys(result.told)
            if index < buckets and (index - summary.first) % buckets < span
        ]
        theirs = {raw_of(s) for s in (*message.member_records, *message.accusations)}
        rest = self._builder.missing_statements(summary.depth, told, theirs)
        if rest is not None:
            effects.append(self._pending.send(Purpose.REST, request.peer_id, rest, now))
        self._peer_members, self._synced_at = result.members, now
        if told or result.more:
            self.changed(now)
        self._cursor = summary.first + span
        if result.more:
            self._cursor = told[-1] + 1 if told else summary.first
        if grown:  # there may be more; if that is certain, sync again immediately
            self._pause_s = self._config.sync_again_s
            self.soon(now if result.more else now + self._pause_s)
        return effects


# Inquiries: a convicted member is probed before it is declared failed. The probe is delayed,
# because most live members will have refuted by then, and a member that all n others probe has n
# probes to answer. A reply extends its time to refute; a refused connection ends it.

_FULL_S = 0.1  # the retry delay if too many requests are pending
_SLACK_S = 0.2  # how much longer than its timeout a reply may take


class Inquiries(Sender):
    """Schedules probes of convicted members."""

    def __init__(self, shared: Shared) -> None:
        super().__init__(shared)
        self._due: list[tuple[float, str]] = []  # a heap
        self._asked: dict[str, None] = {}  # convicted members that have had a chance to reply
        self._in_flight: dict[str, None] = {}

    def deadline(self) -> float | None:
        """When `probe` must be called next."""
        return self._due[0][0] if self._due else None

    def plan(self, now: float) -> None:
        """Schedules a probe of each newly convicted member, at about half of its time to refute."""
        for until, peer_id in self._table.convicted:
            self._asked.pop(peer_id, None)
            wait_s = (until - now) * self._rng.uniform(0.4, 0.6)
            heapq.heappush(self._due, (now + wait_s, peer_id))
        self._table.convicted.clear()

    def probe(self, now: float) -> list[ev.Send]:
        """Probes those that are due and still convicted."""
        sends: list[ev.Send] = []
        while self._due and self._due[0][0] <= now:
            peer_id = heapq.heappop(self._due)[1]
            if peer_id in self._in_flight:
                continue  # one probe at a time
            if self._table.refutes_until(peer_id) is None:
                self._asked.pop(peer_id, None)
            elif self._pending.full:
                self.again(peer_id, now + _FULL_S)
                break
            else:
                if peer_id not in self._asked:
                    self._asked[peer_id] = None
                    self._table.being_probed(peer_id, now + self._config.probe_timeout_s + _SLACK_S)
                self._in_flight[peer_id] = None
                data = self._builder.probe(Kinds.KIND_PROBE, peer_id, self._coordinates.here)
                sends.append(self._pending.send(Purpose.INQUIRY, peer_id, data, now))
        return sends

    def again(self, peer_id: str, at: float) -> None:
        """Schedules another probe."""
        self._in_flight.pop(peer_id, None)
        heapq.heappush(self._due, (at, peer_id))

    def answered(self, peer_id: str, now: float) -> None:
        """Gives a convicted member that replied more time to refute, and probes it again."""
        self._asked.pop(peer_id, None)
        self._table.answered(peer_id, now)
        self.again(peer_id, now + self._table.referee.window_s() / 2)

    def unanswered(self, request: PendingRequest, now: float) -> list[ev.MemberChanged]:
        """Handles a failed probe. A refused connection means failure; a timeout, another probe."""
        cut_off = self._detector.cut_off  # then the refusal may come from our own machine
        if now - request.sent_at < self._config.fast_failure_s and not cut_off:
            self._asked.pop(request.peer_id, None)
            self._in_flight.pop(request.peer_id, None)
            return self._table.refused(request.peer_id, now)
        self.again(request.peer_id, now + (_FULL_S if cut_off else 0.0))
        return []
