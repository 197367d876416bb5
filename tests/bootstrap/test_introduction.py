"""Introductions: valid ones are accepted, and anything else in a foreign DHT is rejected."""

from __future__ import annotations

import random
from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st
from scale import examples

from p2pnet.base import keys
from p2pnet.base.keys import KeyPair
from p2pnet.bootstrap.introduction import (
    CHOSEN_MAX,
    ENCODED_BYTES_MAX,
    INTRODUCED_ADDRS_MAX,
    VALID_S_MAX,
    choose,
    make_introduction,
    open_introduction,
    usable,
)
from p2pnet.errors import ForgedError, MalformedError, RemoteError, UsageError
from p2pnet.v1 import common_pb2, control_pb2

NOW_MS = 1_800_000_000_000
KAD = "/p2pnet/kad/1.0.0"
PUBLIC = "/ip4/198.51.99.7/tcp/4001"


def keypair(n: int) -> KeyPair:
    return KeyPair.from_seed(keys.sha256(b"introduction %d" % n))


def made(
    n: int = 1,
    *,
    name: str = "main",
    addr: str = PUBLIC,
    valid_s: int = 120,
    kad: str = KAD,
    wall_ms: int = NOW_MS,
) -> bytes:
    """Node n's serialised introduction."""
    signed = make_introduction(
        keypair(n), name=name, addrs=[addr], kad_protocol=kad, valid_s=valid_s, wall_ms=wall_ms
    )
    return signed.SerializeToString(deterministic=True)


def signed_by(n: int, **fields: object) -> bytes:
    """An introduction signed by node n, with these fields replacing valid ones."""
    peer_id = keypair(n).peer_id
    good: dict[str, object] = {
        "peer_id": peer_id,
        "name": "main",
        "addrs": [f"{PUBLIC}/p2p/{peer_id}"],
        "kad_protocol": KAD,
        "expires_unix_ms": NOW_MS + 60_000,
    }
    body = control_pb2.Introduction(**{**good, **fields})  # type: ignore[arg-type]
    payload = body.SerializeToString(deterministic=True)
    return keypair(n).sign(keys.INTRODUCTION, payload).SerializeToString()


def test_introduction_is_valid_until_it_expires() -> None:
    raw = made(valid_s=120)
    found = open_introduction(raw, "main", NOW_MS)
    assert found.peer_id == keypair(1).peer_id
    assert found.addrs == (f"{PUBLIC}/p2p/{found.peer_id}",)
    assert (found.name, found.kad_protocol) == ("main", KAD)
    assert found.expires_unix_ms == NOW_MS + 120_000
    assert open_introduction(raw, "main", NOW_MS + 119_999) == found
    with pytest.raises(ForgedError, match="has expired"):
        open_introduction(raw, "main", NOW_MS + 120_000)


@pytest.mark.parametrize("valid_s", [0, -1, VALID_S_MAX + 1])
def test_validity_is_at_most_an_hour(valid_s: int) -> None:
    made(valid_s=VALID_S_MAX)
    with pytest.raises(MalformedError, match=f"1 to {VALID_S_MAX} s"):
        made(valid_s=valid_s)


def test_unreachable_node_cannot_introduce_itself() -> None:
    with pytest.raises(UsageError, match="no address"):
        made(addr="/ip4/0.0.0.0/tcp/4001")


@pytest.mark.parametrize("name", ["", "a.b", "a b", "ä", "x" * 65, "a#b", "main\n"])
def test_swarm_name_is_validated(name: str) -> None:
    with pytest.raises(MalformedError, match="not a valid swarm name"):
        made(name=name)
    with pytest.raises(MalformedError, match="not a valid swarm name"):
        open_introduction(signed_by(1, name=name), name, NOW_MS)


@pytest.mark.parametrize(
    ("addrs", "expected"),
    [
        (["/ip4/10.0.0.1/tcp/1", PUBLIC], [PUBLIC, "/ip4/10.0.0.1/tcp/1"]),
        (["/ip4/127.0.0.1/tcp/1", PUBLIC, "/ip6/::1/tcp/1"], [PUBLIC]),
        (["/ip4/127.0.0.1/tcp/1", "/ip6/::1/tcp/2"], ["/ip4/127.0.0.1/tcp/1", "/ip6/::1/tcp/2"]),
        (["/dns4/peer.example/tcp/1", "/dns4/localhost/tcp/1"], ["/dns4/peer.example/tcp/1"]),
        (["/ip4/0.0.0.0/tcp/1", "/ip6/::/tcp/1", "/ip6/fe80::1/tcp/1", "/ip4/10.1.1.1/tcp/0"], []),
        (["/ip4/1.1.1.1/udp/1/quic-v1", "nonsense", "", PUBLIC, PUBLIC], [PUBLIC]),
        ([f"{PUBLIC}/p2p/{keypair(1).peer_id}"], [PUBLIC]),
        ([f"/ip4/10.0.0.{n}/tcp/1" for n in range(40)] + [PUBLIC],
         [PUBLIC] + [f"/ip4/10.0.0.{n}/tcp/1" for n in range(INTRODUCED_ADDRS_MAX - 1)]),
        ([], []),
    ],
)  # fmt: skip
def test_only_addresses_usable_by_other_machines_are_included(
    addrs: list[str], expected: list[str]
) -> None:
    assert usable(addrs) == tuple(expected)


