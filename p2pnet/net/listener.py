"""Accepts connections to libp2p's port, and ends some of them where too many prove nothing.

A task for each would take a third of a millisecond, and so an honest newcomer behind thousands of
others a second. So all that wait are accepted at once, and most are ended before a task begins.
Runs on trio.
"""

from __future__ import annotations

import logging
import os
import socket
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

import trio

from p2pnet.net.connection_limits import group_of, surplus

_HANDSHAKE_S = 10.0
_HANDSHAKES_MAX = 256  # connections that are not yet authenticated
_AT_ONCE = 512  # that are accepted before others go on
_NO_FILES_S = 0.1  # until there may be some again

_log = logging.getLogger(__name__)


@dataclass(slots=True, eq=False)
class _Handshake:
    """An inbound connection that is not yet authenticated."""

    group: str
    scope: trio.CancelScope


class Newcomers:
    """Connections without a proven peer. `serve` gets each that may go on."""

    def __init__(
        self, nursery: trio.Nursery, serve: Callable[[trio.SocketStream], Awaitable[None]]
    ) -> None:
        self._nursery = nursery
        self._serve = serve
        self._begun: list[_Handshake] = []  # the oldest first

    @contextmanager
    def handshake(self, group: str) -> Iterator[None]:
        """Ends the block if it takes too long, or others need the place."""
        scope = trio.CancelScope(deadline=trio.current_time() + _HANDSHAKE_S)
        handshake = _Handshake(group, scope)
        self._begun.append(handshake)
        try:
            with scope:
                yield
        finally:
            self._begun.remove(handshake)

    async def accept(self, listener: trio.SocketListener) -> None:
        """Accepts connections until cancelled."""
        with listener.socket, socket.socket(fileno=os.dup(listener.socket.fileno())) as door:
            door.setblocking(False)
            while True:
                await trio.lowlevel.wait_readable(door.fileno())
                came: list[tuple[socket.socket, str]] = []
                try:
                    while len(came) < _AT_ONCE:
                        caller, (host, *_) = door.accept()
                        came.append((caller, group_of(host)))
                except BlockingIOError:
                    pass
                except OSError as error:  # it has gone, or this process has too many files
                    _log.debug("a connection was not accepted: %r", error)
                    await trio.sleep(0 if came else _NO_FILES_S)
                for caller in self._choose(came):
                    stream = trio.SocketStream(trio.socket.from_stdlib_socket(caller))
                    self._nursery.start_soon(self._serve_one, stream)
                await trio.lowlevel.checkpoint()

    def _choose(self, came: Sequence[tuple[socket.socket, str]]) -> list[socket.socket]:
        """Closes connections if too many shake hands at a time; returns the new ones to keep."""
        begun = self._begun
        ended: set[int] = set()
        if len(begun) + len(came) > _HANDSHAKES_MAX:
            # Many at a time, so that thousands that come at once cost little each.
            groups = [it.group for it in begun] + [group for _, group in came]
            ended = set(surplus(groups, _HANDSHAKES_MAX * 3 // 4))
        for place, handshake in enumerate(begun):
            if place in ended:
                handshake.scope.cancel()
        left: list[socket.socket] = []
        for place, (caller, _) in enumerate(came, start=len(begun)):
            if place in ended:
                caller.close()
            else:
                left.append(caller)
        return left

    async def _serve_one(self, tcp: trio.SocketStream) -> None:
        try:
            await self._serve(tcp)
        finally:
            tcp.socket.close()
