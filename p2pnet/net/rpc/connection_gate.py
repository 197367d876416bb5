"""Closes unauthenticated and excess connections to the gRPC port, against connection exhaustion.

gRPC accepts connections itself, refuses new ones at its limit, and keeps idle ones, so a few
thousand idle connections lock everyone out. It has no hook for this, but its sockets are file
descriptors of this process, which Linux lists. On other systems only gRPC's own limits apply. Runs
on asyncio.
"""

from __future__ import annotations

import asyncio
import os
import socket
import stat
from collections.abc import AsyncIterator, Iterable
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from urllib.parse import unquote

from p2pnet.base import clock
from p2pnet.net.connection_limits import group_of, surplus
from p2pnet.net.multiaddr import of_socket
from p2pnet.platforms import system

UNAUTHENTICATED_MAX = 256  # unauthenticated connections older than BEGIN_S
UNAUTHENTICATED_BURST_MAX = 1024  # unauthenticated connections of any age
CALLERS_MAX = 3072  # all connections; below gRPC's own limit
PROVE_S = 20.0  # the time for a handshake and a session, on a slow link
BEGIN_S = 0.5
ROUND_S, CALM_S = 0.1, 1.0  # scan intervals: near a limit, and otherwise
# With so few open files besides unrelated sockets, and no unauthenticated caller, both are slower.
IDLE_FILES_MAX, IDLE_ROUND_S, IDLE_SCAN_S = 64, 0.5, 5.0
AT_ONCE = 64

_FILES = "/proc/self/fd"


@dataclass(slots=True)
class _Connection:
    who: str  # the remote multiaddr
    group: str
    since: float


class ConnectionGate:
    """Watches the connections to one port of this process."""

    def __init__(self, port: int) -> None:
        self._port = port
        self._connections: dict[int, _Connection] = {}  # by socket inode, oldest first
        self._others: set[int] = set()  # inodes of unrelated sockets
        # The addresses of authenticated callers, with the time of their last call.
        self._proven: dict[str, float] = {}

    async def run(self) -> None:
        """Watches until it is cancelled."""
        scanned_at = -IDLE_SCAN_S
        while system.IS_LINUX:
            now = clock.now()
            files = len(os.listdir(_FILES)) - len(self._others)
            is_idle = files <= IDLE_FILES_MAX and len(self._proven) >= len(self._connections)
            pause_s = IDLE_SCAN_S if is_idle else CALM_S
            if now >= scanned_at + pause_s or files > UNAUTHENTICATED_MAX:
                scanned_at = now
                await self.close_excess(now)
            await asyncio.sleep(IDLE_ROUND_S if is_idle else ROUND_S)

    def proven(self, peer: str) -> None:
        """Marks a caller as authenticated; for `peer` see `multiaddr_of`."""
        self._proven[multiaddr_of(peer)] = clock.now()

    async def close_excess(self, now: float) -> None:
        """Closes connections that stay unauthenticated, and the excess of the largest IP groups."""
        files = await self._update(now)
        ours = self._connections
        unauthenticated = [inode for inode in ours if ours[inode].who not in self._proven]
        established = [inode for inode in unauthenticated if now - ours[inode].since > BEGIN_S]
        ended = {inode for inode in unauthenticated if now - ours[inode].since > PROVE_S}
        for inodes, room in (
            (established, UNAUTHENTICATED_MAX),
            (unauthenticated, UNAUTHENTICATED_BURST_MAX),
            (list(ours), CALLERS_MAX),
        ):
            ended |= {inodes[at] for at in surplus([ours[inode].group for inode in inodes], room)}
        async for inode in _cooperatively(ended):
            if (found := self._duplicate(inode, files[inode])) is not None:
                with found[0] as connection, suppress(OSError):
                    connection.shutdown(socket.SHUT_RDWR)  # gRPC notices this and closes the socket

    async def _update(self, now: float) -> dict[int, int]:
        """Updates the table of connections; returns each socket's file descriptor by inode."""
        files: dict[int, int] = {}
        for file in map(int, os.listdir(_FILES)):
            with suppress(OSError):  # closed meanwhile
                found = os.fstat(file)
                if stat.S_ISSOCK(found.st_mode):
                    files[found.st_ino] = file
        self._others &= files.keys()
        for inode in self._connections.keys() - files.keys():
            del self._connections[inode]
        known = self._connections.keys() | self._others
        async for inode in _cooperatively([inode for inode in files if inode not in known]):
            if (opened := self._duplicate(inode, files[inode])) is None:
                self._others.add(inode)
                continue
            connection, host, port = opened
            connection.close()
            self._connections[inode] = _Connection(of_socket(host, port), group_of(host), now)
        ours = {entry.who for entry in self._connections.values()}
        self._proven = {who: at for who, at in self._proven.items() if who in ours or at >= now}
        return files

    def _duplicate(self, inode: int, file: int) -> tuple[socket.socket, str, int] | None:
        """Duplicates a connection to our port, so that it cannot be closed; adds its peer address.

        Returns None if the file descriptor is something else by now.
        """
        try:
            copy = socket.socket(fileno=os.dup(file))
        except OSError:
            return None
        try:
            if copy.family in (socket.AF_INET, socket.AF_INET6):
                host, port = copy.getpeername()[:2]
                same = os.fstat(copy.fileno()).st_ino == inode
                if same and copy.getsockname()[1] == self._port:
                    return copy, host, port
        except OSError:  # a listening or disconnected socket
            pass
        copy.close()
        return None


@lru_cache(maxsize=CALLERS_MAX)  # called for each RPC
def multiaddr_of(peer: str) -> str:
    """Converts a caller's gRPC address, such as "ipv4:HOST:PORT"."""
    host, _, port = unquote(peer).partition(":")[2].rpartition(":")
    return of_socket(host.strip("[]"), int(port))


async def _cooperatively(inodes: Iterable[int]) -> AsyncIterator[int]:
    """Yields the items, letting other tasks run after every AT_ONCE of them."""
    for index, inode in enumerate(inodes, start=1):
        yield inode
        if index % AT_ONCE == 0:
            await asyncio.sleep(0)
