"""Routes, and the routing tables of macOS and Windows."""

from __future__ import annotations

import ctypes
import socket
import struct
import sys
import time
from collections.abc import Callable, Iterable
from functools import lru_cache
from typing import NamedTuple

import psutil

from p2pnet.platforms.processes import output_of

_INDIRECT = 4  # Windows's MIB_IPROUTE_TYPE_INDIRECT
_ROW = struct.Struct("<II4x4sII12xI16x")  # of MIB_IPFORWARDROW


class Route(NamedTuple):
    """An interface, as psutil names it, and the gateway's IPv4 address; each "" if unknown."""

    interface: str = ""
    gateway: str = ""


def best(routes: Iterable[tuple[int, str, str]]) -> Route:
    """The interface and the gateway with the lowest metric, of (metric, interface, gateway)."""
    ranked = sorted(routes)
    return Route(
        next((interface for _, interface, _ in ranked if interface), ""),
        next((gateway for _, _, gateway in ranked if gateway), ""),
    )


def default_route(version: int) -> Route:
    if sys.platform == "win32":
        route = of_forward_table(_forward_table(), _interface_name)
        return route if version == 4 else Route(route.interface)  # that table has only IPv4
    else:
        state = repr(psutil.net_if_addrs()), time.monotonic() // 60
        return of_netstat(_netstat(version, state))


def of_netstat(table: str) -> Route:
    """Parses the output of macOS's `netstat -rn`, which lists routes in order of preference."""
    rows = (line.split()[:4] for line in table.splitlines() if line.startswith(("default", "0/1 ")))
    return best(
        (rank, name if to == "default" else "", gateway if gateway.count(".") == 3 else "")
        for rank, (to, gateway, flags, name) in enumerate(row for row in rows if len(row) == 4)
        if "I" not in flags  # such a route is only for sockets that are bound to its interface
    )


def of_forward_table(table: bytes, name_of: Callable[[int], str]) -> Route:
    """Parses Windows's MIB_IPFORWARDTABLE. `name_of` names an interface by its index."""
    rows = table[4 : 4 + _ROW.size * int.from_bytes(table[:4], "little")]
    return best(
        (metric, "" if mask else name_of(index), socket.inet_ntoa(hop) if kind == _INDIRECT else "")
        for to, mask, hop, index, kind, metric in _ROW.iter_unpack(rows)
        if not to
    )


@lru_cache(maxsize=2)
def _netstat(version: int, state: object) -> str:
    """A node asks every few seconds, so the program runs again only when `state` changes."""
    command = ("/usr/sbin/netstat", "-rn", "-f", "inet" if version == 4 else "inet6")
    return output_of(command, timeout_s=1.0)


if sys.platform == "win32":

    def _forward_table() -> bytes:
        read, size = ctypes.windll.iphlpapi.GetIpForwardTable, ctypes.c_ulong()
        read(None, ctypes.byref(size), False)  # only sets the size
        table = ctypes.create_string_buffer(size.value)
        return b"" if read(table, ctypes.byref(size), False) else table.raw

    def _interface_name(index: int) -> str:
        luid, name = ctypes.c_uint64(), ctypes.create_unicode_buffer(257)
        helper, size = ctypes.windll.iphlpapi, ctypes.c_size_t(len(name))
        helper.ConvertInterfaceIndexToLuid(index, ctypes.byref(luid))
        helper.ConvertInterfaceLuidToAlias(ctypes.byref(luid), name, size)
        return name.value  # empty if either call failed
