"""Relays on loopback: callers reach a peer through another that only copies bytes."""

from __future__ import annotations

import errno
import os
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial

import pytest
import trio
import trio.lowlevel

from p2pnet.base.keys import KeyPair
from p2pnet.errors import UnreachableError
from p2pnet.net.libp2p import Libp2pNetwork, open_network
from p2pnet.net.multiaddr import of_socket
from p2pnet.net.nat import relay, tunnel, tunnel_shell
from p2pnet.net.nat.relay import Pace, Relay, RelayClient, pass_on
from p2pnet.net.origins import observed_group
from p2pnet.platforms.sockets import CAN_SPLICE

pytestmark = pytest.mark.runs_on("trio")

LOOPBACK = ("/ip4/127.0.0.1/tcp/0",)
RATE = 1e9


def key(name: str) -> KeyPair:
    return KeyPair.from_seed(name.encode().ljust(32, b"."))


@asynccontextmanager
async def peers() -> AsyncIterator[tuple[Libp2pNetwork, Libp2pNetwork, trio.Nursery]]:
    """A relay, and a peer that has connected to it."""
    async with (
        open_network(key("relay"), listen=LOOPBACK) as one,
        open_network(key("home"), listen=LOOPBACK) as other,
        trio.open_nursery() as nursery,
    ):
        await other.connect(one.peer_id, one.addrs(), timeout_s=5)
        yield one, other, nursery
        nursery.cancel_scope.cancel()


async def echo(stream: trio.SocketStream) -> None:
    async for data in stream:
        await stream.send_all(data)


async def test_a_caller_reaches_a_peer_through_a_relay() -> None:
    async with peers() as (one, other, nursery):
        Relay(one, nursery, Pace(RATE))
        here = await nursery.start(trio.serve_tcp, echo, 0)
        port = here[0].socket.getsockname()[1]
        relayed = RelayClient(other, nursery, [("127.0.0.1", port), other.listening[0]])
        route = await relayed.ask(one.peer_id)
        assert relayed.routes == (route,)
        assert (await relayed.ask(one.peer_id)).ports == route.ports, "it keeps them"
        data = bytes(range(256)) * 4096
        async with await trio.open_tcp_stream(route.host, route.ports[0]) as caller:
            nursery.start_soon(caller.send_all, data)
            got = b""
            while len(got) < len(data):
                got += await caller.receive_some()
        assert got == data
        async with open_network(key("caller"), listen=()) as caller_too:
            addr = f"/ip4/{route.host}/tcp/{route.ports[1]}"
            await caller_too.connect(other.peer_id, [addr], timeout_s=5)  # its key is verified
            assert caller_too.connected() == (other.peer_id,)


@pytest.mark.skipif(sys.platform == "darwin", reason="its loopback has only 127.0.0.1")
async def test_a_connection_that_is_passed_on_keeps_its_ip_group() -> None:
    async def tell_group(stream: trio.SocketStream) -> None:
        await stream.receive_some()
        addr = of_socket(*stream.socket.getpeername()[:2])
        await stream.send_all(observed_group(addr).encode())

    async def forward(caller: trio.SocketStream) -> None:
        async with await trio.open_tcp_stream(*listener.socket.getsockname()) as here:
            await pass_on(caller, here)

    async with trio.open_nursery() as nursery:
        serve = partial(trio.serve_tcp, port=0, host="127.0.0.1")
        (listener,) = await nursery.start(serve, tell_group)
        (front,) = await nursery.start(serve, forward)
        where = front.socket.getsockname()
        async with await trio.open_tcp_stream(*where, local_address="127.0.0.9") as caller:
            await caller.send_all(b"?")
            assert await caller.receive_some() == b"via 127.0.0.9"
        nursery.cancel_scope.cancel()


async def test_tunnel_needs_only_the_relays_own_port() -> None:
    async with peers() as (one, other, nursery):
        Relay(one, nursery, Pace(RATE))
        here = await nursery.start(trio.serve_tcp, echo, 0)
        ports = [other.listening[0], ("127.0.0.1", here[0].socket.getsockname()[1])]
        relayed = RelayClient(other, nursery, ports)
        await relayed.ask(one.peer_id)
        relayed.use_tunnel(one.peer_id)
        route = await relayed.ask(one.peer_id)
        assert route.addr == f"{one.addrs()[0]}/p2p/{one.peer_id}"
        async with await tunnel_shell.open_stream(*one.listening[0], other.peer_id, 1) as caller:
            await caller.send_all(b"x")
            assert await caller.receive_some() == b"x"
        async with open_network(key("caller"), listen=()) as caller_too:
            await caller_too.connect(other.peer_id, [route.addr], timeout_s=5)
            assert caller_too.connected() == (other.peer_id,)
            with pytest.raises(UnreachableError, match="does not relay for that peer"):
                await caller_too.connect(key("nobody").peer_id, [route.addr], timeout_s=5)


