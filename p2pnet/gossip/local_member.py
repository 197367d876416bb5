"""This node as a member: its own advert, refutations, and leaving."""

from __future__ import annotations

import math

from p2pnet.base.keys import KeyPair
from p2pnet.gossip.dissemination import News, Purpose, Sender, Shared
from p2pnet.gossip.failure_detector import Detector
from p2pnet.gossip.gossip_events import Copied, Departed, Description, Effect, State
from p2pnet.gossip.messages import Kinds
from p2pnet.gossip.statements import (
    INCARNATION_MAX,
    MemberRecord,
    OpenAccusation,
    Versions,
    build_member_record,
)
from p2pnet.gossip.vivaldi import Coordinate

_COPIED = 3  # adverts that supersede ours in one run: so many are not left from earlier ones
_SURE = 0.5  # a coordinate with a larger error is useless to others
_STRANGER_S = 5.0  # minimum interval of refuting accusations that nobody counts; doubles each time
_STRANGER_S_MAX = 600.0
_MOVED_S = 0.005  # a move is worth telling if it exceeds this and
_MOVED_SHARE = 0.25  # this share of the distance from the origin


class Presence(Sender):
    """Our advert: updated, and spread whenever it changes. A client has none."""

    def __init__(
        self,
        shared: Shared,
        detector: Detector,
        news: News,
        keypair: KeyPair,
        description: Description,
        versions: Versions,
        *,
        incarnation: int,
        client: bool,
    ) -> None:
        super().__init__(shared)
        self._detector, self._news, self._client = detector, news, client
        self._keypair, self._description, self._versions = keypair, description, versions
        self._incarnation, self._sequence = incarnation, 0
        self._superseded = 0
        self._answer_at = -math.inf
        self._refuted_at = -math.inf
        self._stranger_pause_s = _STRANGER_S
        self._coordinate: Coordinate | None = None
        self._place_at: float | None = None  # when our advert may have a new coordinate
        self.left = False  # whether we have announced that we leave
        self.refute_at: float | None = None  # when `refute` must be called next

    def member_record(self) -> MemberRecord:
        """Our present advert, signed."""
        return build_member_record(
            self._keypair,
            incarnation=self._incarnation,
            sequence=self._sequence,
            left=self.left,
            addrs=self._description.addrs,
            grpc_targets=self._description.grpc_targets,
            grpc_certificate=self._description.grpc_certificate,
            capabilities=self._description.capabilities,
            versions=self._versions,
            coordinate=self._coordinate,
        )

    def describe(self, description: Description, now: float) -> list[Effect]:
        """Sets our new description."""
        if description == self._description:
            return []
        self._description = description
        self._sequence += 1
        return self._spread(now)

    def moved(self, here: Coordinate, now: float) -> list[Effect]:
        """We have a new coordinate; the advert gets it after a large enough move and some time.

        The first one waits, too: otherwise a starting swarm would spread one for every member at
        once.
        """
        # All members together spread about one such change a second, however many they are.
        pause_s = max(
            self._config.coordinate_s, self._config.coordinate_member_s * self._table.roster.live
        )
        pause_s *= self._rng.uniform(0.5, 1.5)
        if self._place_at is None:
            self._place_at = now + pause_s
        if self._client or self.left or here.error > _SURE or now < self._place_at:
            return []
        old = self._coordinate
        if old is not None:
            moved_s = math.dist(old.axes, here.axes) + abs(old.height - here.height)
            if moved_s < max(_MOVED_S, _MOVED_SHARE * (math.hypot(*old.axes) + old.height)):
                return []
        self._coordinate, self._place_at = here, now + pause_s
        self._sequence += 1
        return self._spread(now)

    def met(self, member_record: MemberRecord, now: float) -> list[Effect]:
        """Somebody sent an advert in our name, which ours must supersede if it is newer.

        It comes from an earlier run, if the clock has been set back since; or from a copy of this
        node. That one does the same, so there are longer and longer pauses.
        """
        ours = (self._incarnation, self.left, self._sequence)
        if self._client or self.left or now < self._answer_at:
            return []
        if member_record.order <= ours or member_record.incarnation >= INCARNATION_MAX:
            return []
        self._superseded += 1
        copied: list[Effect] = []
        if self._superseded >= _COPIED:
            pause_s = _STRANGER_S * 2.0 ** min(self._superseded - _COPIED, 10)
            self._answer_at = now + min(pause_s, _STRANGER_S_MAX)
            copied = [Copied(member_record.addrs)]
        self._incarnation, self._sequence = member_record.incarnation + 1, 0
        return [*self._spread(now), *copied]

    def accused(self, accusation: OpenAccusation, now: float) -> list[Effect]:
        """We are accused, and refute that: at once, so that the answer carries it, or soon.

        There is a pause between refutations, a longer one if we think that nobody counts the
        accusation. We refute even that, as views may differ; but a liar must not make us flood the
        others.
        """
        if self._client or self.left or accusation.incarnation != self._incarnation:
            return []
        pause_s = self._config.refute_interval_s
        counts = self._table.counts(accusation, now)
        if not counts:
            # Double it each time, or one stranger could make all members spread refutations.
            quiet = now - self._refuted_at > 2 * self._stranger_pause_s
            pause_s = _STRANGER_S if quiet else min(2 * self._stranger_pause_s, _STRANGER_S_MAX)
        refute_at = max(now, self._refuted_at + pause_s)
        if self.refute_at is not None and self.refute_at <= refute_at:
            return []
        self.refute_at = refute_at
        if counts:
            self._detector.accused(now)
        else:
            self._stranger_pause_s = pause_s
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
        """Tells our observers, those whom we watch, and some random members that we leave."""
        me = self._table.me
        told = [*self._table.observers(me), *self._table.subjects()]
        told += self._table.sample(self._rng, self._config.fanout, State.ALIVE)
        self.left, self.refute_at = True, None
        self._sequence += 1
        effects = self._spread(now)
        for peer_id in dict.fromkeys(told):
            data = self._packer.news(Kinds.KIND_NEWS, (me,))
            if data is not None:
                effects.append(self._pending.send(Purpose.FAREWELL, peer_id, data, now))
        return [*effects, *self.departed()]

    def departed(self) -> list[Effect]:
        """Called when a request ends; after the last farewell we have departed."""
        waiting = not self.left or self._pending.any(Purpose.FAREWELL)
        return [] if waiting else [Departed()]

    def _spread(self, now: float) -> list[Effect]:
        if self._client:
            return []
        member_record = self.member_record()
        changes = self._table.add_member_record(member_record, now)
        if changes is None:
            return []
        self._news.spread(member_record, now)
        return list(changes)
