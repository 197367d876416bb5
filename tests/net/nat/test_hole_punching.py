"""Direct connections to peers that cannot be dialled, on loopback, which only allows reversal.

Hole punching needs real NATs; see `tests/cluster/nat`.
"""

from __future__ import annotations

import socket
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager

import pytest
import trio
import trio.lowlevel

from p2pnet.base.keys import KeyPair
from p2pnet.errors import UnreachableError
from p2pnet.net.libp2p import Libp2pNetwork, open_network
from p2pnet.net.multiaddr import of_socket
from p2pnet.net.nat import hole_punching
from p2pnet.net.nat.hole_punching import CALLED_BACK, MEET, PLAIN_PREFIX, HolePuncher
from p2pnet.v1 import reach_pb2

pytestmark = pytest.mark.runs_on("trio")

LOOPBACK = ("/ip4/127.0.0.1/tcp/0",)
DATA = bytes(range(256)) * 4096


def key(name: str) -> KeyPair:
    return KeyPair.from_seed(name.encode().ljust(32, b"."))


async def echo(stream: trio.SocketStream) -> None:
    async for data in stream:
        await stream.send_all(data)


class World:
    """A caller and a peer that know each other, and two members that reflect their addresses."""

    def __init__(self, nursery: trio.Nursery, networks: list[Libp2pNetwork], port: int) -> None:
        self.nursery = nursery
        self.direct = False
        self.caller, self.home, *others = networks
        self.mirrors = [addr for other in others for addr in other.addrs()]
        self.meetings = [
            HolePuncher(
                network, nursery, [("127.0.0.1", port)],
                direct=lambda: self.direct, mirrors=lambda: self.mirrors,
            )
            for network in networks
        ]  # fmt: skip

    async def meet(self) -> tuple[trio.SocketStream, str]:
        return await self.meetings[0].meet(self.home.peer_id, 0)


@asynccontextmanager
async def world() -> AsyncIterator[World]:
    async with AsyncExitStack() as stack:
        networks = [
            await stack.enter_async_context(open_network(key(name), listen=LOOPBACK))
            for name in ("caller", "home", "one", "other")
        ]
        await networks[0].connect(networks[1].peer_id, networks[1].addrs(), timeout_s=5)
        async with trio.open_nursery() as nursery:
            here = await nursery.start(trio.serve_tcp, echo, 0)
            yield World(nursery, networks, here[0].socket.getsockname()[1])
            nursery.cancel_scope.cancel()


@pytest.fixture
def outside(monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes loopback count as a public address."""
    monkeypatch.setattr(hole_punching, "_is_public", lambda host: host == "127.0.0.1")


async def test_bytes_pass_as_if_the_peer_had_been_dialled() -> None:
    async with world() as setup:
        setup.direct = True
        stream, how = await setup.meet()
        assert how == CALLED_BACK
        async with stream:
            setup.nursery.start_soon(stream.send_all, DATA)
            got = b""
            while len(got) < len(DATA):
                got += await stream.receive_some()
            assert got == DATA


async def test_grpc_gets_the_connection_at_a_loopback_port_for_one_use() -> None:
    async with world() as setup:
        setup.direct = True
        target, _ = await setup.meetings[0].meet_at_port(setup.home.peer_id, 0)
        host, port = target.split(":")
        async with await trio.open_tcp_stream(host, int(port)) as stream:
            await stream.send_all(b"x")
            assert await stream.receive_some() == b"x"
            with pytest.raises(OSError, match="all attempts"):
                await trio.open_tcp_stream(host, int(port))


@pytest.mark.usefixtures("outside")
async def test_reasons_why_hole_punching_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    async with world() as setup:
        seen = iter(range(5000, 6000))  # as behind a symmetric NAT
        monkeypatch.setattr(
            hole_punching, "of_socket", lambda host, port: of_socket(host, next(seen))
        )
        with pytest.raises(UnreachableError, match="another port"):
            await setup.meet()
        setup.mirrors.clear()
        with pytest.raises(UnreachableError, match="no member can report"):
            await setup.meet()


async def test_peers_cannot_make_us_dial_private_addresses() -> None:
    async with world() as setup:
        for outside in (
            "/ip4/127.0.0.1/tcp/4001",
            "/ip4/192.168.1.1/tcp/8080",
            "/ip4/11.0.1.2/tcp/22",
            "/dns4/a.b/tcp/4001",
        ):
            request = reach_pb2.DirectConnectionRequest(
                id=b"i" * 16, outside=outside
            ).SerializeToString()
            before = setup.home.offences(setup.caller.peer_id)
            with pytest.raises(UnreachableError):
                await setup.caller.request(setup.home.peer_id, MEET, request, timeout_s=5)
            assert setup.home.offences(setup.caller.peer_id) == before + 1


async def test_privileged_ports_are_not_called_back() -> None:
    async with world() as setup:
        request = reach_pb2.DirectConnectionRequest(id=b"i" * 16, addrs=["/ip4/127.0.0.1/tcp/22"])
        with pytest.raises(UnreachableError):
            await setup.caller.request(
                setup.home.peer_id, MEET, request.SerializeToString(), timeout_s=5
            )
        assert setup.home.offences(setup.caller.peer_id) == 1


@pytest.mark.parametrize(
    "where", ["ip4/127.0.0.2", "ip4/0.0.0.0", "ip6/::1", "ip6/::ffff:127.0.0.1", "dns4/localhost"]
)
async def test_loopback_is_not_called_back(where: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async with world() as setup:
        monkeypatch.setattr(setup.home, "own_addrs", lambda: ("/ip4/192.0.2.1/tcp/4001",))
        request = reach_pb2.DirectConnectionRequest(id=b"i" * 16, addrs=[f"/{where}/tcp/4001"])
        with pytest.raises(UnreachableError):
            await setup.caller.request(
                setup.home.peer_id, MEET, request.SerializeToString(), timeout_s=5
            )
        assert setup.home.offences(setup.caller.peer_id) == 1


async def test_connections_per_peer_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hole_punching, "PEER_SERVED_MAX", 1)
    async with world() as setup:
        setup.direct = True
        stream, _ = await setup.meet()
        with pytest.raises(UnreachableError, match="limit of direct connections"):
            await setup.meet()
        await stream.aclose()
        with trio.fail_after(5):
            while setup.meetings[1].served:
                await trio.lowlevel.checkpoint()
        stream, _ = await setup.meet()
        await stream.aclose()


async def test_port_is_checked_to_reach_a_node() -> None:
    async with world() as setup:
        assert await setup.meetings[0].leads_here(*setup.caller.listening[0])
        with socket.socket() as held:
            held.bind(("127.0.0.1", 0))  # nobody listens
            assert not await setup.meetings[0].leads_here(*held.getsockname())


async def test_unexpected_connection_is_closed() -> None:
    async with world() as setup, await trio.open_tcp_stream(*setup.home.listening[0]) as stranger:
        await stranger.send_all(PLAIN_PREFIX + b"x" * 16)
        assert await stranger.receive_some() == b""
