"""Ends connections to gRPC's port whose callers prove nothing, and those that are too many.

gRPC accepts connections itself, refuses new ones at its limit, and keeps idle ones: a few thousand
idle ones lock everybody out. It has no hook for this, but its sockets are files of this process,
which Linux lists; elsewhere only gRPC's own limits count. Runs on asyncio.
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

from p2pnet.base import clock, system
from p2pnet.net.connection_limits import group_of, surplus
from p2pnet.net.multiaddr import of_socket

STRANGERS_MAX = 256  # connections without a proven caller ...
STRANGERS_AT_ONCE = 1024  # ... and while they may still be about to prove it
CALLERS_MAX = 3072  # all connections: fewer than gRPC's own limit
PROVE_S = 20.0  # a handshake and a session, on a slow link
BEGIN_S = 0.5
ROUND_S, CALM_S = 0.1, 1.0  # between looks, and while no limit is near
AT_ONCE = 64

_FILES = "/proc/self/fd"


@dataclass(slots=True)
class _Connection:
    who: str  # the address at the other end
    group: str
    since: float


class Doorkeeper:
    """Watches the connections to one port of this process."""

    def __init__(self, port: int) -> None:
        self._port = port
        self._connections: dict[int, _Connection] = {}  # by the socket's inode, the oldest first
        self._others: set[int] = set()  # sockets that are not of this port
        # The addresses of callers that have proven who they are, and when they last did.
        self._proven: dict[str, float] = {}

    async def run(self) -> None:
        """Watches until it is cancelled."""
        looked = -CALM_S
        while system.IS_LINUX:
            if (now := clock.now()) >= looked + CALM_S or len(os.listdir(_FILES)) > STRANGERS_MAX:
                looked = now
                await self.close_excess(now)
            await asyncio.sleep(ROUND_S)

    def proven(self, peer: str) -> None:
        """A caller has proven who it is. `peer`: its address by gRPC, "ipv4:HOST:PORT"."""
        self._proven[_multiaddr(peer)] = clock.now()

    async def close_excess(self, now: float) -> None:
        """Ends idle strangers, and the surplus of the largest groups."""
        files = await self._update(now)
        ours = list(self._connections.items())
        strangers = [(name, it) for name, it in ours if it.who not in self._proven]
        begun = [(name, it) for name, it in strangers if now - it.since > BEGIN_S]
        ended = {name for name, it in strangers if now - it.since > PROVE_S}
        for many, room in (
            (begun, STRANGERS_MAX),
            (strangers, STRANGERS_AT_ONCE),
            (ours, CALLERS_MAX),
        ):
            ended |= {many[place][0] for place in surplus([it.group for _, it in many], room)}
        async for name in _some_at_a_time(ended):
            if (found := self._opened(name, files[name])) is not None:
                with found[0] as connection, suppress(OSError):
                    connection.shutdown(socket.SHUT_RDWR)  # gRPC sees that, and closes it

    async def _update(self, now: float) -> dict[int, int]:
        """Updates what is known of the connections; returns the file of each socket."""
        files: dict[int, int] = {}
        for file in map(int, os.listdir(_FILES)):
            with suppress(OSError):  # closed meanwhile
                found = os.fstat(file)
                if stat.S_ISSOCK(found.st_mode):
                    files[found.st_ino] = file
        self._others &= files.keys()
        for name in self._connections.keys() - files.keys():
            del self._connections[name]
        known = self._connections.keys() | self._others
        async for name in _some_at_a_time([name for name in files if name not in known]):
            if (opened := self._opened(name, files[name])) is None:
                self._others.add(name)
                continue
            connection, host, port = opened
            connection.close()
            self._connections[name] = _Connection(of_socket(host, port), group_of(host), now)
        ours = {it.who for it in self._connections.values()}
        self._proven = {who: at for who, at in self._proven.items() if who in ours or at >= now}
        return files

    def _opened(self, name: int, file: int) -> tuple[socket.socket, str, int] | None:
        """A copy of a connection to our port, which nobody can close meanwhile, and whose it is.

        None if the file is something else, by now.
        """
        try:
            copy = socket.socket(fileno=os.dup(file))
        except OSError:
            return None
        try:
            if copy.family in (socket.AF_INET, socket.AF_INET6):
                host, port = copy.getpeername()[:2]
                same = os.fstat(copy.fileno()).st_ino == name
                if same and copy.getsockname()[1] == self._port:
                    return copy, host, port
        except OSError:  # it listens, or has ended
            pass
        copy.close()
        return None


@lru_cache(maxsize=CALLERS_MAX)  # it is asked with each call
def _multiaddr(peer: str) -> str:
    host, _, port = unquote(peer).partition(":")[2].rpartition(":")
    return of_socket(host.strip("[]"), int(port))


async def _some_at_a_time(names: Iterable[int]) -> AsyncIterator[int]:
    """Lets calls go on while there are thousands."""
    for place, name in enumerate(names, start=1):
        yield name
        if place % AT_ONCE == 0:
            await asyncio.sleep(0)
