"""Saves members' signed adverts to disk, to find the swarm again after a restart. Pure.

Adverts are verified when they are read. So somebody who changes the file can make a node forget
members, but not send it to false addresses.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import zip_longest

from p2pnet.base.versioned_files import seal, unseal_message
from p2pnet.errors import RemoteError
from p2pnet.gossip.gossip_events import Member, State
from p2pnet.gossip.statements import MEMBER_RECORD_BYTES_MAX, MemberRecord, open_member_record
from p2pnet.net.multiaddr import GroupOf, ip_group
from p2pnet.v1 import kept_pb2 as pb

KIND = b"peer"
VERSION = 1
KNOWN_MAX = 256
GONE_MS = 30 * 24 * 3600 * 1000  # for which a member that left or failed is remembered
FILE_BYTES_MAX = KNOWN_MAX * (MEMBER_RECORD_BYTES_MAX + 256)


@dataclass(frozen=True, slots=True)
class Known:
    """A remembered member. `heard_at_ms`: when it was last alive, by the wall clock."""

    member_record: MemberRecord
    heard_at_ms: int


def choose(
    members: Iterable[Member],
    me: str,
    now: float,
    wall_ms: int,
    earlier: Iterable[Known] = (),
    group_of: GroupOf = ip_group,
) -> list[Known]:
    """The members to remember for a restart, best first, at most 256.

    Live members come before those that failed or left: a server that was shut down before this
    node may be the only one that it can dial. Within these, one of each IP group comes before a
    second of any, as the peers of a subnet often fail together. Within a group, those come first
    that have been alive for longest, and so will probably stay (Maymounkov and Mazieres 2002,
    section 2.2), or that went last.

    Args:
        earlier: those chosen before. The membership forgets them sooner than this list.
    """
    others = {m.peer_id: m for m in members if m.peer_id != me and m.member_record.addrs}
    live = sorted((m for m in others.values() if m.state.live), key=lambda m: (m.since, m.peer_id))
    here = [Known(m.member_record, wall_ms) for m in live]
    gone = [
        Known(m.member_record, wall_ms - round((now - m.since) * 1000))
        for m in others.values()
        if not m.state.live
    ]
    gone += [
        k
        for k in earlier
        if k.member_record.peer_id not in others
        and k.member_record.addrs
        and wall_ms - k.heard_at_ms < GONE_MS
    ]
    gone.sort(key=lambda k: (-k.heard_at_ms, k.member_record.peer_id))
    return [*_diverse(here, group_of), *_diverse(gone, group_of)][:KNOWN_MAX]


def recalled(known: Known, now: float, wall_ms: int) -> Member:
    """A remembered member, as failed since it was last alive."""
    since = now - max(0, wall_ms - known.heard_at_ms) / 1000
    return Member(known.member_record.peer_id, State.FAILED, known.member_record, since)


def serialise(peers: Sequence[Known]) -> bytes:
    """The content of a file with at most 256 of them."""
    out = pb.KeptPeers()
    for peer in peers[:KNOWN_MAX]:
        out.peers.add(heard_at_ms=peer.heard_at_ms).advert.CopyFrom(peer.member_record.signed)
    return seal(KIND, VERSION, out.SerializeToString())


def parse(data: bytes) -> tuple[list[Known], int]:
    """The members with valid adverts in a file, in order, and the number of invalid ones.

    Raises:
        LocalError: says whether it is another kind of file or damaged.
    """
    kept = unseal_message(pb.KeptPeers, KIND, VERSION, data, FILE_BYTES_MAX)
    found: dict[str, Known] = {}
    for peer in kept.peers[:KNOWN_MAX]:
        try:
            member_record = open_member_record(peer.advert)
        except RemoteError:
            continue
        found.setdefault(member_record.peer_id, Known(member_record, peer.heard_at_ms))
    return list(found.values()), len(kept.peers) - len(found)


def _diverse(peers: Iterable[Known], group_of: GroupOf) -> list[Known]:
    groups: dict[str, list[Known]] = {}
    for peer in peers:
        groups.setdefault(
            group_of(peer.member_record.peer_id, peer.member_record.addrs[0]), []
        ).append(peer)
    rounds = zip_longest(*groups.values())
    return [peer for one_of_each in rounds for peer in one_of_each if peer is not None]
