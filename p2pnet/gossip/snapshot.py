"""Serialises members' signed records, to find the swarm again after a restart. Sans-I/O.

Records are verified when they are read. So tampering with the file can make a node forget members,
but cannot send it to false addresses.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Sequence
from dataclasses import dataclass
from itertools import zip_longest

from p2pnet.base.versioned_files import MessageFormat
from p2pnet.errors import RemoteError
from p2pnet.gossip.gossip_events import Member, State
from p2pnet.gossip.statements import MEMBER_RECORD_BYTES_MAX, MemberRecord, open_member_record
from p2pnet.net.multiaddr import ip_group
from p2pnet.v1 import stored_pb2 as pb

KNOWN_MAX = 256
GONE_MS = 30 * 24 * 3600 * 1000  # how long a member that left or failed is remembered
PEERS_FILE_BYTES_MAX = KNOWN_MAX * (MEMBER_RECORD_BYTES_MAX + 256)
PEERS_FILE = MessageFormat(pb.StoredPeers, b"peer", version=1, bytes_max=PEERS_FILE_BYTES_MAX)


@dataclass(frozen=True, slots=True)
class KnownMember:
    """A remembered member. `heard_at_ms` is the wall-clock time when it was last alive."""

    member_record: MemberRecord
    heard_at_ms: int


def choose(
    members: Iterable[Member],
    me: str,
    now: float,
    wall_ms: int,
    earlier: Iterable[KnownMember] = (),
    first: Container[str] = (),
) -> list[KnownMember]:
    """Chooses up to 256 members to remember for a restart, best first.

    Live members come first, then those that failed or left, since a server that was shut down
    before this node may be the only one that it can dial. Within each class, one member of every IP
    group comes before a second of any, because the peers of a subnet often fail together. Within a
    group, the longest-lived come first, being likely to stay (Maymounkov and Mazieres 2002, section
    2.2), or else the most recently departed.

    Args:
        earlier: the previous choice. The member table forgets members sooner than this list.
        first: members that come before all others, so that strangers cannot crowd them out.
    """
    others = {m.peer_id: m for m in members if m.peer_id != me and m.member_record.addrs}
    live = sorted((m for m in others.values() if m.state.live), key=lambda m: (m.since, m.peer_id))
    here = [KnownMember(m.member_record, wall_ms) for m in live]
    gone = [
        KnownMember(m.member_record, wall_ms - round((now - m.since) * 1000))
        for m in others.values()
        if not m.state.live
    ]
    recent = (k for k in earlier if wall_ms - k.heard_at_ms < GONE_MS and k.member_record.addrs)
    gone += [k for k in recent if k.member_record.peer_id not in others]
    gone.sort(key=lambda k: (-k.heard_at_ms, k.member_record.peer_id))
    best = [*_diverse(here), *_diverse(gone)]
    return sorted(best, key=lambda k: k.member_record.peer_id not in first)[:KNOWN_MAX]


def recalled(known: KnownMember, now: float, wall_ms: int) -> Member:
    """Converts a remembered member to one that has been failed since it was last alive."""
    since = now - max(0, wall_ms - known.heard_at_ms) / 1000
    return Member(known.member_record.peer_id, State.FAILED, known.member_record, since)


def serialise(peers: Sequence[KnownMember]) -> bytes:
    """Serialises up to 256 members for a file."""
    out = pb.StoredPeers()
    for peer in peers[:KNOWN_MAX]:
        out.peers.add(heard_at_ms=peer.heard_at_ms).member_record.CopyFrom(
            peer.member_record.signed
        )
    return PEERS_FILE.seal(out)


def parse(data: bytes) -> tuple[list[KnownMember], int]:
    """Parses a file; returns its members with valid records, and the number of invalid ones.

    Raises:
        LocalError: the file is of another kind or damaged.
    """
    kept = PEERS_FILE.unseal(data)
    found: dict[str, KnownMember] = {}
    for peer in kept.peers[:KNOWN_MAX]:
        try:
            record = open_member_record(peer.member_record)
        except RemoteError:
            continue
        found.setdefault(record.peer_id, KnownMember(record, peer.heard_at_ms))
    return list(found.values()), len(kept.peers) - len(found)


def _diverse(peers: Iterable[KnownMember]) -> list[KnownMember]:
    groups: dict[str, list[KnownMember]] = {}
    for peer in peers:
        record = peer.member_record
        groups.setdefault(ip_group(record.peer_id, record.addrs[0]), []).append(peer)
    rounds = zip_longest(*groups.values())
    return [peer for one_of_each in rounds for peer in one_of_each if peer is not None]
