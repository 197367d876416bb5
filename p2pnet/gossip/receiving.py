"""Handles statements and requests from other peers."""

from __future__ import annotations

from p2pnet.base.keys import peer_id_of
from p2pnet.gossip.dissemination import News, Sender, Shared
from p2pnet.gossip.failure_detector import Detector
from p2pnet.gossip.gossip_events import Effect, PeerRefused, Reply
from p2pnet.gossip.local_member import Presence
from p2pnet.gossip.messages import Kinds, Message, read_request, write_message
from p2pnet.gossip.statements import (
    MemberRecord,
    OpenAccusation,
    Versions,
    open_accusation,
    open_member_record,
    raw_of,
)
from p2pnet.gossip.vivaldi import Coordinates


class Intake(Sender):
    """Verifies statements and applies them; those about this node go to `Presence`.

    A request is answered with what its sender lacks.
    """

    def __init__(
        self,
        shared: Shared,
        versions: Versions,
        detector: Detector,
        coordinates: Coordinates,
        news: News,
        presence: Presence,
    ) -> None:
        super().__init__(shared)
        self._versions, self._detector, self._coordinates = versions, detector, coordinates
        self._news, self._presence = news, presence

    def verified(self, message: Message) -> tuple[list[MemberRecord], list[OpenAccusation]]:
        """The verified statements of a message, without adverts that are known already.

        Raises:
            MalformedError, ForgedError: one of them is invalid.
        """
        member_records = []
        for signed in message.member_records:
            held = self._table.roster.get(peer_id_of(signed.public_key))
            # Known adverts are verified already; those of gone members may need correction.
            if held is None or not held.state.live or held.member_record.raw != raw_of(signed):
                member_records.append(open_member_record(signed))
        return member_records, [open_accusation(signed) for signed in message.accusations]

    def apply(
        self,
        member_records: list[MemberRecord],
        accusations: list[OpenAccusation],
        now: float,
        *,
        news: bool,
    ) -> tuple[list[str], list[Effect]]:
        """Returns members of which we know newer adverts, and the effects.

        News is passed on. From a sync, only changes to known members are: members that are new to
        this node are not new to others.
        """
        effects: list[Effect] = []
        older: list[str] = []
        for member_record in member_records:
            held = self._table.roster.get(member_record.peer_id)
            if member_record.peer_id == self._table.me:
                effects += self._presence.met(member_record, now)
            elif held is not None and held.member_record.order > member_record.order:
                older.append(member_record.peer_id)
            elif held is not None and held.member_record.order == member_record.order:
                if not held.state.live:  # the sender does not know that it is gone
                    older.append(member_record.peer_id)
            else:
                effects += self._apply_member_record(
                    member_record, now, spread=news or held is not None
                )
        for accusation in accusations:
            if accusation.subject == self._table.me:
                effects += self._presence.accused(accusation, now)
            else:
                effects += self._apply_accusation(accusation, now)
        return older, effects

    def _apply_member_record(
        self, member_record: MemberRecord, now: float, *, spread: bool
    ) -> list[Effect]:
        held = self._table.roster.get(member_record.peer_id)
        accusations = self._table.accusations(member_record.peer_id)
        changes = self._table.add_member_record(member_record, now)
        if changes is None:
            return []
        if held is not None and member_record.incarnation > held.member_record.incarnation:
            self._packer.refuted(accusations)
            if any(a.accuser == self._table.me for a in accusations):
                self._detector.refuted(member_record.peer_id, now)
        if spread:
            self._news.spread(member_record, now)
        return list(changes)

    def _apply_accusation(self, accusation: OpenAccusation, now: float) -> list[Effect]:
        changes = self._table.add_accusation(accusation, now)
        if changes is None:
            return []
        if accusation.failed:
            self._news.spread(accusation, now)
        self._detector.probe_now(accusation.subject, now)
        return list(changes)

    def asked(self, peer_id: str, data: bytes, now: float) -> list[Effect]:
        """Handles a peer's request; the last effect is the `Reply`.

        Raises:
            MalformedError, ForgedError: no honest peer sends this; nothing of it was applied.
        """
        message = read_request(data)
        if not message.versions.overlaps(self._versions):
            return self._refuse(peer_id, message.versions)
        member_records, accusations = self.verified(message)
        self._detector.request_received(peer_id)
        if message.coordinate is not None:
            self._coordinates.coordinate_received(peer_id, message.coordinate)
        rest = message.kind == Kinds.KIND_SYNC_REST
        older, effects = self.apply(member_records, accusations, now, news=not rest)
        if message.kind == Kinds.KIND_SYNC:
            reply = self._packer.sync_reply(peer_id, message.summary, older)
        else:
            here = self._coordinates.here if message.kind == Kinds.KIND_PROBE else None
            reply = self._packer.probe(Kinds.KIND_PROBE_ACK, peer_id, here, older)
        return [*effects, Reply(reply)]

    def _refuse(self, peer_id: str, theirs: Versions) -> list[Effect]:
        detail = (
            f"this peer speaks gossip version {self._versions}, you speak {theirs}: "
            "upgrade the older of the two"
        )
        ours = (
            f"it speaks gossip version {theirs}, we speak {self._versions}: "
            "upgrade the older of the two"
        )
        reply = write_message(Kinds.KIND_REFUSED, self._versions, detail=detail)
        return [PeerRefused(peer_id, ours), Reply(reply)]
