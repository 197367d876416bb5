"""Gossip messages: parsing, serialising, and choosing the statements that go into each."""

from __future__ import annotations

import math
import random
from collections.abc import Iterable
from dataclasses import KW_ONLY, dataclass
from itertools import chain

from p2pnet.base.keys import parse_message
from p2pnet.errors import MalformedError
from p2pnet.gossip.gossip_events import State
from p2pnet.gossip.member_ring import RING_DEPTH_MAX, RING_DIGEST_BYTES, Entry, depth_for
from p2pnet.gossip.member_states import MemberStates
from p2pnet.gossip.statements import MemberRecord, OpenAccusation, Versions, read_versions
from p2pnet.gossip.timings import GossipConfig
from p2pnet.gossip.vivaldi import Coordinate, read_coordinate, write_coordinate
from p2pnet.net.varint import frame
from p2pnet.v1 import common_pb2
from p2pnet.v1 import gossip_pb2 as pb
from p2pnet.v1.gossip_pb2 import SyncResult

GOSSIP_BYTES_MAX = 256 << 10
STATEMENTS_MAX = 1024
NO_MESSAGE = "it sent no valid gossip message"
DETAIL_CHARS_MAX = 256
_TAG_BYTES = 4  # a statement's tag and length
_MEMBER_RECORDS_TAG = bytes(
    [pb.GossipMessage.MEMBER_RECORDS_FIELD_NUMBER << 3 | 2]
)  # 2: length-delimited
_ACCUSATIONS_TAG = bytes([pb.GossipMessage.ACCUSATIONS_FIELD_NUMBER << 3 | 2])

Kinds = pb.GossipMessage  # its members KIND_... name the kinds
Kind = pb.GossipMessage.Kind
_REQUESTS = (Kinds.KIND_PROBE, Kinds.KIND_SYNC, Kinds.KIND_NEWS, Kinds.KIND_SYNC_REST)


@dataclass(frozen=True, slots=True)
class Summary:
    """A summary of the sender's live members: one digest per bucket, starting at `first`."""

    depth: int
    first: int
    digests: tuple[bytes, ...]


_NO_SUMMARY = Summary(0, 0, ())


@dataclass(frozen=True, slots=True)
class Message:
    """A parsed message within its size limits. Its statements are not verified yet."""

    kind: Kind
    versions: Versions
    member_records: tuple[common_pb2.Signed, ...]
    accusations: tuple[common_pb2.Signed, ...]
    detail: str
    summary: Summary
    result: SyncResult
    coordinate: Coordinate | None
    missed: str


def read_message(data: bytes) -> Message:
    """Parses a message; raises MalformedError if it is invalid or beyond its limits."""
    if len(data) > GOSSIP_BYTES_MAX:
        raise MalformedError(f"a gossip message of {len(data)} bytes is too long")
    if not data:  # also sent by a peer that is starting or stopping
        raise MalformedError(NO_MESSAGE)
    message = parse_message(pb.GossipMessage, data)
    if len(message.member_records) + len(message.accusations) > STATEMENTS_MAX:
        raise MalformedError("a gossip message has too many statements")
    if len(message.result.told) > 1 << RING_DEPTH_MAX:
        raise MalformedError("a sync has more buckets than a ring")
    return Message(
        kind=message.kind,
        versions=read_versions(message.versions),
        member_records=tuple(message.member_records),
        accusations=tuple(message.accusations),
        detail="".join(c if c.isprintable() else "?" for c in message.detail[:DETAIL_CHARS_MAX]),
        summary=_read_summary(message.summary) if message.HasField("summary") else _NO_SUMMARY,
        result=message.result,
        coordinate=read_coordinate(message.coordinate) if message.HasField("coordinate") else None,
        missed=message.missed,
    )


def read_request(data: bytes) -> Message:
    """Parses a request; raises MalformedError as `read_message`, or if it is not a request."""
    message = read_message(data)
    if message.kind not in _REQUESTS:
        raise MalformedError("a gossip request is neither a probe nor a sync nor news")
    return message


