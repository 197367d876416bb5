"""Accepts connections on the libp2p port, and sheds load when too many are unauthenticated.

Starting a task per connection costs a third of a millisecond, which would delay an honest peer
behind thousands of others by a second. So all pending connections are accepted in one batch, and
the excess is closed before any task starts. Runs on trio.
"""

from __future__ import annotations

import logging
import socket
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager

import trio

from p2pnet.net.connection_limits import group_of, surplus

_HANDSHAKE_S = 10.0
_HANDSHAKES_MAX = 256  # connections that are not yet authenticated
_BATCH_MAX = 512  # accepted per batch, before other tasks get to run
_NO_FILES_S = 0.1  # the pause after running out of file descriptors

_log = logging.getLogger(__name__)


class InboundHandshakes:
    """The inbound connections that are not yet authenticated. Accepted ones go to `serve`."""

    def __init__(
        self, nursery: trio.Nursery, serve: Callable[[trio.SocketStream], Awaitable[None]]
    ) -> None:
        self._nursery = nursery
        self._serve = serve
        self._handshakes: dict[trio.CancelScope, str] = {}  # their IP groups, oldest first

    @contextmanager
    def handshake(self, group: str) -> Iterator[None]:
        """Tracks a handshake: the block is cancelled if it times out or its slot is needed."""
        scope = trio.CancelScope(deadline=trio.current_time() + _HANDSHAKE_S)
        self._handshakes[scope] = group
        try:
            with scope:
                yield
        finally:
            del self._handshakes[scope]

    async def accept(self, listener: trio.SocketListener) -> None:
        """Accepts connections until cancelled."""
        own = listener.socket
        with own, socket.fromfd(own.fileno(), own.family, own.type) as server:
            server.setblocking(False)
            while True:
                await trio.lowlevel.wait_readable(server.fileno())
                accepted: list[tuple[socket.socket, str]] = []
                try:
                    while len(accepted) < _BATCH_MAX:
                        caller, addr = server.accept()
                        if addr:
                            accepted.append((caller, group_of(addr[0])))
                        else:  # macOS has no address for a caller that has disconnected
                            caller.close()
                except BlockingIOError:
                    pass
                except OSError as error:  # the caller disconnected, or file descriptors ran out
                    _log.debug("a connection was not accepted: %r", error)
                    await trio.sleep(0 if accepted else _NO_FILES_S)
                for caller in self._shed(accepted):
                    stream = trio.SocketStream(trio.socket.from_stdlib_socket(caller))
                    self._nursery.start_soon(self._serve_one, stream)
                await trio.lowlevel.checkpoint()

    def _shed(self, accepted: Sequence[tuple[socket.socket, str]]) -> list[socket.socket]:
        """Closes connections if there are too many handshakes; returns the new ones to keep."""
        handshakes = self._handshakes
        ended: set[int] = set()
        if len(handshakes) + len(accepted) > _HANDSHAKES_MAX:
            # Evict in bulk, so that a flood of thousands costs little per connection.
            groups = [*handshakes.values(), *(group for _, group in accepted)]
            ended = set(surplus(groups, _HANDSHAKES_MAX * 3 // 4))
        for index, scope in enumerate(handshakes):
            if index in ended:
                scope.cancel()
        left: list[socket.socket] = []
        for index, (caller, _) in enumerate(accepted, start=len(handshakes)):
            if index in ended:
                caller.close()
            else:
                left.append(caller)
        return left

    async def _serve_one(self, tcp: trio.SocketStream) -> None:
        try:
            await self._serve(tcp)
        finally:
            tcp.socket.close()
