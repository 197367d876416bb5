"""Whose program is at the other end of a TCP connection within this machine."""

from __future__ import annotations

import os
import socket
import struct
import sys
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from ipaddress import ip_address
from typing import Any

import psutil

from p2pnet.platforms import system

Endpoint = tuple[str, int]  # an IP address and a port

# A tunnel connects as this user on behalf of whoever reaches its other end.
_TUNNELS = ("ssh", "sshd", "sshd-session", "dropbear")

# sock_diag(7): nlmsghdr and inet_diag_req_v2; nlmsghdr and inet_diag_msg
_DIAG_REQUEST = struct.Struct("=IHH8x BB2xI 4s16s16s4x8s")
_DIAG_REPLY = struct.Struct("=4xH10x 4x4s44x 12xII")
_NETLINK_SOCK_DIAG, _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST = 4, 20, 1
_ALL_STATES, _NO_COOKIE = 0xFFFFFFFF, b"\xff" * 8


class Callers:
    """Recognizes this user's programs. Its method blocks, and is not thread-safe."""

    def __init__(self) -> None:
        self._last_pid = os.getpid()  # most connections come from the same program as the last

    def is_own_program(self, caller: Endpoint, server: Endpoint) -> bool:
        """Whether a program of this user, other than an SSH tunnel, has the caller's socket.

        False also if the system does not tell, as for a caller in another container.
        """
        with suppress(OSError, psutil.Error):
            if (pid := self._holder(caller, server)) and _is_own(pid):
                self._last_pid = pid
                return psutil.Process(pid).name().removesuffix(".exe") not in _TUNNELS
        return False

    def _holder(self, caller: Endpoint, server: Endpoint) -> int | None:
        if sys.platform == "win32":
            found = psutil.net_connections("tcp")
            return next((each.pid for each in found if _joins(each, caller, server)), None)
        else:
            # Without Linux's sock_diag, psutil reads all sockets of one process after another.
            if system.IS_LINUX:
                with suppress(OSError):
                    inode = _own_inode(caller, server)
                    return self._find(partial(_has_inode, inode)) if inode else None
            return self._find(partial(_has_connection, caller, server))

    def _find(self, holds: Callable[[int], bool]) -> int | None:
        for pid in self._likeliest_first():
            with suppress(OSError, psutil.Error):  # it has ended, or is not ours to inspect
                if holds(pid):
                    return pid
        return None

    def _likeliest_first(self) -> Iterable[int]:
        yield self._last_pid
        yield from reversed(psutil.pids())


def _is_own(pid: int) -> bool:
    if sys.platform == "win32":
        return psutil.Process(pid).username() == psutil.Process().username()
    else:
        return psutil.Process(pid).uids().real == os.getuid()


def _has_connection(caller: Endpoint, server: Endpoint, pid: int) -> bool:
    found = psutil.Process(pid).net_connections("tcp") if _is_own(pid) else []
    return any(_joins(each, caller, server) for each in found)


def _joins(connection: Any, caller: Endpoint, server: Endpoint) -> bool:
    """Whether one of psutil's connections is the caller's. Java writes IPv4 addresses as IPv6."""
    ends = connection.laddr, connection.raddr
    return [(end.ip.removeprefix("::ffff:"), end.port) for end in ends if end] == [caller, server]


if sys.platform != "win32":

    def _has_inode(inode: int, pid: int) -> bool:
        for descriptor in os.listdir(f"/proc/{pid}/fd"):
            with suppress(FileNotFoundError):  # it has been closed
                if os.readlink(f"/proc/{pid}/fd/{descriptor}") == f"socket:[{inode}]":
                    return True
        return False

    def _own_inode(caller: Endpoint, server: Endpoint) -> int:
        """The inode of the caller's socket; 0 if that is closed, or another user's.

        It takes one lookup in the kernel's hash table. Raises OSError if Linux does not find it.
        """
        ports = struct.pack("!HH", caller[1], server[1])
        request = _DIAG_REQUEST.pack(
            _DIAG_REQUEST.size, _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST,
            socket.AF_INET6 if ":" in caller[0] else socket.AF_INET, socket.IPPROTO_TCP,
            _ALL_STATES, ports, ip_address(caller[0]).packed, ip_address(server[0]).packed,
            _NO_COOKIE,
        )  # fmt: skip
        netlink = getattr(socket, "AF_NETLINK")  # noqa: B009, as macOS lacks it
        with socket.socket(netlink, socket.SOCK_DGRAM, _NETLINK_SOCK_DIAG) as kernel:
            kernel.settimeout(1.0)
            kernel.send(request)
            reply = kernel.recv(4096).ljust(_DIAG_REPLY.size, b"\0")
        kind, found_ports, user, inode = _DIAG_REPLY.unpack_from(reply)
        if kind != _SOCK_DIAG_BY_FAMILY:
            raise OSError("sock_diag does not know the socket")
        # In place of a closed connection, the kernel reports any listener on its port.
        return int(inode) if (found_ports, user) == (ports, os.getuid()) else 0
