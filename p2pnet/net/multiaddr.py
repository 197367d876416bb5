"""Multiaddrs, and the IP groups that Sybil defences count. Sans-I/O.

Multiaddrs are text in this program ("/ip4/192.0.2.7/tcp/4001") and bytes on the wire. The codec
supports the protocols that libp2p peers commonly use, but this node can only dial an `Endpoint`:
TCP at an IP address or DNS name.

The protocol codes come from the `multiaddr` library. Its codec is not used, because it decodes
truncated bytes as other addresses and rejects host names with "_" (docs/reference/dependencies.md).
"""

from __future__ import annotations

import base64
import binascii
import ipaddress
import re
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import lru_cache
from ipaddress import IPv4Address, IPv6Address

from multiaddr.protocols import protocol_with_name

from p2pnet.base.keys import peer_id_bytes, peer_id_from_bytes
from p2pnet.errors import MalformedError
from p2pnet.net.varint import decode_varint, encode_varint, frame

MULTIADDR_BYTES_MAX = 512
_VARIABLE = -1
_CACHED = 4096
_HOSTS = ("ip4", "ip6", "dns", "dns4", "dns6")
_LABEL = r"[A-Za-z0-9_]([A-Za-z0-9_-]{0,61}[A-Za-z0-9_])?"
_DNS_NAME = re.compile(rf"(?=.{{1,253}}$){_LABEL}(\.{_LABEL})*")


@dataclass(frozen=True, slots=True)
class Endpoint:
    """A TCP endpoint, and the peer id in its multiaddr, or ""."""

    kind: str  # ip4, ip6, dns, dns4 or dns6
    host: str
    port: int
    peer_id: str = ""

    def __str__(self) -> str:
        return f"{self.where}/p2p/{self.peer_id}" if self.peer_id else self.where

    @property
    def where(self) -> str:
        """The multiaddr without /p2p/."""
        return f"/{self.kind}/{self.host}/tcp/{self.port}"


@dataclass(frozen=True, slots=True)
class _Protocol:
    """A protocol in a multiaddr. Its value has `size` bytes, or a length prefix.

    `encode` and `decode` raise ValueError for an invalid value.
    """

    name: str
    size: int = 0
    encode: Callable[[str], bytes] = lambda text: b""
    decode: Callable[[bytes], str] = lambda raw: ""


def _number(size: int) -> Callable[[str], bytes]:
    def encode(text: str) -> bytes:
        if not (text.isascii() and text.isdigit()):
            raise ValueError("not a number")
        return int(text).to_bytes(size, "big")

    return encode


def _decode_number(raw: bytes) -> str:
    return str(int.from_bytes(raw, "big"))


def _encode_ip6(text: str) -> bytes:
    if "%" in text:
        raise ValueError("has a scope, which means nothing on another machine")
    return IPv6Address(text).packed


def _dns(text: str) -> str:
    if not _DNS_NAME.fullmatch(text):
        raise ValueError("not a DNS name")
    return text


def _encode_certhash(text: str) -> bytes:
    if not text.startswith("u"):
        raise ValueError("not base64url in multibase")
    return base64.b64decode(text[1:] + "=" * (-len(text[1:]) % 4), altchars=b"-_", validate=True)


def _decode_certhash(raw: bytes) -> str:
    return "u" + base64.urlsafe_b64encode(raw).decode().rstrip("=")


_FLAGS = "p2p-circuit tls noise quic quic-v1 webtransport ws wss webrtc-direct webrtc"
_PROTOCOLS = (
    _Protocol("ip4", 4, lambda text: IPv4Address(text).packed, lambda raw: str(IPv4Address(raw))),
    _Protocol("ip6", 16, _encode_ip6, lambda raw: str(IPv6Address(raw))),
    _Protocol("tcp", 2, _number(2), _decode_number),
    _Protocol("udp", 2, _number(2), _decode_number),
    _Protocol("memory", 8, _number(8), _decode_number),
    _Protocol("p2p", _VARIABLE, peer_id_bytes, peer_id_from_bytes),
    _Protocol("certhash", _VARIABLE, _encode_certhash, _decode_certhash),
    *(
        _Protocol(name, _VARIABLE, lambda text: _dns(text).encode(), lambda raw: _dns(raw.decode()))
        for name in ("dns", "dns4", "dns6", "dnsaddr", "sni")
    ),
    *map(_Protocol, _FLAGS.split()),
)
_BY_NAME = {protocol.name: protocol for protocol in _PROTOCOLS}
_BY_NAME["ipfs"] = _BY_NAME["p2p"]  # its old spelling
_BY_CODE = {protocol_with_name(protocol.name).code: protocol for protocol in _PROTOCOLS}

_Component = tuple[_Protocol, bytes]


@lru_cache(maxsize=_CACHED)
def parse(text: str) -> Endpoint:
    """Reads the text of a multiaddr that can be dialled.

    Raises:
        MalformedError: not a multiaddr, or not for TCP (QUIC, WebSocket, a relay).
    """
    try:
        components = _from_text(text)
    except MalformedError:
        components = []
    names = [protocol.name for protocol, _ in components]
    if names[1:] not in (["tcp"], ["tcp", "p2p"]) or names[0] not in _HOSTS:
        raise MalformedError(
            f"{text[:100]!r} is not a TCP multiaddr such as /ip4/192.0.2.7/tcp/4001/p2p/PEER_ID"
        )
    host, port, *peer = (protocol.decode(raw) for protocol, raw in components)
    return Endpoint(names[0], host, int(port), *peer)


