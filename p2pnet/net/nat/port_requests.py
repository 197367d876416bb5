"""Messages that ask a router to forward ports: PCP (RFC 6887) and NAT-PMP (RFC 6886). Pure."""

from __future__ import annotations

import ipaddress
import struct
from dataclasses import dataclass

from p2pnet.errors import MalformedError, UnreachableError

PORT = 5351  # of routers that speak either
ANSWER_BYTES_MAX = 1100  # RFC 6887, section 7
NONCE_BYTES = 12
_PCP, _PMP = 2, 0  # versions
_MAP, _ANSWER = 1, 128
_ADDRESS, _MAP_TCP = 0, 2
_TCP = 6
# RFC 6887, section 7.4, and RFC 6886, section 3.5: what each result means.
_PCP_SAYS = {
    1: "another version", 2: "it is not allowed", 8: "it has no more ports", 12: "another address"
}  # fmt: skip
_PMP_SAYS = {1: "another version", 2: "it is not allowed", 3: "it has no address", 4: "no more"}


@dataclass(frozen=True, slots=True)
class Port:
    """A port of the router, forwarded to one of ours for `lease_s`. `host`: "" if not said."""

    number: int
    host: str = ""
    lease_s: int = 0


def speaks_pmp_only(answer: bytes) -> bool:
    """Whether an answer shows that the router knows only NAT-PMP (RFC 6887, appendix A)."""
    return answer[:1] == bytes([_PMP])


def ask_pcp(here: str, port: int, outside: int, lease_s: int, nonce: bytes) -> bytes:
    """Asks for a port, the same as `outside` if it is free. `lease_s` 0 gives it back."""
    header = struct.pack("!BBHI16s", _PCP, _MAP, 0, lease_s, _mapped(here))
    any_host = _mapped("0.0.0.0")
    return header + struct.pack("!12sB3xHH16s", nonce, _TCP, port, outside, any_host)


def read_pcp(answer: bytes, port: int, nonce: bytes) -> Port:
    """Reads the answer.

    Raises:
        MalformedError: it answers something else.
        UnreachableError: the router refuses.
    """
    if len(answer) < 24 or answer[:2] != bytes([_PCP, _MAP | _ANSWER]):
        raise MalformedError("this is no answer of PCP")
    _refuse(answer[3], _PCP_SAYS)
    if len(answer) < 60:
        raise MalformedError("an answer of PCP is too short")
    asked, kind, inside, outside, host = struct.unpack_from("!12sB3xHH16s", answer, 24)
    if (asked, kind, inside) != (nonce, _TCP, port) or not outside:
        raise MalformedError("an answer of PCP is for somebody else")
    ip = ipaddress.IPv6Address(host).ipv4_mapped
    if ip is None:
        raise MalformedError("an answer of PCP has no IPv4 address")
    (lease_s,) = struct.unpack_from("!I", answer, 4)
    return Port(outside, str(ip), lease_s)


PMP_ADDRESS = bytes([_PMP, _ADDRESS])  # asks for the router's address


def read_pmp_address(answer: bytes) -> str:
    """Reads the answer; raises as `read_pcp` does."""
    _check_pmp(answer, _ADDRESS, 12)
    return str(ipaddress.IPv4Address(answer[8:12]))


def ask_pmp(port: int, outside: int, lease_s: int) -> bytes:
    """As `ask_pcp`."""
    return struct.pack("!BBHHHI", _PMP, _MAP_TCP, 0, port, outside, lease_s)


def read_pmp(answer: bytes, port: int) -> Port:
    """Reads the answer; raises as `read_pcp` does."""
    _check_pmp(answer, _MAP_TCP, 16)
    inside, outside, lease_s = struct.unpack_from("!HHI", answer, 8)
    if inside != port or not outside:
        raise MalformedError("an answer of NAT-PMP is for somebody else")
    return Port(outside, lease_s=lease_s)


def default_router(routes: str) -> str:
    """The router's address in a home network, from Linux's /proc/net/route; "" if there is none."""
    found: list[tuple[int, str]] = []
    for line in routes.splitlines()[1:]:
        fields = line.split()
        if len(fields) < 8 or int(fields[1], 16) or not int(fields[3], 16) & 2:  # RTF_GATEWAY
            continue
        host = str(ipaddress.IPv4Address(struct.pack("=I", int(fields[2], 16))))
        found.append((int(fields[6]), host))
    host = min(found, default=(0, ""))[1]
    return host if host and is_at_home(host) else ""


def is_at_home(host: str) -> bool:
    """Whether an IPv4 address is of a private network (RFC 1918)."""
    ip = ipaddress.IPv4Address(host)
    return any(ip in network for network in _HOMES)


_HOMES = tuple(map(ipaddress.IPv4Network, ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16")))


def _mapped(host: str) -> bytes:
    return bytes(10) + b"\xff\xff" + ipaddress.IPv4Address(host).packed


def _check_pmp(answer: bytes, asked: int, size: int) -> None:
    if len(answer) < 4 or answer[:2] != bytes([_PMP, asked | _ANSWER]):
        raise MalformedError("this is no answer of NAT-PMP")
    _refuse(int.from_bytes(answer[2:4], "big"), _PMP_SAYS)
    if len(answer) < size:
        raise MalformedError("an answer of NAT-PMP is too short")


def _refuse(result: int, says: dict[int, str]) -> None:
    if result:
        why = says.get(result, f"result {result}")
        raise UnreachableError(f"this machine's router maps no port: {why}")
