"""Reads the default route from the system's routing table."""

from __future__ import annotations

import ipaddress
import socket
import struct
import sys
from pathlib import Path

from p2pnet.platforms import route_tables
from p2pnet.platforms.route_tables import Route, best
from p2pnet.platforms.system import read_kernel

# Temporary and deprecated addresses (RFC 8981) change daily, and those that failed duplicate
# address detection belong to another machine.
_TRANSIENT = 0x01 | 0x20 | 0x08
_HAS_GATEWAY, _REJECTED = 0x2, 0x200  # Linux's RTF_GATEWAY and RTF_REJECT


def default_route(version: int) -> Route:
    """The default route for IP version 4 or 6.

    If a VPN overrides it with a route to 0.0.0.0/1, the gateway is the VPN's.
    """
    if sys.platform in ("win32", "darwin"):
        return route_tables.default_route(version)
    else:
        name = "route" if version == 4 else "ipv6_route"
        return of_proc(version, read_kernel(Path("/proc/net", name)))


def transient_ip6() -> frozenset[ipaddress.IPv6Address]:
    """This machine's temporary, deprecated and failed IPv6 addresses; known only on Linux."""
    rows = map(str.split, read_kernel(Path("/proc/net/if_inet6")).splitlines())
    return frozenset(
        ipaddress.IPv6Address(int(row[0], 16)) for row in rows if int(row[4], 16) & _TRANSIENT
    )


def of_proc(version: int, table: str) -> Route:
    """Parses Linux's /proc/net/route or /proc/net/ipv6_route."""
    found: list[tuple[int, str, str]] = []
    for row in map(str.split, table.splitlines()):
        if version == 4 and len(row) >= 8 and row[1] == "00000000":
            flags, metric, name = int(row[3], 16), int(row[6]), "" if int(row[7], 16) else row[0]
            gateway = socket.inet_ntoa(struct.pack("=I", int(row[2], 16)))
        elif version == 6 and len(row) >= 10 and row[:2] == ["0" * 32, "00"]:
            flags, metric, name, gateway = int(row[8], 16), int(row[5], 16), row[9], ""
        else:
            continue
        if not flags & _REJECTED:
            found.append((metric, name, gateway if flags & _HAS_GATEWAY else ""))
    return best(found)