def _read_summary(message: pb.Summary) -> Summary:
    count = len(message.digests) // RING_DIGEST_BYTES
    buckets = 1 << min(message.depth, RING_DEPTH_MAX)
    if (
        message.depth > RING_DEPTH_MAX
        or count * RING_DIGEST_BYTES != len(message.digests)
        or count > buckets
        or message.first >= buckets
    ):
        raise MalformedError("a summary has invalid buckets")
    data = message.digests
    digests = tuple(
        data[at : at + RING_DIGEST_BYTES] for at in range(0, len(data), RING_DIGEST_BYTES)
    )
    return Summary(message.depth, message.first, digests)


def write_message(
    kind: Kind,
    versions: Versions,
    *,
    member_records: Iterable[bytes] = (),
    accusations: Iterable[bytes] = (),
    detail: str = "",
    client: bool = False,
    summary: Summary | None = None,
    result: SyncResult | None = None,
    coordinate: Coordinate | None = None,
    missed: str = "",
) -> bytes:
    """Serialises a message. The caller enforces the size limit (see `StatementBatch`).

    Statements are raw bytes, as returned by `statements.raw_of`.
    """
    head = pb.GossipMessage(
        kind=kind,
        versions=common_pb2.VersionRange(min=versions.min, max=versions.max),
        detail=detail,
        client=client,
        result=result,
        missed=missed,
    )
    if summary is not None:
        head.summary.depth, head.summary.first = summary.depth, summary.first
        head.summary.digests = b"".join(summary.digests)
    if coordinate is not None:
        head.coordinate.CopyFrom(write_coordinate(coordinate))
    # Fields may be in any order (protobuf.dev, "Encoding"), and raw statements are valid field
    # contents, so they need not be parsed.
    parts = [head.SerializeToString()]
    for tag, statements in ((_MEMBER_RECORDS_TAG, member_records), (_ACCUSATIONS_TAG, accusations)):
        for raw in statements:
            parts += (tag, frame(raw))
    return b"".join(parts)


class StatementBatch:
    """Collects raw statements for one message, each once, up to a number of bytes."""

    def __init__(self, budget_bytes: int) -> None:
        self.left_bytes = budget_bytes
        self.member_records: list[bytes] = []
        self.accusations: list[bytes] = []
        self._seen: set[bytes] = set()

    def __len__(self) -> int:
        return len(self._seen)

    def member_record(self, raw: bytes) -> bool:
        """Adds a member record; returns False if it does not fit."""
        return self._pack(self.member_records, raw)

    def accusation(self, raw: bytes) -> bool:
        """Adds an accusation; returns False if it does not fit."""
        return self._pack(self.accusations, raw)

    def room(self, statements: list[bytes]) -> bool:
        """Whether all of these would still fit."""
        size_bytes = sum(len(raw) + _TAG_BYTES for raw in statements)
        return size_bytes <= self.left_bytes and len(self._seen) + len(statements) <= STATEMENTS_MAX

    def _pack(self, into: list[bytes], raw: bytes) -> bool:
        if raw in self._seen:
            return True
        size_bytes = len(raw) + _TAG_BYTES
        if size_bytes > self.left_bytes or len(self._seen) >= STATEMENTS_MAX:
            return False
        self._seen.add(raw)
        self.left_bytes -= size_bytes
        into.append(raw)
        return True


# Rumours: news that is sent a limited number of times

# (subject, "") for a member record, (subject, accuser) for an accusation
Key = tuple[str, str]


