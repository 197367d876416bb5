"""Shared code for the HTTP servers: opening a socket, rejecting foreign requests, and running.

A server on loopback needs no password from its own user (see `http_owner`), whose browser would let
any site call it (CSRF, DNS rebinding). So a request must have a loopback Host header, and come from
the server's own origin.
"""

from __future__ import annotations

import asyncio
import socket
from collections import Counter

from aiohttp import web
from aiohttp.typedefs import Handler

from p2pnet.errors import UsageError
from p2pnet.net.multiaddr import in_url, is_loopback
from p2pnet.platforms.accept_loop import accept_all

# The Fetch Standard's "bad ports", from https://fetch.spec.whatwg.org/#port-blocking
_BLOCKED_PORTS = (
    1, 7, 9, 11, 13, 15, 17, 19, 20, 21, 22, 23, 25, 37, 42, 43, 53, 69, 77, 79, 87, 95, 101, 102,
    103, 104, 109, 110, 111, 113, 115, 117, 119, 123, 135, 137, 139, 143, 161, 179, 389, 427, 465,
    512, 513, 514, 515, 526, 530, 531, 532, 540, 548, 554, 556, 563, 587, 601, 636, 989, 990, 993,
    995, 1719, 1720, 1723, 2049, 3659, 4045, 4190, 5060, 5061, 6000, 6566, 6665, 6666, 6667, 6668,
    6669, 6679, 6697, 10080,
)  # fmt: skip


def rejection_reason(request: web.Request, allowed_origin: str = "") -> str:
    """Returns the reason to reject a request as foreign, or ""."""
    if not is_loopback(request.url.host or ""):
        return "use the address that the server printed"
    # Programs send no Origin. "null" is foreign: any site can get it with a sandboxed frame.
    origin = request.headers.get("Origin")
    if origin and origin not in (str(request.url.origin()), allowed_origin):
        return "pages of other sites cannot use this server"
    return ""


def listen(address: str, token: str) -> socket.socket:
    """Opens a listening socket on HOST:PORT. Port 0 picks a free one.

    Raises:
        UsageError: the address is invalid or in use, or other machines can reach it and there is no
            token.
    """
    host, port = parse_address(address)
    if not is_loopback(host) and not token:
        raise UsageError(
            f"others can reach {host} and use your machine: set a secret with --token, which "
            "programs then send as their API key"
        )
    try:
        return socket.create_server(
            (host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET
        )
    except OSError as error:
        raise UsageError(
            f"cannot listen on {address}: {error.strerror or error}; choose another port"
        ) from None


def parse_address(address: str) -> tuple[str, int]:
    """Parses HOST:PORT; raises UsageError."""
    host, _, port = address.rpartition(":")
    if not port.isdecimal() or int(port) > 65535:
        raise UsageError(f"{address!r} is not an address such as 127.0.0.1:8000")
    return host.strip("[]") or "127.0.0.1", int(port)


def check_browsers_allow(port: int) -> None:
    """Raises UsageError if no browser would open a page on this port."""
    if port in _BLOCKED_PORTS:
        raise UsageError(f"browsers refuse to open port {port}: choose another, such as 8080")


def url_of(listener: socket.socket) -> str:
    """Returns a listening socket's base URL."""
    host, port = listener.getsockname()[:2]
    return f"http://{in_url(host)}:{port}"


class _ConnectionLimit:
    """Beyond a limit, closes the oldest idle connection of the host that has the most.

    So idle connections neither use up the node's file descriptors, nor lock others out. A busy one
    is closed only if none is idle.
    """

    def __init__(self, count_max: int) -> None:
        self._count_max = count_max
        self._open: list[tuple[str, socket.socket, asyncio.Transport]] = []
        self._busy: set[asyncio.Transport | None] = set()

    @web.middleware
    async def track(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        self._busy.add(transport := request.transport)
        try:
            return await handler(request)
        finally:
            self._busy.discard(transport)

    def add(self, host: str, caller: socket.socket, transport: asyncio.Transport) -> None:
        self._open = [each for each in self._open if each[1].fileno() >= 0]
        if len(self._open) >= self._count_max:
            candidates = [each for each in self._open if self._is_idle(each[2])] or self._open
            hosts = [host for host, _, _ in candidates]
            ((busiest, _),) = Counter(hosts).most_common(1)
            self._open.remove(oldest := candidates[hosts.index(busiest)])
            oldest[2].abort()
        self._open.append((host, caller, transport))

    def _is_idle(self, transport: asyncio.Transport) -> bool:
        return transport not in self._busy and not transport.get_write_buffer_size()


async def run_app(
    app: web.Application,
    listener: socket.socket,
    stop: asyncio.Event,
    *,
    connections_max: int | None = None,
) -> None:
    """Serves requests on a listening socket until `stop` is set."""
    limit = _ConnectionLimit(connections_max) if connections_max else None
    if limit:
        app.middlewares.insert(0, limit.track)
    runner = web.AppRunner(app, handler_cancellation=True, access_log=None, shutdown_timeout=1.0)
    await runner.setup()
    loop, protocol = asyncio.get_running_loop(), runner.server
    assert protocol is not None

    async def connect(caller: socket.socket, host: str) -> None:
        try:
            transport, _ = await loop.connect_accepted_socket(protocol, caller)
        except OSError:  # it has disconnected
            caller.close()
            return
        if limit:
            limit.add(host, caller, transport)

    def serve(caller: socket.socket, host: str, port: int) -> None:
        tasks.create_task(connect(caller, host))

    try:
        async with asyncio.TaskGroup() as tasks:
            accepting = tasks.create_task(accept_all(listener, serve))
            await stop.wait()
            accepting.cancel()
    finally:
        listener.close()
        await runner.cleanup()
