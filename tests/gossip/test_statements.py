"""Member records, accusations and messages: round trips, bounds, forgeries and arbitrary bytes."""

from __future__ import annotations

import math
from collections.abc import Callable

import pytest
from gossip_world import keypair
from hypothesis import given
from hypothesis import strategies as st
from scale import examples

from p2pnet.base import keys
from p2pnet.errors import ForgedError, MalformedError
from p2pnet.gossip.messages import (
    GOSSIP_BYTES_MAX,
    STATEMENTS_MAX,
    Kinds,
    StatementBatch,
    read_message,
    write_message,
)
from p2pnet.gossip.statements import (
    INCARNATION_MAX,
    Capabilities,
    Versions,
    build_accusation,
    build_member_record,
    open_accusation,
    open_member_record,
)
from p2pnet.gossip.vivaldi import AXES
from p2pnet.v1 import common_pb2, gossip_pb2

ALICE, BOB = keypair(1), keypair(2)
CAPABILITIES = Capabilities(2.5, 1 << 33, 5, "x86_64", ("cpu", "cuda:0 NVIDIA X"), 66.5, 2, True)


def plain(**changes: object) -> gossip_pb2.MemberRecord:
    values: dict[str, object] = {
        "peer_id": ALICE.peer_id,
        "incarnation": 5,
        "presence": gossip_pb2.PRESENCE_HERE,
        "versions": common_pb2.VersionRange(min=1, max=1),
    }
    return gossip_pb2.MemberRecord(**{**values, **changes})  # type: ignore[arg-type]


def signed(member_record: gossip_pb2.MemberRecord) -> common_pb2.Signed:
    return ALICE.sign(keys.MEMBER_RECORD, member_record.SerializeToString(deterministic=True))


def test_member_record_round_trips() -> None:
    built = build_member_record(
        ALICE,
        incarnation=7,
        sequence=3,
        addrs=("/ip4/1.2.3.4/tcp/5",),
        grpc_targets=("1.2.3.4:6",),
        grpc_certificate=b"der",
        capabilities=CAPABILITIES,
        versions=Versions(1, 4),
    )
    opened = open_member_record(built.signed)
    assert opened == built
    assert opened.peer_id == ALICE.peer_id
    assert opened.capabilities == CAPABILITIES
    assert (opened.incarnation, opened.sequence, opened.left) == (7, 3, False)
    spoken = gossip_pb2.MemberRecord.FromString(opened.signed.payload).versions
    assert (spoken.min, spoken.max) == (1, 4)
    assert opened.grpc_certificate == b"der"


def test_our_excess_addresses_are_dropped() -> None:
    addrs = tuple(f"/ip4/1.2.3.4/tcp/{port}" for port in range(1, 30))
    assert build_member_record(ALICE, incarnation=1, sequence=0, addrs=addrs).addrs == addrs[:16]


def test_leaving_ends_an_incarnation() -> None:
    def order(incarnation: int, sequence: int, left: bool) -> tuple[int, bool, int]:
        return build_member_record(
            ALICE, incarnation=incarnation, sequence=sequence, left=left
        ).order

    assert order(1, 9, False) < order(1, 2, True) < order(2, 0, False)
    assert order(1, 1, False) < order(1, 2, False)


@pytest.mark.parametrize(
    "changes",
    [
        {"presence": gossip_pb2.PRESENCE_UNSPECIFIED},
        {"presence": 77},
        {"incarnation": 0},
        {"incarnation": INCARNATION_MAX + 1},
        {"sequence": INCARNATION_MAX + 1},
        {"addrs": ["/ip4/1.2.3.4/tcp/1"] * 17},
        {"addrs": ["x" * 257]},
        {"addrs": ["/ip4/\x1b[31m"]},
        {"grpc_targets": ["h:1"] * 9},
        {"grpc_certificate": bytes(4097)},
        {"capabilities": gossip_pb2.Capabilities(name="x" * 33)},
        {"versions": common_pb2.VersionRange(min=0, max=1)},
        {"versions": common_pb2.VersionRange(min=2, max=1)},
        {"capabilities": gossip_pb2.Capabilities(cpus=math.nan)},
        {"capabilities": gossip_pb2.Capabilities(cpus=-1.0)},
        {"capabilities": gossip_pb2.Capabilities(matmul_gflops=math.inf)},
        {"capabilities": gossip_pb2.Capabilities(devices=["d"] * 17)},
        {"capabilities": gossip_pb2.Capabilities(arch="a" * 33)},
        {"grpc_certificate": bytes(4096), "addrs": ["x" * 256] * 16, "grpc_targets": ["é" * 64]},
    ],
    ids=lambda changes: str(changes)[:48],
)
def test_member_record_out_of_bounds_is_malformed(changes: dict[str, object]) -> None:
    if len(changes) == 3:  # each is within its own bound, but together they are too large
        changes = {**changes, "grpc_targets": ["y" * 256] * 8}
        member_record = plain(**changes)
        member_record.capabilities.devices.extend(["d" * 128] * 16)
        assert len(signed(member_record).payload) > 8 << 10
        with pytest.raises(MalformedError):
            open_member_record(signed(member_record))
        return
    with pytest.raises(MalformedError):
        open_member_record(signed(plain(**changes)))


def test_member_record_in_another_peers_name_is_forged() -> None:
    with pytest.raises(ForgedError):
        open_member_record(signed(plain(peer_id=BOB.peer_id)))


def test_changed_record_or_one_signed_for_another_domain_is_forged() -> None:
    good = signed(plain())
    changed = common_pb2.Signed(
        payload=plain(incarnation=6).SerializeToString(deterministic=True),
        public_key=good.public_key,
        signature=good.signature,
    )
    elsewhere = ALICE.sign(keys.RECORD, good.payload)
    for bad in (changed, elsewhere):
        with pytest.raises(ForgedError):
            open_member_record(bad)


