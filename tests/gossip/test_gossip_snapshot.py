"""The cache of signed member records: which members it keeps, and that tampering is detected."""

from __future__ import annotations

import pytest
from gossip_world import keypair

from p2pnet.base.versioned_files import seal, unseal
from p2pnet.errors import LocalError
from p2pnet.gossip import snapshot
from p2pnet.gossip.gossip_events import Member, State
from p2pnet.gossip.snapshot import KNOWN_MAX, KnownMember, choose, parse, recalled, serialise
from p2pnet.gossip.statements import Capabilities, MemberRecord, build_member_record
from p2pnet.v1 import stored_pb2 as pb

ME = keypair(0).peer_id


def member_record(n: int, *, addr: str = "", left: bool = False) -> MemberRecord:
    """Peer n's signed record."""
    addrs = (addr or f"/ip4/192.0.2.{n % 250}/tcp/{4000 + n}",)
    return build_member_record(
        keypair(n), incarnation=1 + n, sequence=0, left=left, addrs=addrs,
        capabilities=Capabilities(cpus=2.0),
    )  # fmt: skip


def member(n: int, state: State = State.ALIVE, *, since: float = 0.0, addr: str = "") -> Member:
    """Peer n as a member in another node's table."""
    record = member_record(n, addr=addr, left=state is State.LEFT)
    return Member(keypair(n).peer_id, state, record, since)


def numbers(members: list[Member]) -> list[int]:
    """The numbers of the members that are chosen, best first."""
    by_id = {keypair(n).peer_id: n for n in range(40)}
    return [by_id[k.member_record.peer_id] for k in choose(members, ME, 100.0, 10**6)]


def kept(*ns: int) -> list[KnownMember]:
    """These peers as remembered members."""
    return [KnownMember(member_record(n), 1000 + n) for n in ns]


def test_live_members_come_before_those_that_failed_or_left() -> None:
    members = [
        member(1, State.FAILED, since=5.0),
        member(2, State.LEFT, since=6.0),
        member(3, since=9.0),
        member(4, State.SUSPECT, since=1.0),
        member(5, State.FAILED, since=8.0),
        Member(ME, State.ALIVE, member_record(0), 0.0),
    ]
    assert numbers(members) == [4, 3, 5, 2, 1]


def test_strangers_in_many_subnets_do_not_crowd_out_a_trusted_node(monkeypatch) -> None:
    monkeypatch.setattr(snapshot, "KNOWN_MAX", 4)
    strangers = [member(n, addr=f"/ip4/8.8.{n}.1/tcp/1") for n in range(2, 8)]
    trusted = member(1, State.FAILED)
    for first in ((), (trusted.peer_id,)):
        chosen = choose([*strangers, trusted], ME, 100.0, 10**6, first=first)
        assert len(chosen) == 4
        assert (chosen[0].member_record == trusted.member_record) == bool(first)


def test_members_that_the_membership_has_forgotten_are_kept_for_a_month() -> None:
    earlier = [
        KnownMember(member_record(1, left=True), 1001),
        KnownMember(member_record(2), 1000),
        KnownMember(member_record(3), 1001),
    ]
    wall_ms = 1000 + snapshot.GONE_MS
    chosen = choose([member(3)], ME, 100.0, wall_ms, earlier)
    assert chosen == [KnownMember(member_record(3), wall_ms), earlier[0]]
    assert parse(serialise(chosen)) == (chosen, 0)


def test_one_member_per_ip_group_comes_before_a_second_of_any() -> None:
    members = [member(n, since=float(n), addr=f"/ip4/8.8.8.{n}/tcp/1") for n in range(1, 20)]
    members += [member(20 + n, since=100.0, addr=f"/ip4/9.9.{n}.1/tcp/1") for n in range(5)]
    assert sorted(numbers(members)[:6]) == [1, 20, 21, 22, 23, 24]


def test_number_of_members_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshot, "KNOWN_MAX", 10)
    assert len(numbers([member(n) for n in range(1, 40)])) == 10
    assert len(parse(serialise(kept(*range(40))))[0]) == 10


def test_file_round_trip() -> None:
    peers = kept(*range(5))
    found, dropped = parse(serialise(peers))
    assert (found, dropped) == (peers, 0)
    assert [k.member_record.signed for k in found] == [k.member_record.signed for k in peers]
    assert KNOWN_MAX == 256


def test_time_when_a_member_was_last_alive_is_kept() -> None:
    members = [member(1, since=50.0), member(2, State.FAILED, since=70.0)]
    chosen = choose(members, ME, 100.0, 1_000_000)
    assert [k.heard_at_ms for k in chosen] == [1_000_000, 970_000]
    back = [recalled(k, 5.0, 1_060_000) for k in chosen]
    assert [(m.state, m.since) for m in back] == [(State.FAILED, -55.0), (State.FAILED, -85.0)]
    assert recalled(chosen[0], 5.0, 0).since == 5.0, "a clock that went back"


def test_tampered_records_are_dropped() -> None:
    file = pb.StoredPeers.FromString(
        unseal(snapshot.PEERS_FILE.kind, 1, serialise(kept(*range(6))))
    )
    member_records = [peer.member_record for peer in file.peers]
    # A changed address; another peer's signature; another domain; not a member record.
    member_records[1].payload = member_record(1, addr="/ip4/203.0.113.66/tcp/6666").signed.payload
    member_records[2].CopyFrom(keypair(7).sign(b"p2pnet/v1/advert", member_records[2].payload))
    member_records[3].CopyFrom(keypair(3).sign(b"p2pnet/v1/record", member_records[3].payload))
    member_records[4].payload = b"\xff"
    file.peers.add().member_record.CopyFrom(member_records[5])
    found, dropped = parse(seal(snapshot.PEERS_FILE.kind, 1, file.SerializeToString()))
    assert found == kept(0, 5)
    assert dropped == 5


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b'["/ip4/192.0.2.1/tcp/1"]',
        seal(b"dht", 1, b""),
        seal(snapshot.PEERS_FILE.kind, 9, b""),
        seal(snapshot.PEERS_FILE.kind, 1, b"\xff"),
        serialise(kept(1))[:-1],
        bytes(snapshot.PEERS_FILE_BYTES_MAX + 1),
    ],
    ids=["empty", "json", "another", "version", "body", "cut", "long"],
)
def test_damaged_or_foreign_file_is_reported(data: bytes) -> None:
    with pytest.raises(LocalError, match=r"^it "):
        parse(data)
