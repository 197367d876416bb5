"""Handles the gossip requests and statements that other peers send."""

from __future__ import annotations

from p2pnet.base.keys import peer_id_of
from p2pnet.gossip.dissemination import News, Sender, Shared
from p2pnet.gossip.gossip_events import Effect, PeerRefused, Reply
from p2pnet.gossip.local_member import LocalMember
from p2pnet.gossip.messages import Kinds, Message, read_request, write_message
from p2pnet.gossip.statements import (
    MemberRecord,
    OpenAccusation,
    Versions,
    open_accusation,
    open_member_record,
    raw_of,
)


class Receiver(Sender):
    """Verifies and applies received statements. Those about this node go to `LocalMember`.

    A request is answered with the statements that its sender lacks.
    """

    def __init__(self, shared: Shared, news: News, local: LocalMember) -> None:
        super().__init__(shared)
        self._versions = shared.builder.versions
        self._news, self._local = news, local

    def verified(self, message: Message) -> tuple[list[MemberRecord], list[OpenAccusation]]:
        """Verifies a message's statements, skipping member records that are already known.

        Raises:
            MalformedError, ForgedError: a statement is invalid.
        """
        member_records = []
        for signed in message.member_records:
            known = self._table.roster.get(peer_id_of(signed.public_key))
            # Known records are already verified; a sender's view of a departed member may need
            # correcting.
            if known is None or not known.state.live or known.record.raw != raw_of(signed):
                member_records.append(open_member_record(signed))
        return member_records, [open_accusation(signed) for signed in message.accusations]

    def apply(
        self,
        records: list[MemberRecord],
        accusations: list[OpenAccusation],
        now: float,
        *,
        news: bool,
    ) -> tuple[list[str], list[Effect]]:
        """Applies statements; returns the members that the sender is outdated on, and effects.

        News is forwarded. From a sync, only changes to known members are forwarded, because members
        that are new to this node are not new to others.
        """
        effects: list[Effect] = []
        older: list[str] = []
        for record in records:
            known = self._table.roster.get(record.peer_id)
            if record.peer_id == self._table.me:
                effects += self._local.met(record, now)
            elif known is not None and known.record.order > record.order:
                older.append(record.peer_id)
            elif known is not None and known.record.order == record.order:
                if not known.state.live:  # the sender does not know that this member is gone
                    older.append(record.peer_id)
            else:
                effects += self._apply_record(record, now, news=news)
        convicted = self._local.is_convicted_by(accusations)
        for accusation in accusations:
            if accusation.subject == self._table.me:
                effects += self._local.accused(accusation, now, convicted)
            else:
                effects += self._apply_accusation(accusation, now)
        return older, effects

    def _apply_record(self, record: MemberRecord, now: float, *, news: bool) -> list[Effect]:
        known = self._table.roster.get(record.peer_id)
        changes = self._table.add_member_record(record, now)
        if changes is None:
            return []
        if known is not None and record.incarnation > known.record.incarnation:
            self._builder.refuted(known.accusations)
            if any(a.accuser == self._table.me for a in known.accusations):
                self._detector.refuted(record.peer_id, now)
        if news or known is not None:
            self._news.spread(record, now)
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
        if message.missed and self._table.roster.get(peer_id) is not None:
            self._detector.alerted(message.missed, now)
        if message.coordinate is not None:
            self._coordinates.coordinate_received(peer_id, message.coordinate)
        rest = message.kind == Kinds.KIND_SYNC_REST
        older, effects = self.apply(member_records, accusations, now, news=not rest)
        if message.kind == Kinds.KIND_SYNC:
            reply = self._builder.sync_reply(peer_id, message.summary, older)
        else:
            here = self._coordinates.here if message.kind == Kinds.KIND_PROBE else None
            reply = self._builder.probe(Kinds.KIND_PROBE_ACK, peer_id, here, older)
        return [*effects, Reply(reply)]

    def _refuse(self, peer_id: str, theirs: Versions) -> list[Effect]:
        """Both sides' users read the same sentence, since either may have the older p2pnet."""
        older, newer = sorted((self._versions, theirs), key=lambda versions: versions.max)
        detail = (
            f"one of the two machines speaks protocol version {older}, and the other {newer}: "
            "update p2pnet on the one with the lower `p2pnet --version`"
        )
        reply = write_message(Kinds.KIND_REFUSED, self._versions, detail=detail)
        return [PeerRefused(peer_id, detail), Reply(reply)]