@pytest.mark.parametrize(
    ("head", "answer"),
    [
        ("CONNECT localhost:1 HTTP/1.1\r\n\r\n", tunnel.NOT_RELAYED),
        (f"CONNECT {key('home').peer_id}:2 HTTP/1.1\r\n\r\n", tunnel.NOT_RELAYED),
        ("CONNECT 127.0.0.1:1 HTTP/1.1\r\n\r\n", b""),
        ("C" * 1024, b""),
    ],
    ids=["a host name", "a further listener", "an address", "endless"],
)
async def test_a_tunnel_leads_only_to_relayed_listeners(head: str, answer: bytes) -> None:
    async with peers() as (one, other, nursery):
        Relay(one, nursery, Pace(RATE))
        await RelayClient(other, nursery, [other.listening[0]]).ask(one.peer_id)
        async with await trio.open_tcp_stream(*one.listening[0]) as caller:
            await caller.send_all(head.encode())
            assert await caller.receive_some() == answer


@pytest.mark.skipif(not CAN_SPLICE, reason="only Linux has splice(2)")
@pytest.mark.parametrize("fails", ["never", "reading", "writing"])
async def test_all_bytes_pass_when_splice_fails(
    fails: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    splice, calls = os.splice, 0

    def unwilling(source: int, to: int, size: int, *, flags: int) -> int:
        nonlocal calls
        calls += 1
        if calls % 2 == {"never": 2, "reading": 1, "writing": 0}[fails]:
            raise OSError(errno.EINVAL, "not with this socket")
        return splice(source, to, size, flags=flags)

    monkeypatch.setattr(os, "splice", unwilling)
    data = bytes(range(256)) * 16384
    pairs = [trio.socket.socketpair() for _ in range(2)]
    (one, here), (there, other) = ([trio.SocketStream(end) for end in pair] for pair in pairs)
    async with one, here, there, other, trio.open_nursery() as nursery:
        nursery.start_soon(relay.join, here, there)
        nursery.start_soon(one.send_all, data)
        got = b""
        while len(got) < len(data) and (more := await other.receive_some()):
            got += more
        assert got == data
        assert calls
        nursery.cancel_scope.cancel()


async def test_relay_may_refuse_and_releases_its_ports() -> None:
    async with peers() as (one, other, nursery):
        why = ["it is busy"]
        lending = Relay(one, nursery, Pace(RATE), lambda peer_id: why[0])
        relayed = RelayClient(other, nursery, [("127.0.0.1", 1)])
        with pytest.raises(UnreachableError, match="it is busy"):
            await relayed.ask(one.peer_id)
        why[0] = ""
        lending.peers_max = lambda: 0
        with pytest.raises(UnreachableError, match="as many as it can"):
            await relayed.ask(one.peer_id)
        lending.peers_max = lambda: 1
        route = await relayed.ask(one.peer_id)
        assert lending.peers == 1
        async with await trio.open_tcp_stream(route.host, route.ports[0]) as caller:
            assert await caller.receive_some() == b"", "nobody listens there"
        assert await relayed.ask(one.peer_id) == route
        why[0] = "it has turned out to be behind NAT"
        with pytest.raises(UnreachableError, match="behind NAT"):
            await relayed.ask(one.peer_id)
        assert not relayed.routes
        await other.drop(one.peer_id)
        with trio.fail_after(5):
            while lending.peers:
                await trio.lowlevel.checkpoint()
        with pytest.raises(OSError, match="all attempts"):
            await trio.open_tcp_stream(route.host, route.ports[0])


async def test_other_peers_cannot_pick_up_callers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(relay, "MEET_S", 0.2)
    async with peers() as (one, other, nursery):
        Relay(one, nursery, Pace(RATE))
        route = await RelayClient(other, nursery, [("127.0.0.1", 1)]).ask(one.peer_id)
        async with await trio.open_tcp_stream(route.host, route.meet) as stranger:
            await stranger.send_all(b"\1" * 16)
            assert await stranger.receive_some() == b""
        async with await trio.open_tcp_stream(route.host, route.meet) as silent:
            await silent.send_all(b"\1")
            assert await silent.receive_some() == b""


async def test_relay_enforces_its_bandwidth_limit() -> None:
    pace = Pace(1000.0)
    began = trio.current_time()
    for _ in range(3):
        await pace.wait(100)
    assert trio.current_time() - began >= 0.19