def test_a_stored_record_with_unused_capabilities_opens() -> None:
    """Protobuf moves unknown fields to the end, so removing one would break the canonical form."""
    # Fields 12, 19, 26, 31, 35, 36, 40, 45 and 47, then `disk_bytes`, as version 0.6.0 signed them.
    stored = bytes.fromhex("6001 980101 d00101 f80101 980201 a00205 c00201 e80202 f80203 800307")
    record = plain(capabilities=gossip_pb2.Capabilities.FromString(stored))
    assert stored in signed(record).payload
    assert open_member_record(signed(record)).capabilities.disk_bytes == 7


def test_non_canonical_statement_is_malformed() -> None:
    payload = plain().SerializeToString(deterministic=True)
    twice = ALICE.sign(keys.MEMBER_RECORD, payload + plain().SerializeToString(deterministic=True))
    with pytest.raises(MalformedError):
        open_member_record(twice)


def test_record_with_fields_of_another_release_is_accepted() -> None:
    """Stored records have fields that were removed since, between those that remain."""
    agent, coordinate = b"\x52\x06p2pnet", gossip_pb2.Coordinate(axes=[0.0] * AXES, error=1.0)
    last = gossip_pb2.MemberRecord(coordinate=coordinate).SerializeToString()
    signed = ALICE.sign(keys.MEMBER_RECORD, plain().SerializeToString() + agent + last)
    assert open_member_record(signed).signed == signed


def test_accusation_round_trips_and_names_its_author() -> None:
    built = build_accusation(ALICE, BOB.peer_id, incarnation=4, failed=True)
    assert open_accusation(common_pb2.Signed.FromString(built.raw)) == built
    assert (built.accuser, built.subject) == (ALICE.peer_id, BOB.peer_id)
    forged = gossip_pb2.Accusation(accuser=BOB.peer_id, subject=keypair(3).peer_id, incarnation=1)
    with pytest.raises(ForgedError):
        open_accusation(ALICE.sign(keys.ACCUSATION, forged.SerializeToString(deterministic=True)))


@pytest.mark.parametrize(
    ("subject", "incarnation"),
    [(ALICE.peer_id, 1), ("", 1), ("x" * 300, 1), ("0OIl", 1), (BOB.peer_id, 0)],
)
def test_an_accusation_out_of_bounds_is_malformed(subject: str, incarnation: int) -> None:
    bad = gossip_pb2.Accusation(accuser=ALICE.peer_id, subject=subject, incarnation=incarnation)
    with pytest.raises(MalformedError):
        open_accusation(ALICE.sign(keys.ACCUSATION, bad.SerializeToString(deterministic=True)))


def test_messages_are_bounded() -> None:
    with pytest.raises(MalformedError):
        read_message(bytes(GOSSIP_BYTES_MAX + 1))
    many = [b""] * (STATEMENTS_MAX + 1)
    with pytest.raises(MalformedError):
        read_message(write_message(Kinds.KIND_NEWS, Versions(), accusations=many))
    with pytest.raises(MalformedError):
        read_message(b"")  # no versions


def test_message_detail_is_made_printable_and_short() -> None:
    detail = read_message(
        write_message(Kinds.KIND_REFUSED, Versions(), detail="\x1b[2J" + "x" * 999)
    ).detail
    assert detail.isprintable()
    assert len(detail) == 256


def test_batch_respects_its_size_and_has_no_duplicates() -> None:
    member_record = build_member_record(ALICE, incarnation=1, sequence=0).raw
    parcel = StatementBatch(len(member_record) + 20)
    assert parcel.member_record(member_record)
    assert parcel.member_record(member_record)
    assert len(parcel.member_records) == 1
    assert not parcel.accusation(
        build_accusation(ALICE, BOB.peer_id, incarnation=1, failed=True).raw
    )


OPENERS: list[tuple[bytes, Callable[[common_pb2.Signed], object]]] = [
    (keys.MEMBER_RECORD, open_member_record),
    (keys.ACCUSATION, open_accusation),
]


@examples(30, as_written=80)
@given(st.binary(max_size=400), st.sampled_from([0, 1]), st.booleans())
def test_arbitrary_bytes_raise_only_documented_errors(
    payload: bytes, which: int, well_signed: bool
) -> None:
    domain, opener = OPENERS[which]
    statement = (
        ALICE.sign(domain, payload)
        if well_signed
        else common_pb2.Signed(payload=payload, public_key=payload[:32], signature=payload[:64])
    )
    with pytest.raises((MalformedError, ForgedError)):
        opener(statement)


@examples(30, as_written=80)
@given(st.integers(0, 10_000), st.integers(1, 255))
def test_a_flipped_byte_never_passes_and_never_raises_anything_else(at: int, flip: int) -> None:
    data = bytearray(
        build_member_record(
            ALICE, incarnation=1, sequence=0, capabilities=CAPABILITIES
        ).signed.payload
    )
    data[at % len(data)] ^= flip
    honest = build_member_record(ALICE, incarnation=1, sequence=0, capabilities=CAPABILITIES).signed
    tampered = common_pb2.Signed(
        payload=bytes(data), public_key=honest.public_key, signature=honest.signature
    )
    with pytest.raises(ForgedError):
        open_member_record(tampered)
    try:
        # validly signed, with arbitrary content
        open_member_record(ALICE.sign(keys.MEMBER_RECORD, bytes(data)))
    except (MalformedError, ForgedError):
        pass


@examples(50, as_written=200)
@given(st.binary(max_size=300))
def test_any_message_parses_or_is_malformed(data: bytes) -> None:
    try:
        read_message(data)
    except MalformedError:
        pass