class Rumours:
    """A bounded retransmission queue of raw statements. A newer one replaces its predecessor."""

    def __init__(self, count_max: int) -> None:
        self._count_max = count_max
        self._left: dict[Key, int] = {}  # remaining sends; oldest first
        self._levels: dict[int, dict[Key, bytes]] = {}  # the statements by remaining sends

    def __len__(self) -> int:
        return len(self._left)

    def add(self, key: Key, raw: bytes, sends: int) -> None:
        """Adds a statement to be sent `sends` times; evicts the oldest if full."""
        self.discard(key)
        if len(self._left) >= self._count_max:
            self.discard(next(iter(self._left)))
        self._left[key] = sends
        self._levels.setdefault(sends, {})[key] = raw

    def discard(self, key: Key) -> None:
        """Removes a statement that is no longer true."""
        left = self._left.pop(key, None)
        if left is not None:
            self._drop(key, left)

    def next_statements(self, budget_bytes: int) -> list[tuple[Key, bytes]]:
        """Takes the statements for one message, least sent first, and counts them as sent."""
        taken: list[tuple[Key, bytes]] = []
        levels = (self._levels[left].items() for left in sorted(self._levels, reverse=True))
        for key, raw in chain.from_iterable(levels):
            if len(raw) > budget_bytes:
                break
            budget_bytes -= len(raw)
            taken.append((key, raw))
        for key, raw in taken:
            left = self._left[key]
            self._drop(key, left)
            if left > 1:
                self._left[key] = left - 1
                self._levels.setdefault(left - 1, {})[key] = raw
            else:
                del self._left[key]
        return taken

    def _drop(self, key: Key, left: int) -> None:
        level = self._levels[left]
        del level[key]
        if not level:
            del self._levels[left]


# Composing messages from known members and rumours, within limits

_MORE_SENDS = 4
_COARSE = 4  # compare digests only if a peer's bucket spans at most this many of ours


