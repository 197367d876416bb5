"""Socket calls that differ between systems do the same on each."""

from __future__ import annotations

import asyncio
import socket
import struct
from contextlib import ExitStack

import aiohttp
import pytest
import trio
from aiohttp import web

from p2pnet.http_api.http_server import listen, run_app, url_of
from p2pnet.net import connections
from p2pnet.platforms import sockets


def test_send_now_never_blocks_and_leaves_the_socket_open() -> None:
    one, other = socket.socketpair()
    with one, other:
        one.setblocking(False)
        assert sockets.send_now(one.fileno(), b"a\nb") == 3
        assert other.recv(9) == b"a\nb"
        assert any(not sockets.send_now(one.fileno(), bytes(1 << 16)) for _ in range(4096))
    assert sockets.send_now(one.fileno(), b"closed") == 0


@pytest.mark.runs_on("trio")
async def test_a_refused_keepalive_option_does_not_fail_the_connection(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    options = [(socket.IPPROTO_TCP, 9999, 1), *sockets.keepalive_options(15, 5, 3, 30)]
    monkeypatch.setattr(connections, "keepalive_options", lambda *_, **__: options)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        async with await trio.open_tcp_stream(*listener.getsockname()) as stream:
            connections.enable_keepalive(stream)
            assert stream.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)


def test_outbound_connections_share_a_port() -> None:
    port = 0
    with ExitStack() as stack:
        for _ in range(2):
            listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
            tcp = stack.enter_context(socket.socket())
            for option in sockets.port_sharing_options():
                tcp.setsockopt(*option)
            tcp.bind(("127.0.0.1", port))
            tcp.connect(listener.getsockname())
            caller, (_, seen) = listener.accept()
            stack.enter_context(caller)
            assert port in (0, seen)
            port = seen


@pytest.mark.runs_on("asyncio", limit_s=60)
async def test_an_http_server_survives_callers_that_reset_before_it_accepts() -> None:
    listener, stop = listen("127.0.0.1:0", ""), asyncio.Event()
    for _ in range(3):
        with socket.create_connection(listener.getsockname()) as caller:
            size = len(caller.getsockopt(socket.SOL_SOCKET, socket.SO_LINGER, 8))
            linger = struct.pack("ii" if size == 8 else "HH", 1, 0)
            caller.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)
    async with asyncio.TaskGroup() as tasks, aiohttp.ClientSession() as session:
        tasks.create_task(run_app(web.Application(), listener, stop))
        async with session.get(url_of(listener)) as reply:
            assert reply.status == 404
        stop.set()
    assert listener.fileno() == -1