FORGED: dict[str, Callable[[], bytes]] = {
    "in another's name": lambda: signed_by(2, peer_id=keypair(1).peer_id),
    "of another network": lambda: signed_by(1, name="other"),
    "run out": lambda: signed_by(1, expires_unix_ms=NOW_MS),
    "for too long": lambda: signed_by(1, expires_unix_ms=NOW_MS + 1000 * (VALID_S_MAX + 61)),
    "another's address": lambda: signed_by(1, addrs=[f"{PUBLIC}/p2p/{keypair(2).peer_id}"]),
    "nobody's address": lambda: signed_by(1, addrs=[PUBLIC]),
    "changed": lambda: made().replace(b"198.51.99.7", b"198.51.99.8"),
    "for another purpose": lambda: keypair(1).sign(
        keys.MEMBER_RECORD, common_pb2.Signed.FromString(made()).payload
    ).SerializeToString(),
}  # fmt: skip
MALFORMED: dict[str, Callable[[], bytes]] = {
    "nothing": lambda: b"",
    "text": lambda: b"join us",
    "no body": lambda: keypair(1).sign(keys.INTRODUCTION, b"\xff").SerializeToString(),
    "empty body": lambda: keypair(1).sign(keys.INTRODUCTION, b"").SerializeToString(),
    "too long": lambda: made() + bytes(ENCODED_BYTES_MAX),
    "no address": lambda: signed_by(1, addrs=[]),
    "many addresses": lambda: signed_by(
        1, addrs=[
f"/ip4/10.0.0.{n}/tcp/1/p2p/{keypair(1).peer_id}"
for n in range(INTRODUCED_ADDRS_MAX + 1)
]
    ),
    "a long address": lambda: signed_by(
        1, addrs=[f"/dns4/{'.'.join(['a' * 50] * 5)}/tcp/1/p2p/{keypair(1).peer_id}"]
    ),
    "not TCP": lambda: signed_by(1, addrs=["/ip4/1.1.1.1/udp/1"]),
    "no protocol": lambda: signed_by(1, kad_protocol=""),
    "a long protocol": lambda: signed_by(1, kad_protocol="/" * 129),
    "an unprintable protocol": lambda: signed_by(1, kad_protocol="/kad\n\x1b[2J"),
}  # fmt: skip


@pytest.mark.parametrize("what", FORGED)
def test_forged_introduction_is_refused(what: str) -> None:
    with pytest.raises(ForgedError):
        open_introduction(FORGED[what](), "main", NOW_MS)


@pytest.mark.parametrize("what", MALFORMED)
def test_malformed_introduction_is_refused(what: str) -> None:
    with pytest.raises(MalformedError):
        open_introduction(MALFORMED[what](), "main", NOW_MS)


@examples(100, as_written=1000)
@given(raw=st.binary(max_size=400), at=st.integers(0, 250), flipped=st.integers(1, 255))
def test_arbitrary_bytes_raise_only_remote_errors(raw: bytes, at: int, flipped: int) -> None:
    good = bytearray(made())
    good[at % len(good)] ^= flipped
    for each in (raw, bytes(good)):
        with pytest.raises(RemoteError):
            open_introduction(each, "main", NOW_MS)


def test_newest_per_peer_wins_and_garbage_is_counted() -> None:
    raws = [made(1, valid_s=60), made(1, valid_s=90), made(1, valid_s=30), made(2)]
    junk = [b"x", b"y" * 10, made(3, kad="/other/kad"), made(4, name="other")]
    chosen = choose([*junk, *raws], "main", KAD, NOW_MS, random.Random(0))
    found = {one.peer_id: one.expires_unix_ms - NOW_MS for one in chosen.introductions}
    assert found == {keypair(1).peer_id: 90_000, keypair(2).peer_id: 120_000}
    assert sum(chosen.left_out.values()) == len(junk)
    assert chosen.left_out["its swarm needs --kad-protocol /other/kad"] == 1


def test_random_few_are_chosen_from_many() -> None:
    raws = [made(n, valid_s=60 + n) for n in range(40)]
    drawn: set[str] = set()
    for seed in range(20):
        chosen = choose(raws, "main", KAD, NOW_MS, random.Random(seed)).introductions
        assert len({one.peer_id for one in chosen}) == len(chosen) == CHOSEN_MAX
        drawn |= {one.peer_id for one in chosen}
    assert len(drawn) > 35
    first = choose(raws, "main", KAD, NOW_MS, random.Random(3))
    assert first == choose(raws[::-1], "main", KAD, NOW_MS, random.Random(3)), (
        "the input order does not matter"
    )