@dataclass(eq=False)
class MessageBuilder:
    """Builds each kind of gossip message from the member table and the rumours."""

    config: GossipConfig
    table: MemberStates
    rng: random.Random
    versions: Versions
    _: KW_ONLY
    client: bool

    def __post_init__(self) -> None:
        self._rumours = Rumours(self.config.rumours_max)

    def spread(self, statement: MemberRecord | OpenAccusation) -> None:
        """Queues a statement as a rumour, to be included in a number of later messages."""
        # If each member sends it ln n + c times, some member misses it with a probability of
        # e**-c (Kermarrec, Massoulie, Ganesh, TPDS 2003); syncs repair that.
        sends = math.ceil(math.log(self.table.roster.live + 1)) + _MORE_SENDS
        if isinstance(statement, MemberRecord):
            self._rumours.add((statement.peer_id, ""), statement.raw, sends)
        else:
            self._rumours.add((statement.subject, statement.accuser), statement.raw, sends)

    def refuted(self, accusations: Iterable[OpenAccusation]) -> None:
        """Stops sending refuted accusations."""
        for accusation in accusations:
            self._rumours.discard((accusation.subject, accusation.accuser))

    def probe(
        self,
        kind: Kind,
        peer_id: str,
        here: Coordinate | None = None,
        newer: Iterable[str] = (),
    ) -> bytes:
        """A probe or its reply, with the accusations against the receiver and piggybacked news.

        `newer` lists the members whose records the receiver has in outdated versions.
        """
        batch = self._batch()
        self._add_member(batch, peer_id)
        for outdated in newer:
            self._add_member(batch, outdated, record=True)
        self._add_news(batch, self.config.piggyback_bytes_max)
        return self._serialise(kind, batch, coordinate=here)

    def news(self, first: Iterable[str] = ()) -> bytes | None:
        """A message with the members `first` and as much news as fits; None if it is empty."""
        batch = self._batch(*first)
        self._add_news(batch, batch.left_bytes)
        return self._serialise(Kinds.KIND_NEWS, batch) if batch else None

    def accusation(self, accusation: OpenAccusation) -> bytes:
        batch = self._batch()
        batch.accusation(accusation.raw)
        return self._serialise(Kinds.KIND_NEWS, batch)

    def summary(self, first: int, depth: int) -> Summary:
        """Digests of the buckets from `first` on, as many as fit into a message."""
        count = min(1 << depth, self.config.digests_max)
        first %= 1 << depth
        digests = self.table.roster.digests
        indexes = ((first + step) % (1 << depth) for step in range(count))
        return Summary(depth, first, tuple(digests.get(depth, index) for index in indexes))

    def sync(self, peer_id: str, summary: Summary) -> bytes:
        """An anti-entropy request, with our own record and what we know about the receiver."""
        return self._serialise(
            Kinds.KIND_SYNC, self._batch(self.table.me, peer_id), summary=summary
        )

    def sync_reply(self, peer_id: str, theirs: Summary, older: Iterable[str]) -> bytes:
        """An anti-entropy reply, with our members in the buckets whose digests differ."""
        batch = self._batch(self.table.me, peer_id, *older)
        result = self._add_differences(batch, theirs)
        return self._serialise(Kinds.KIND_SYNC_REPLY, batch, result=result)

    def missing_statements(
        self, depth: int, told: Iterable[int], theirs: set[bytes]
    ) -> bytes | None:
        """A message with the statements that the peer lacks in these buckets; None if none.

        `theirs` are all the statements that the peer has sent for these buckets. A client sends
        this too: the reply is how it learns that a member has left or failed.
        """
        batch = StatementBatch(self.config.statements_bytes_max)
        for index in told:
            for entry in self.table.roster.live_within(depth, index):
                if entry.record.raw not in theirs:
                    batch.member_record(entry.record.raw)
                for accusation in entry.accusations:
                    if accusation.failed and accusation.raw not in theirs:
                        batch.accusation(accusation.raw)
        return self._serialise(Kinds.KIND_SYNC_REST, batch) if batch else None

    def _batch(self, *members: str) -> StatementBatch:
        """A new batch that starts with the records of these members and their accusations."""
        # A client spreads no statements, so its batches have no room.
        batch = StatementBatch(0 if self.client else self.config.statements_bytes_max)
        for peer_id in members:
            self._add_member(batch, peer_id, record=True)
        return batch

    def _add_differences(self, batch: StatementBatch, theirs: Summary) -> SyncResult:
        live = self.table.roster.live
        if self.client:
            return SyncResult(members=live)
        # A peer that knows few members has coarse buckets; split them so that each part fits.
        depth = max(theirs.depth, depth_for(live))
        finer = 1 << (depth - theirs.depth)
        told: list[int] = []
        for step, digest in enumerate(theirs.digests):
            index = (theirs.first + step) % (1 << theirs.depth)
            # The digest of a large part of a large ring is expensive, and unlikely to match.
            if finer <= _COARSE and self.table.roster.digests.get(theirs.depth, index) == digest:
                continue
            for part in range(index * finer, (index + 1) * finer):
                if not self._add_bucket(batch, depth, part):
                    return SyncResult(told=told, more=True, members=live)
            told.append(index)
        return SyncResult(told=told, members=live)

    def _add_bucket(self, batch: StatementBatch, depth: int, index: int) -> bool:
        """Adds a bucket's members. If they exceed a message, adds the newest and random ones."""
        entries = self.table.roster.live_within(depth, index)
        statements = [s for entry in entries for s in _statements(entry)]
        fits = batch.room(statements)
        if not fits and batch.left_bytes > self.config.statements_bytes_max // 2:
            newest = sorted(entries, key=lambda entry: -entry.since)[: len(entries) // 4]
            entries = newest + self.rng.sample(entries, len(entries))
        elif not fits:
            return False
        for entry in entries:
            batch.member_record(entry.record.raw)
            for raw in _statements(entry)[1:]:
                batch.accusation(raw)
        return fits

    def _add_news(self, batch: StatementBatch, budget_bytes: int) -> None:
        budget_bytes = min(budget_bytes, batch.left_bytes)
        for (_, accuser), raw in self._rumours.next_statements(budget_bytes):
            (batch.accusation if accuser else batch.member_record)(raw)

    def _add_member(self, batch: StatementBatch, peer_id: str, *, record: bool = False) -> None:
        # Adds a member's accusations, and its record if requested or if it has left.
        entry = self.table.roster.get(peer_id)
        if entry is None:
            return
        if record or entry.state is State.LEFT:
            batch.member_record(entry.record.raw)
        for accusation in entry.accusations:
            batch.accusation(accusation.raw)

    def _serialise(
        self,
        kind: Kind,
        batch: StatementBatch,
        *,
        summary: Summary | None = None,
        result: SyncResult | None = None,
        coordinate: Coordinate | None = None,
    ) -> bytes:
        return write_message(
            kind,
            self.versions,
            member_records=batch.member_records,
            accusations=batch.accusations,
            client=self.client,
            summary=summary,
            result=result,
            coordinate=coordinate,
        )


def _statements(entry: Entry) -> list[bytes]:
    return [entry.record.raw, *(a.raw for a in entry.accusations if a.failed)]
