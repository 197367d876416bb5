"""Encodes and parses port mapping messages: PCP (RFC 6887) and NAT-PMP (RFC 6886). Sans-I/O."""

from __future__ import annotations

import ipaddress
import struct
from dataclasses import dataclass

from p2pnet.errors import MalformedError, UnreachableError

PORT = 5351  # the router's UDP port for both protocols
PCP_BYTES_MAX = 1100  # RFC 6887, section 7
NONCE_BYTES = 12
_PCP, _PMP = 2, 0  # versions
_MAP, _ANSWER = 1, 128
_ADDRESS, _MAP_TCP = 0, 2
_TCP = 6
# The result codes: RFC 6887, section 7.4, and RFC 6886, section 3.5.
_PCP_RESULTS = {
    1: "unsupported version", 2: "it is not allowed", 8: "it has no more ports",
    12: "address mismatch",
}  # fmt: skip
_PMP_RESULTS = {
    1: "unsupported version",
    2: "it is not allowed",
    3: "it has no address",
    4: "it has no more ports",
}


@dataclass(frozen=True, slots=True)
class Port:
    """An external port that is forwarded for `lease_s`. `host` is "" if the reply has none."""

    number: int
    host: str = ""
    lease_s: int = 0


def speaks_pmp_only(answer: bytes) -> bool:
    """Whether a reply shows that the router supports only NAT-PMP (RFC 6887, appendix A)."""
    return answer[:1] == bytes([_PMP])


def ask_pcp(here: str, port: int, outside: int, lease_s: int, nonce: bytes) -> bytes:
    """A PCP MAP request, preferably for the external port `outside`. `lease_s` 0 deletes it."""
    header = struct.pack("!BBHI16s", _PCP, _MAP, 0, lease_s, _mapped(here))
    any_host = _mapped("0.0.0.0")
    return header + struct.pack("!12sB3xHH16s", nonce, _TCP, port, outside, any_host)


def read_pcp(answer: bytes, port: int, nonce: bytes) -> Port:
    """Parses the reply to a PCP MAP request.

    Raises:
        MalformedError: it is not a reply to this request.
        UnreachableError: the router refuses.
    """
    if len(answer) < 24 or answer[:2] != bytes([_PCP, _MAP | _ANSWER]):
        raise MalformedError("not a PCP reply")
    _check_result(answer[3], _PCP_RESULTS)
    if len(answer) < 60:
        raise MalformedError("a PCP reply is too short")
    asked, kind, inside, outside, host = struct.unpack_from("!12sB3xHH16s", answer, 24)
    if (asked, kind, inside) != (nonce, _TCP, port) or not outside:
        raise MalformedError("a PCP reply is for another request")
    ip = ipaddress.IPv6Address(host).ipv4_mapped
    if ip is None:
        raise MalformedError("a PCP reply has no IPv4 address")
    (lease_s,) = struct.unpack_from("!I", answer, 4)
    return Port(outside, str(ip), lease_s)


PMP_ADDRESS = bytes([_PMP, _ADDRESS])  # the request for the router's external address


def read_pmp_address(answer: bytes) -> str:
    """Parses the reply to PMP_ADDRESS; raises like `read_pcp`."""
    _check_pmp(answer, _ADDRESS, 12)
    return str(ipaddress.IPv4Address(answer[8:12]))


def ask_pmp(port: int, outside: int, lease_s: int) -> bytes:
    """Like `ask_pcp`, for NAT-PMP."""
    return struct.pack("!BBHHHI", _PMP, _MAP_TCP, 0, port, outside, lease_s)


def read_pmp(answer: bytes, port: int) -> Port:
    """Parses the reply to `ask_pmp`; raises like `read_pcp`."""
    _check_pmp(answer, _MAP_TCP, 16)
    inside, outside, lease_s = struct.unpack_from("!HHI", answer, 8)
    if inside != port or not outside:
        raise MalformedError("a NAT-PMP reply is for another request")
    return Port(outside, lease_s=lease_s)


def is_rfc1918(host: str) -> bool:
    """Whether an IPv4 address is in a private range (RFC 1918)."""
    ip = ipaddress.IPv4Address(host)
    return any(ip in network for network in _PRIVATE_NETWORKS)


_PRIVATE_NETWORKS = tuple(
    map(ipaddress.IPv4Network, ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16"))
)


def _mapped(host: str) -> bytes:
    return bytes(10) + b"\xff\xff" + ipaddress.IPv4Address(host).packed


def _check_pmp(answer: bytes, asked: int, size: int) -> None:
    if len(answer) < 4 or answer[:2] != bytes([_PMP, asked | _ANSWER]):
        raise MalformedError("not a NAT-PMP reply")
    _check_result(int.from_bytes(answer[2:4], "big"), _PMP_RESULTS)
    if len(answer) < size:
        raise MalformedError("a NAT-PMP reply is too short")


def _check_result(result: int, meanings: dict[int, str]) -> None:
    if result:
        why = meanings.get(result, f"result {result}")
        raise UnreachableError(f"this machine's router maps no port: {why}")