def in_url(host: str) -> str:
    """An IP address or name as it stands before a colon and a port."""
    return f"[{host}]" if ":" in host else host


def named(addrs: Iterable[str], peer_id: str) -> tuple[str, ...]:
    """A peer's multiaddrs with /p2p/, through which others can join. A relay's keeps its own."""
    return tuple(addr if "/p2p/" in addr else f"{addr}/p2p/{peer_id}" for addr in addrs)


def of_socket(host: str, port: int) -> str:
    """The multiaddr of an IP address (a scope such as %eth0 is dropped) and a port."""
    ip = ipaddress.ip_address(host.partition("%")[0])
    if ip.version == 6 and ip.ipv4_mapped is not None:
        ip = ip.ipv4_mapped
    return f"/ip{ip.version}/{ip}/tcp/{port}"


@lru_cache(maxsize=_CACHED)
def encode(text: str) -> bytes:
    """Converts a multiaddr from text to bytes.

    Raises:
        MalformedError: not a multiaddr, or with an unknown protocol.
    """
    out = bytearray()
    for protocol, raw in _from_text(text):
        out += encode_varint(protocol_with_name(protocol.name).code)
        out += frame(raw) if protocol.size == _VARIABLE else raw
    return bytes(out)


@lru_cache(maxsize=_CACHED)
def decode(raw: bytes) -> str:
    """Converts a multiaddr from bytes to text.

    Raises:
        MalformedError: not a multiaddr, or with an unknown protocol.
    """
    if not 0 < len(raw) <= MULTIADDR_BYTES_MAX:
        raise MalformedError(f"a multiaddr has {len(raw)} bytes, not 1 to {MULTIADDR_BYTES_MAX}")
    out: list[str] = []
    at = 0
    while at < len(raw):
        code, at = _varint(raw, at)
        protocol = _BY_CODE.get(code)
        if protocol is None:
            raise MalformedError(f"a multiaddr has the unknown protocol {code}")
        size = protocol.size
        if size == _VARIABLE:
            size, at = _varint(raw, at)
        if at + size > len(raw):
            raise MalformedError("a multiaddr is truncated")
        out.append(protocol.name)
        if protocol.size != 0:
            try:
                out.append(protocol.decode(raw[at : at + size]))
            except ValueError:
                raise MalformedError(f"a multiaddr has an invalid /{protocol.name}") from None
        at += size
    return "/" + "/".join(out)


def readable(raws: Iterable[bytes], peer_id: str, addrs_max: int) -> tuple[str, ...]:
    """Decodes a peer's addresses, without /p2p/ and duplicates.

    Invalid ones are dropped. Those that this node can dial come first, so that the limit
    drops others.
    """
    addrs: dict[str, bool] = {}
    for raw in raws:
        try:
            addr = decode(raw).removesuffix(f"/p2p/{peer_id}")
        except MalformedError:
            continue
        if addr:
            addrs[addr] = can_dial(addr)
    dialled_first = sorted(addrs, key=lambda addr: not addrs[addr])
    return tuple(dialled_first[:addrs_max])


def can_dial(text: str) -> bool:
    """Whether `parse` accepts a multiaddr."""
    try:
        parse(text)
    except MalformedError:
        return False
    return True


def _from_text(text: str) -> list[_Component]:
    if not text.startswith("/") or len(text) > MULTIADDR_BYTES_MAX:
        raise MalformedError(f"{text[:80]!r} is not a multiaddr")
    components: list[_Component] = []
    parts = iter(text.split("/")[1:])
    for name in parts:
        protocol = _BY_NAME.get(name)
        if protocol is None:
            raise MalformedError(f"a multiaddr has the unknown protocol {name[:40]!r}")
        raw = b""
        if protocol.size != 0:
            value = next(parts, "")
            try:
                raw = protocol.encode(value)
            except (ValueError, OverflowError, binascii.Error):
                raise MalformedError(f"{value[:80]!r} is not a valid value for /{name}") from None
        components.append((protocol, raw))
    return components


def _varint(raw: bytes, at: int) -> tuple[int, int]:
    """The number at an offset, and the offset after it."""
    if (found := decode_varint(raw, at)) is None:
        raise MalformedError("a multiaddr is truncated")
    return found


def is_loopback(host: str) -> bool:
    """Whether only this machine reaches that host."""
    try:
        return host == "localhost" or ipaddress.ip_address(host).is_loopback
    except ValueError:  # a name
        return False


def is_private(host: str) -> bool:
    """Whether that host cannot be reached from the internet."""
    try:
        return not ipaddress.ip_address(host).is_global
    except ValueError:  # a name
        return host == "localhost"


# IP groups
#
# Identities are free, IP addresses are not: so quorums count subnets instead of peers.
# A peer with a loopback or private address is a group of its own.

VIA = "via "  # begins the group of a connection that was passed on; see `origins`
_V4_BITS = 24  # the usual allocation to one customer
_V6_BITS = 48


# Cached, because parsing is slow and every walk along a ring or bucket needs it.
@lru_cache(maxsize=8192)
def ip_group(peer_id: str, addr: str) -> str:
    """The subnet of a multiaddr's IP address, or the peer id if that is not public."""
    parts = addr.split("/")
    if len(parts) < 3 or parts[1] not in ("ip4", "ip6"):
        return peer_id
    try:
        address = ipaddress.ip_address(parts[2])
    except ValueError:
        return peer_id
    if not address.is_global:
        return peer_id
    bits = _V4_BITS if address.version == 4 else _V6_BITS
    return str(ipaddress.ip_network((address, bits), strict=False))
