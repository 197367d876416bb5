"""This node as a member: its own member record, refuting accusations, and leaving."""

from __future__ import annotations

import math

from p2pnet.gossip.dissemination import News, Purpose, Sender, Shared
from p2pnet.gossip.gossip_events import Departed, Description, DuplicateIdentity, Effect, State
from p2pnet.gossip.statements import (
    INCARNATION_MAX,
    MemberRecord,
    OpenAccusation,
    build_member_record,
)
from p2pnet.gossip.vivaldi import Coordinate

# this many superseding records in one run cannot all come from earlier runs
_DUPLICATE_THRESHOLD = 3
_COORDINATE_ERROR_MAX = 0.5  # a coordinate with a larger error is useless to others
_REFUTE_PAUSE_S = 5.0  # the minimum pause between refutations of ineligible accusers; doubles
_REFUTE_PAUSE_S_MAX = 600.0
_SLOWER, _SLOWER_MAX = 4, 256  # factors by which the pause between coordinate changes grows
_MOVED_S = 0.005  # a coordinate change is gossiped if it exceeds both this
_MOVED_SHARE = 0.25  # and this fraction of the distance from the origin


class LocalMember(Sender):
    """Maintains our own member record, and spreads it whenever it changes. A client has none."""

    def __init__(
        self, shared: Shared, news: News, description: Description, incarnation: int
    ) -> None:
        super().__init__(shared)
        self._news, self._description, self._client = news, description, shared.builder.client
        self._incarnation, self._sequence = incarnation, 0
        self._superseded = 0
        self._answer_at = -math.inf
        self._refuted_at = -math.inf
        self._ineligible_pause_s = _REFUTE_PAUSE_S
        self._coordinate: Coordinate | None = None
        self._coordinate_at: float | None = None  # when our record may next get a new coordinate
        self._slower = 1
        self.left = False  # whether we have announced that we are leaving
        self.refute_at: float | None = None  # when `refute` must be called next

    @property
    def active(self) -> bool:
        """Whether this node is a member: it is not a client, and has not left."""
        return not (self._client or self.left)

    def member_record(self) -> MemberRecord:
        """Signs our current member record."""
        return build_member_record(
            self._keypair,
            incarnation=self._incarnation,
            sequence=self._sequence,
            left=self.left,
            addrs=self._description.addrs,
            grpc_targets=self._description.grpc_targets,
            grpc_certificate=self._description.grpc_certificate,
            capabilities=self._description.capabilities,
            versions=self._builder.versions,
            coordinate=self._coordinate,
        )

    def describe(self, description: Description, now: float) -> list[Effect]:
        """Updates our description, and spreads the new record if it changed."""
        if description == self._description:
            return []
        self._description = description
        self._sequence += 1
        return self._spread(now)

    def moved(self, here: Coordinate, now: float) -> list[Effect]:
        """Puts a new Vivaldi coordinate into our record, if it moved enough and enough time passed.

        The first coordinate is delayed too. Otherwise a starting swarm would gossip one for every
        member at once.
        """
        # At first the whole swarm gossips about one such change per second, regardless of its size.
        pause_s = self._config.coordinate_member_s * self._table.roster.live * self._slower
        pause_s = max(pause_s, self._config.coordinate_s) * self._rng.uniform(0.5, 1.5)
        if self._coordinate_at is None:
            self._coordinate_at = now + pause_s
        if not self.active or here.error > _COORDINATE_ERROR_MAX or now < self._coordinate_at:
            return []
        old = self._coordinate
        if old is not None:
            moved_s = math.dist(old.axes, here.axes) + abs(old.height - here.height)
            if moved_s < max(_MOVED_S, _MOVED_SHARE * (math.hypot(*old.axes) + old.height)):
                return []
        self._coordinate, self._coordinate_at = here, now + pause_s
        self._slower = min(_SLOWER * self._slower, _SLOWER_MAX)
        self._sequence += 1
        return self._spread(now)

    def met(self, record: MemberRecord, now: float) -> list[Effect]:
        """Handles a received record with our own peer id; supersedes it if it is newer than ours.

        It comes from an earlier run, if the clock was set back since, or from a copy of this node.
        A copy does the same as we do, so the pauses grow exponentially.
        """
        ours = (self._incarnation, self.left, self._sequence)
        if not self.active or now < self._answer_at:
            return []
        if record.order <= ours or record.incarnation >= INCARNATION_MAX:
            return []
        self._superseded += 1
        copied: list[Effect] = []
        if self._superseded >= _DUPLICATE_THRESHOLD:
            pause_s = _REFUTE_PAUSE_S * 2.0 ** min(self._superseded - _DUPLICATE_THRESHOLD, 10)
            self._answer_at = now + min(pause_s, _REFUTE_PAUSE_S_MAX)
            copied = [DuplicateIdentity(record.addrs)]
        self._incarnation, self._sequence = record.incarnation + 1, 0
        return [*self._spread(now), *copied]

    def is_convicted_by(self, accusations: list[OpenAccusation]) -> bool:
        """Whether a message's accusations suffice to convict our current incarnation."""
        me = self._table.me
        ours = [a for a in accusations if (a.subject, a.incarnation) == (me, self._incarnation)]
        return bool(ours) and self._table.referee.convicts(me, ours)

    def accused(self, accusation: OpenAccusation, now: float, convicted: bool) -> list[Effect]:
        """Refutes an accusation against us: immediately, so that the reply carries it, or soon.

        Refutations are rate-limited, more strictly if we think that nobody counts the accusation.
        Even those are refuted, because views may differ, but an attacker must not make us flood the
        swarm. If the sender has `convicted` us, we refute before its deadline in any case: each
        node mutes only the accusers that it saw refuted, so it may count those that we have muted.
        """
        if not self.active or accusation.incarnation != self._incarnation:
            return []
        pause_s = self._config.refute_interval_s
        counts = self._table.counts(accusation, now)
        if not counts:
            # Double the pause each time, or one attacker could make all members spread refutations.
            quiet = now - self._refuted_at > 2 * self._ineligible_pause_s
            pause_s = (
                _REFUTE_PAUSE_S if quiet else min(2 * self._ineligible_pause_s, _REFUTE_PAUSE_S_MAX)
            )
        wait_s = pause_s
        if convicted and not counts:
            wait_s = min(pause_s, self._table.referee.window_s() / 2)
        refute_at = max(now, self._refuted_at + wait_s)
        if self.refute_at is not None and self.refute_at <= refute_at:
            return []
        self.refute_at = refute_at
        if counts:
            self._detector.accused(now)
        else:
            self._ineligible_pause_s = pause_s
        self._table.refuted(accusation, now)
        return self.refute(now)

    def refute(self, now: float) -> list[Effect]:
        """Starts a new incarnation if a refutation is due."""
        if self.refute_at is None or now < self.refute_at:
            return []
        self.refute_at = None
        if self._incarnation >= INCARNATION_MAX:
            return []
        self._refuted_at = now
        self._incarnation, self._sequence = self._incarnation + 1, 0
        return self._spread(now)

    def leave(self, now: float) -> list[Effect]:
        """Tells our observers, our subjects and some random members that we are leaving."""
        me = self._table.me
        notified = [*self._table.watchers.observers(me), *self._table.watchers.subjects()]
        notified += self._table.sample(self._rng, self._config.fanout, State.ALIVE)
        self.left, self.refute_at = True, None
        self._sequence += 1
        effects = self._spread(now)
        for peer_id in dict.fromkeys(notified):
            data = self._builder.news((me,))
            if data is not None:
                effects.append(self._pending.send(Purpose.FAREWELL, peer_id, data, now))
        return [*effects, *self.departed()]

    def departed(self) -> list[Effect]:
        """Called when a request ends. Emits `Departed` after the last leave notification."""
        waiting = not self.left or self._pending.any(Purpose.FAREWELL)
        return [] if waiting else [Departed()]

    def _spread(self, now: float) -> list[Effect]:
        if self._client:
            return []
        record = self.member_record()
        changes = self._table.add_member_record(record, now)
        if changes is None:
            return []
        self._news.spread(record, now)
        return list(changes)
