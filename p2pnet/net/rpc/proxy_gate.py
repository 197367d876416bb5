"""The connection gate for systems that do not list a process's sockets: Windows and macOS.

gRPC listens on loopback, and this TCP proxy accepts the connections to the real port, so it can
count and close them. It only copies bytes: TLS stays end-to-end. Runs on asyncio.
"""

from __future__ import annotations

import asyncio
import itertools
import socket
from collections.abc import Sequence
from contextlib import ExitStack, suppress

from p2pnet.base import clock
from p2pnet.net.connection_limits import group_of
from p2pnet.net.multiaddr import of_socket
from p2pnet.net.rpc.connection_gate import UNSCANNED_MAX, Connection, ConnectionGate, multiaddr_of
from p2pnet.platforms.accept_loop import accept_all

LOOPBACK = "127.0.0.1"
PIECE_BYTES = 128 << 10


class ProxyGate(ConnectionGate):
    """Listens on one port of all `hosts`, and forwards to gRPC's `inner_port`; raises OSError.

    Attributes:
        port: the port that it listens on, also if `port` was 0.
    """

    def __init__(self, hosts: Sequence[str], port: int, inner_port: int) -> None:
        super().__init__()
        self._inner_port = inner_port
        self._keys = itertools.count()
        self._tasks: dict[int, asyncio.Task[None]] = {}  # by the key of their connection
        self._origins: dict[str, str] = {}  # callers' multiaddrs, by the one that gRPC sees
        self._listeners: list[socket.socket] = []
        with ExitStack() as opened:
            for host in dict.fromkeys(ip for name in hosts for ip in _resolve(name)):
                listener = socket.create_server(
                    (host, port),
                    family=socket.AF_INET6 if ":" in host else socket.AF_INET,
                    backlog=socket.SOMAXCONN,
                    dualstack_ipv6=host == "::",
                )
                self._listeners.append(opened.enter_context(listener))
                port = listener.getsockname()[1]
            opened.pop_all()
        self.port = port

    async def run(self) -> None:
        """Forwards and watches until it is cancelled; then closes all its sockets."""
        try:
            async with asyncio.TaskGroup() as tasks:
                for listener in self._listeners:
                    tasks.create_task(self._accept(listener, tasks))
                await super().run()
        finally:
            for listener in self._listeners:
                listener.close()

    def _origin(self, peer: str) -> str:
        return self._origins.get(multiaddr_of(peer), "")

    def _load(self) -> int:
        return len(self._connections)

    def _close(self, key: int) -> None:
        if key in self._tasks:
            self._tasks[key].cancel()

    async def _accept(self, listener: socket.socket, tasks: asyncio.TaskGroup) -> None:
        def serve(caller: socket.socket, host: str, port: int) -> None:
            if len(self._connections) >= UNSCANNED_MAX:  # until the next scan makes room
                caller.close()
                return
            key = next(self._keys)
            connection = Connection(of_socket(host, port), group_of(host), clock.now())

            def forget(_: object) -> None:
                del self._connections[key], self._tasks[key]
                caller.close()

            self._connections[key] = connection
            self._tasks[key] = tasks.create_task(self._forward(caller, connection.who))
            self._tasks[key].add_done_callback(forget)  # also runs if the task never starts

        await accept_all(listener, serve)

    async def _forward(self, caller: socket.socket, origin: str) -> None:
        loop, seen_as = asyncio.get_running_loop(), ""
        try:
            first = await loop.sock_recv(caller, 1)  # a silent caller never reaches gRPC
            if not first:
                return
            with socket.socket() as inner:
                inner.setblocking(False)
                # On a slow uplink, gRPC's pings would wait behind a large buffer.
                inner.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, PIECE_BYTES)
                for end in (caller, inner):
                    end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                await loop.sock_connect(inner, (LOOPBACK, self._inner_port))
                seen_as = of_socket(*inner.getsockname())
                self._origins[seen_as] = origin
                await loop.sock_sendall(inner, first)
                await _join(caller, inner)
        except OSError:
            pass  # the caller sees a closed connection
        finally:
            self._origins.pop(seen_as, None)


def _resolve(host: str) -> list[str]:
    """The IP addresses to listen on. As for gRPC, either wildcard means IPv4 and IPv6."""
    if host in ("0.0.0.0", "[::]"):
        return ["::" if socket.has_dualstack_ipv6() else "0.0.0.0"]
    found = socket.getaddrinfo(host.strip("[]"), 0, type=socket.SOCK_STREAM)
    return [str(address[0]) for *_, address in found]


async def _join(one: socket.socket, other: socket.socket) -> None:
    """Copies in both directions until one ends: HTTP/2 has no half-closed connections."""
    async with asyncio.TaskGroup() as tasks:
        copies = [tasks.create_task(_copy(*ends)) for ends in ((one, other), (other, one))]
        await asyncio.wait(copies, return_when=asyncio.FIRST_COMPLETED)
        for copy in copies:
            copy.cancel()


async def _copy(source: socket.socket, to: socket.socket) -> None:
    loop = asyncio.get_running_loop()
    with suppress(OSError):
        while data := await loop.sock_recv(source, PIECE_BYTES):
            await loop.sock_sendall(to, data)
            await asyncio.sleep(0)  # neither call yields while data flows freely
