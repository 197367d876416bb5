"""The lookup returns valid introductions, and nothing else that a hivemind swarm stores."""

from __future__ import annotations

import random

from p2pnet.base.keys import KeyPair, sha256
from p2pnet.bootstrap.introduction import ENCODED_BYTES_MAX, make_introduction
from p2pnet.hivemind.swarm.lookup import FOUND_MAX, introductions

NOW_MS = 1_800_000_000_000


def made(number: int, name: str = "main") -> bytes:
    """A node's serialized introduction."""
    signed = make_introduction(
        KeyPair.from_seed(sha256(b"introduction %d" % number)),
        name=name,
        addrs=["/ip4/198.51.99.7/tcp/4001"],
        kad_protocol="/p2pnet/kad/1.0.0",
        valid_s=120,
        wall_ms=NOW_MS,
    )
    return signed.SerializeToString(deterministic=True)


def test_only_valid_introductions_are_returned() -> None:
    def unpack(packed: bytes) -> object:
        if packed.startswith(b"bad"):
            raise ValueError("no msgpack")
        if packed.startswith(b"deep"):
            raise RecursionError
        return packed[1:] if packed.startswith(b"\xc4") else {"a": packed}

    good = [made(n) for n in range(3)]
    packed: list[object] = [b"\xc4" + raw for raw in good]
    packed += [b"\xc4" + good[0], b"bad", b"deep", b"else", None, 7, {"x": 1}, good[0].hex()]
    packed += [b"\xc4" + made(9, name="other"), b"\xc4" + bytes(10 * ENCODED_BYTES_MAX)]
    rng = random.Random(1)
    assert sorted(introductions(packed, unpack, "main", NOW_MS, rng)) == sorted(good)
    many = [b"\xc4" + made(n) for n in range(FOUND_MAX + 20)]
    assert len(introductions(many, unpack, "main", NOW_MS, rng)) == FOUND_MAX
