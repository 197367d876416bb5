"""Closes unauthenticated and excess connections to the gRPC port, against connection exhaustion.

gRPC accepts connections itself, refuses new ones at its limit, and keeps idle ones, so a few
thousand idle connections lock everyone out. It has no hook for this, but its sockets are file
descriptors of this process, which Linux lists. For other systems see `proxy_gate`. Runs on asyncio.
"""

from __future__ import annotations

import asyncio
import os
import socket
import stat
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Iterable
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from urllib.parse import unquote

from p2pnet.base import clock
from p2pnet.net.connection_limits import group_of, surplus
from p2pnet.net.multiaddr import of_socket
from p2pnet.platforms.sockets import open_descriptors

UNAUTHENTICATED_MAX = 256  # unauthenticated connections older than HANDSHAKE_S
UNAUTHENTICATED_BURST_MAX = 1024  # unauthenticated connections of any age
CALLERS_MAX = 3072  # all connections
UNSCANNED_MAX = 4096  # between two scans; more are refused
PROVE_S = 20.0  # the time for a handshake and a session, on a slow link
HANDSHAKE_S = 0.5
ROUND_S, CALM_SCAN_S = 0.1, 1.0  # scan intervals: near a limit, and otherwise
# With so few open files besides unrelated sockets, and no unauthenticated caller, both are slower.
IDLE_FILES_MAX, IDLE_ROUND_S, IDLE_SCAN_S = 64, 0.5, 5.0
SCANNED_AT_ONCE = 64


@dataclass(slots=True)
class Connection:
    """An open connection to the port."""

    who: str  # the remote multiaddr
    group: str
    since: float


class ConnectionGate(ABC):
    """Decides which connections to a port are closed. Subclasses find and close them."""

    def __init__(self) -> None:
        self._connections: dict[int, Connection] = {}  # oldest first
        # The addresses of authenticated callers, with the time of their last call.
        self._proven: dict[str, float] = {}

    async def run(self) -> None:
        """Watches until it is cancelled."""
        scanned_at = -IDLE_SCAN_S
        while True:
            now = clock.now()
            files = self._load()
            is_idle = files <= IDLE_FILES_MAX and len(self._proven) >= len(self._connections)
            pause_s = IDLE_SCAN_S if is_idle else CALM_SCAN_S
            if now >= scanned_at + pause_s or files > UNAUTHENTICATED_MAX:
                scanned_at = now
                await self.close_excess(now)
            await asyncio.sleep(IDLE_ROUND_S if is_idle else ROUND_S)

    def proven(self, peer: str) -> str:
        """Marks a caller as authenticated; for `peer` see `multiaddr_of`.

        Returns the multiaddr that it comes from; "" if its connection has ended.
        """
        if origin := self._origin(peer):
            self._proven[origin] = clock.now()
        return origin

    async def close_excess(self, now: float) -> None:
        """Closes connections that stay unauthenticated, and the excess of the largest IP groups."""
        await self._update(now)
        ours = self._connections
        open_ = {entry.who for entry in ours.values()}
        self._proven = {who: at for who, at in self._proven.items() if who in open_ or at >= now}
        unauthenticated = [key for key in ours if ours[key].who not in self._proven]
        established = [key for key in unauthenticated if now - ours[key].since > HANDSHAKE_S]
        ended = {key for key in unauthenticated if now - ours[key].since > PROVE_S}
        for keys, room in (
            (established, UNAUTHENTICATED_MAX),
            (unauthenticated, UNAUTHENTICATED_BURST_MAX),
            (list(ours), CALLERS_MAX),
        ):
            ended |= {keys[at] for at in surplus([ours[key].group for key in keys], room)}
        async for key in _cooperatively(ended):
            self._close(key)

    def _origin(self, peer: str) -> str:
        return multiaddr_of(peer)

    async def _update(self, now: float) -> None:  # noqa: B027
        """Updates the table of connections, unless it is always current."""

    @abstractmethod
    def _load(self) -> int:
        """A cheap upper bound on the number of connections."""

    @abstractmethod
    def _close(self, key: int) -> None:
        """Ends a connection, if it is still open."""


class DescriptorGate(ConnectionGate):
    """Finds the connections to one port among this process's descriptors; their keys are inodes."""

    def __init__(self, port: int) -> None:
        super().__init__()
        self._port = port
        self._files: dict[int, int] = {}  # each socket's descriptor, by inode
        self._others: set[int] = set()  # inodes of unrelated sockets

    def _load(self) -> int:
        return len(open_descriptors()) - len(self._others)

    def _close(self, key: int) -> None:
        if (found := self._duplicate(key, self._files[key])) is not None:
            with found[0] as connection, suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)  # gRPC notices this and closes the socket

    async def _update(self, now: float) -> None:
        self._files = files = {}
        for file in map(int, open_descriptors()):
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
            self._connections[inode] = Connection(of_socket(host, port), group_of(host), now)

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


async def _cooperatively(keys: Iterable[int]) -> AsyncIterator[int]:
    """Yields the items, letting other tasks run after every SCANNED_AT_ONCE of them."""
    for index, key in enumerate(keys, start=1):
        yield key
        if index % SCANNED_AT_ONCE == 0:
            await asyncio.sleep(0)
