"""Introductions: a node's signed addresses, published in a foreign DHT. Sans-I/O.

A node's gateway publishes its introduction in a hivemind swarm, where anyone may
write anything under any key. So an introduction is signed, and contains the peer id, the name of
the p2pnet swarm, the addresses and an expiry. It proves nothing else.
"""

from __future__ import annotations

import ipaddress
import random
import re
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from p2pnet.base import keys
from p2pnet.base.keys import parse_canonical, parse_message
from p2pnet.errors import ForgedError, MalformedError, RemoteError, UsageError
from p2pnet.net.multiaddr import Endpoint, can_dial, parse
from p2pnet.v1 import common_pb2, control_pb2

MAIN = "main"  # the default name
VALID_S_MAX = 3600
INTRODUCED_ADDRS_MAX = 8
ADDR_CHARS_MAX = 256
KAD_PROTOCOL_CHARS_MAX = 128
INTRODUCTION_BYTES_MAX = 3 << 10
ENCODED_BYTES_MAX = INTRODUCTION_BYTES_MAX + 128
CHOSEN_MAX = 8  # introductions to try
_CLOCK_SKEW_S = 60  # tolerated skew of wall clocks
_NAME = re.compile(r"[A-Za-z0-9_-]{1,64}")


@dataclass(frozen=True, slots=True)
class OpenIntroduction:
    """A verified introduction. `addrs` are multiaddrs that end in /p2p/ and this peer id."""

    peer_id: str
    name: str
    addrs: tuple[str, ...]
    kad_protocol: str
    expires_unix_ms: int


@dataclass(frozen=True, slots=True)
class Chosen:
    """The introductions to try, and the number of ignored ones by reason."""

    introductions: tuple[OpenIntroduction, ...]
    left_out: Counter[str]


def key_of(name: str) -> str:
    """The DHT key of a p2pnet swarm's introductions. Each uses its peer id as the subkey."""
    return f"p2pnet.{name}.bootstrap"


def check_name(name: str) -> None:
    """Raises MalformedError for an invalid name of a p2pnet swarm."""
    if not _NAME.fullmatch(name):
        raise MalformedError(
            f"{name[:80]!r} is not a valid swarm name: use 1 to 64 letters, digits, - and _"
        )


def make_introduction(
    keypair: keys.KeyPair,
    *,
    name: str,
    addrs: Iterable[str],
    kad_protocol: str,
    valid_s: int,
    wall_ms: int,
) -> common_pb2.Signed:
    """Signs an introduction of the node with this key. `addrs` may or may not end in /p2p/.

    Raises:
        MalformedError: readers would refuse it: the name is invalid, or `valid_s` is over an hour.
        UsageError: the node has no address at which others could reach it.
    """
    if not 1 <= valid_s <= VALID_S_MAX:
        raise MalformedError(f"an introduction is valid for 1 to {VALID_S_MAX} s, not {valid_s}")
    reached_at = usable(addrs)
    if not reached_at:
        raise UsageError("this node has no address at which others could reach it")
    introduction = control_pb2.Introduction(
        peer_id=keypair.peer_id,
        name=name,
        addrs=[f"{where}/p2p/{keypair.peer_id}" for where in reached_at],
        kad_protocol=kad_protocol,
        expires_unix_ms=wall_ms + 1000 * valid_s,
    )
    payload = introduction.SerializeToString(deterministic=True)
    signed = keypair.sign(keys.INTRODUCTION, payload)
    open_introduction(signed.SerializeToString(deterministic=True), name, wall_ms)
    return signed


def usable(addrs: Iterable[str]) -> tuple[str, ...]:
    """Selects the addresses that other machines can use, without /p2p/.

    Loopback addresses count only if there are no others, as in a swarm on one machine. Public
    addresses come first, so that the limit drops the others.
    """
    ends = sorted((parse(addr) for addr in addrs if can_dial(addr)), key=_scope)
    good = [end.where for end in ends if _scope(end) < _LOOPBACK]
    good = good or [end.where for end in ends if _scope(end) == _LOOPBACK]
    return tuple(dict.fromkeys(good))[:INTRODUCED_ADDRS_MAX]


