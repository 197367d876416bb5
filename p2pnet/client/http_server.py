"""What the HTTP servers share: where they listen, whom they answer, and how they run in a node.

A server on loopback needs no password, but a browser on this machine would let any site's page call
it. So requests count only with an address of this machine as their host, and from its own pages.
"""

from __future__ import annotations

import asyncio
import socket

from aiohttp import web

from p2pnet.errors import UsageError
from p2pnet.net.multiaddr import in_url, is_loopback


def stranger(request: web.Request, allowed_origin: str = "") -> str:
    """Why a request is not from this machine's user, as a sentence, or ""."""
    if not is_loopback(request.url.host or ""):
        return "use the address that the server printed"
    # Programs send no origin. "null" is one, which any site can get with a sandboxed frame.
    origin = request.headers.get("Origin")
    if origin and origin not in (str(request.url.origin()), allowed_origin):
        return "pages of other sites cannot use this server"
    return ""


def listen(address: str, token: str) -> socket.socket:
    """A socket for HOST:PORT; port 0 picks a free one.

    Raises:
        UsageError: it is no such address, is taken, or is reached by others and has no token.
    """
    host, port = parse_address(address)
    if not is_loopback(host) and not token:
        raise UsageError(
            f"others can reach {host}, and use your machine: choose a secret with --token, which "
            "programs then give as their API key"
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
    """The host and port of HOST:PORT; raises UsageError."""
    host, _, port = address.rpartition(":")
    if not port.isdecimal() or int(port) > 65535:
        raise UsageError(f"{address!r} is no address such as 127.0.0.1:8000")
    return host.strip("[]") or "127.0.0.1", int(port)


def url_of(door: socket.socket) -> str:
    """The address for programs, without a path."""
    host, port = door.getsockname()[:2]
    return f"http://{in_url(host)}:{port}"


async def run_app(app: web.Application, door: socket.socket, stop: asyncio.Event) -> None:
    """Answers requests at a listening socket until `stop`."""
    runner = web.AppRunner(app, handler_cancellation=True, access_log=None, shutdown_timeout=1.0)
    await runner.setup()
    try:
        await web.SockSite(runner, door).start()
        await stop.wait()
    finally:
        await runner.cleanup()
