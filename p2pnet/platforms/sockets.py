"""Socket calls and options that some systems lack."""

from __future__ import annotations

import os
import socket
import sys
from collections.abc import Iterable
from contextlib import suppress

from p2pnet.platforms import system

HAS_UNIX_SOCKETS = hasattr(socket, "AF_UNIX")
CAN_SPLICE = hasattr(os, "splice")
_DESCRIPTORS = "/proc/self/fd"


def can_list_descriptors() -> bool:
    """Whether `open_descriptors` works, and sockets have distinct inodes."""
    return system.IS_LINUX and os.path.isdir(_DESCRIPTORS)


def open_descriptors() -> list[str]:
    """The numbers of this process's file descriptors."""
    return os.listdir(_DESCRIPTORS)


def unix_socket() -> socket.socket:
    """A new Unix stream socket; raises OSError."""
    if sys.platform != "win32":
        return socket.socket(socket.AF_UNIX)
    else:
        raise OSError("this system has no Unix sockets")


def send_parts(connection: socket.socket, parts: Iterable[bytes | memoryview]) -> int:
    """Like `send`, for several buffers and without SIGPIPE."""
    if sys.platform == "win32":
        return connection.send(b"".join(parts))
    else:
        return connection.sendmsg(parts, (), socket.MSG_NOSIGNAL)


def send_now(handle: int, data: bytes) -> int:
    """Sends what a non-blocking socket accepts at once; 0 if it is full, broken or closed."""
    with suppress(OSError, ValueError):
        if sys.platform == "win32":  # here a socket is not a file descriptor
            borrowed = socket.socket(fileno=handle)
            try:
                borrowed.setblocking(False)
                return borrowed.send(data)
            finally:
                borrowed.detach()
        else:
            return os.write(handle, data)
    return 0


def keepalive_options(
    idle_s: int, interval_s: int, probes: int, unacknowledged_s: int
) -> list[tuple[int, int, int]]:
    """The arguments of `setsockopt` for TCP keepalive. A system may refuse any of them.

    Args:
        unacknowledged_s: how long sent data is retransmitted before the connection fails.
    """
    if sys.platform == "win32":
        idle, timeout = socket.TCP_KEEPIDLE, (5, unacknowledged_s)  # TCP_MAXRT
    elif sys.platform == "darwin":
        idle, timeout = socket.TCP_KEEPALIVE, (0x80, unacknowledged_s)  # TCP_RXT_CONNDROPTIME
    else:
        idle, timeout = socket.TCP_KEEPIDLE, (18, 1000 * unacknowledged_s)  # TCP_USER_TIMEOUT
    return [
        (socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1),
        (socket.IPPROTO_TCP, idle, idle_s),
        (socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, interval_s),
        (socket.IPPROTO_TCP, socket.TCP_KEEPCNT, probes),
        (socket.IPPROTO_TCP, *timeout),
    ]


def port_sharing_options() -> list[tuple[int, int, int]]:
    """The arguments of `setsockopt` that let several outbound connections share a local port.

    Never for a listener: on Windows, SO_REUSEADDR lets other programs take its port over.
    """
    options = [(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)]
    if sys.platform != "win32":
        options.append((socket.SOL_SOCKET, socket.SO_REUSEPORT, 1))
    return options


def open_pipe(size_bytes: int) -> tuple[int, int]:
    """The reading and writing ends of a new pipe for `splice`, of this size if possible."""
    out, into = os.pipe()
    if sys.platform == "linux":
        import fcntl

        with suppress(OSError):  # the user's pipe quota is exhausted; a small pipe is only slower
            fcntl.fcntl(into, fcntl.F_SETPIPE_SZ, size_bytes)
    return out, into


def splice(source: int, to: int, size_bytes: int) -> int:
    """Moves bytes between a socket and a pipe, without copying or blocking; raises OSError."""
    if sys.platform != "linux":
        raise OSError("this system has no splice(2)")
    else:
        return os.splice(source, to, size_bytes, flags=os.SPLICE_F_MOVE | os.SPLICE_F_NONBLOCK)
