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

from p2pnet.errors import UsageError
from p2pnet.net.multiaddr import in_url, is_loopback
from p2pnet.platforms.accept_loop import accept_all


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


def url_of(listener: socket.socket) -> str:
    """Returns a listening socket's base URL."""
    host, port = listener.getsockname()[:2]
    return f"http://{in_url(host)}:{port}"


class _ConnectionLimit:
    """Beyond a limit, closes the oldest connection of the host that has the most.

    So idle connections neither use up the node's file descriptors, nor lock others out.
    """

    def __init__(self, count_max: int) -> None:
        self._count_max = count_max
        self._open: list[tuple[str, socket.socket, asyncio.Transport]] = []

    def add(self, host: str, caller: socket.socket, transport: asyncio.Transport) -> None:
        self._open = [each for each in self._open if each[1].fileno() >= 0]
        self._open.append((host, caller, transport))
        if len(self._open) > self._count_max:
            hosts = [host for host, _, _ in self._open]
            ((busiest, _),) = Counter(hosts).most_common(1)
            _, _, oldest = self._open.pop(hosts.index(busiest))
            oldest.abort()


async def run_app(
    app: web.Application,
    listener: socket.socket,
    stop: asyncio.Event,
    *,
    connections_max: int | None = None,
) -> None:
    """Serves requests on a listening socket until `stop` is set."""
    limit = _ConnectionLimit(connections_max) if connections_max else None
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