_PUBLIC, _PRIVATE, _LOOPBACK, _UNUSABLE = range(4)


def _scope(end: Endpoint) -> int:
    if not end.port:
        return _UNUSABLE
    if end.kind not in ("ip4", "ip6"):
        return _LOOPBACK if end.host.lower() == "localhost" else _PUBLIC
    ip = ipaddress.ip_address(end.host)
    if ip.is_unspecified or ip.is_multicast or ip.is_link_local:
        return _UNUSABLE
    if ip.is_loopback:
        return _LOOPBACK
    return _PUBLIC if ip.is_global else _PRIVATE


def open_introduction(raw: bytes, name: str, wall_ms: int) -> OpenIntroduction:
    """Verifies a serialised `Signed` introduction that was found for the p2pnet swarm `name`.

    Raises:
        ForgedError: it is not signed by its peer, is for another swarm, or has expired.
        MalformedError: not an introduction, or a field is out of bounds.
    """
    if len(raw) > ENCODED_BYTES_MAX:
        raise MalformedError(f"an introduction has {len(raw)} bytes, over {ENCODED_BYTES_MAX}")
    signed = parse_message(common_pb2.Signed, raw)
    author = keys.verify(keys.INTRODUCTION, signed)
    body = parse_canonical(control_pb2.Introduction, signed.payload, INTRODUCTION_BYTES_MAX)
    check_name(body.name)
    if not 0 < len(body.kad_protocol) <= KAD_PROTOCOL_CHARS_MAX:
        raise MalformedError("an introduction's DHT protocol is missing or too long")
    if not body.kad_protocol.isprintable():
        raise MalformedError("an introduction's DHT protocol is not printable")
    if not 0 < len(body.addrs) <= INTRODUCED_ADDRS_MAX:
        raise MalformedError(f"an introduction must have 1 to {INTRODUCED_ADDRS_MAX} addresses")
    if body.peer_id != author:
        raise ForgedError(f"{keys.short(author)} signed an introduction of another peer")
    if body.name != name:
        raise ForgedError("an introduction is for another swarm")
    if body.expires_unix_ms <= wall_ms:
        raise ForgedError("an introduction has expired")
    if body.expires_unix_ms > wall_ms + 1000 * (VALID_S_MAX + _CLOCK_SKEW_S):
        raise ForgedError("an introduction is valid for too long")
    return OpenIntroduction(
        peer_id=author,
        name=body.name,
        addrs=tuple(_checked_addr(addr, author) for addr in body.addrs),
        kad_protocol=body.kad_protocol,
        expires_unix_ms=body.expires_unix_ms,
    )


def _checked_addr(addr: str, peer_id: str) -> str:
    if len(addr) > ADDR_CHARS_MAX:
        raise MalformedError("an introduction has too long an address")
    end = parse(addr)
    if end.peer_id != peer_id:
        raise ForgedError("an introduction has another peer's address")
    return str(end)


def choose(
    raws: Sequence[bytes], name: str, kad_protocol: str, wall_ms: int, rng: random.Random
) -> Chosen:
    """Chooses up to 8 introductions to try, using the newest of each peer.

    The choice is random, so that a peer that floods the key does not come first for every node, and
    so that the next lookup tries others.
    """
    newest: dict[str, OpenIntroduction] = {}
    left_out: Counter[str] = Counter()
    for raw in raws:
        try:
            found = open_introduction(raw, name, wall_ms)
        except RemoteError as error:
            left_out[str(error)] += 1
            continue
        if found.kad_protocol != kad_protocol:
            left_out[f"its swarm needs --kad-protocol {found.kad_protocol}"] += 1
            continue
        known = newest.get(found.peer_id)
        if known is None or known.expires_unix_ms < found.expires_unix_ms:
            newest[found.peer_id] = found
    drawn = rng.sample(sorted(newest), min(len(newest), CHOSEN_MAX))
    return Chosen(tuple(newest[peer_id] for peer_id in drawn), left_out)
