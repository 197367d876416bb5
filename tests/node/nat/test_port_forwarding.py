"""The user's programs reach a peer behind NAT through a loopback port that their node forwards."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Any

import pytest
import trio
import trio.lowlevel

from p2pnet.base.keys import KeyPair
from p2pnet.net.libp2p import Libp2pNetwork, open_network
from p2pnet.net.nat.hole_punching import HolePuncher
from p2pnet.node.nat import port_forwarding
from p2pnet.node.nat.port_forwarding import PortForwarder

pytestmark = pytest.mark.runs_on("trio")

LOOPBACK = ("/ip4/127.0.0.1/tcp/0",)
HOME = KeyPair.from_seed(b"h" * 32)


async def port_of(nursery: trio.Nursery, greeting: bytes) -> int:
    """Starts a server that sends these bytes and disconnects."""

    async def serve(stream: trio.SocketStream) -> None:
        await stream.send_all(greeting)

    listeners = await nursery.start(trio.serve_tcp, serve, 0)
    return int(listeners[0].socket.getsockname()[1])


async def receive_all(target: str) -> bytes:
    host, _, port = target.rpartition(":")
    async with await trio.open_tcp_stream(host, int(port)) as stream:
        return b"".join([part async for part in stream])


async def is_open(target: str) -> bool:
    try:
        await receive_all(target)
    except (OSError, trio.BrokenResourceError):
        return False
    return True


@asynccontextmanager
async def a_node() -> AsyncIterator[
    tuple[PortForwarder, Libp2pNetwork, trio.Nursery, dict[str, Any]]
]:
    """Yields a port forwarder, the network of a peer behind NAT, and the known member records."""
    async with (
        open_network(KeyPair.from_seed(b"n" * 32), listen=LOOPBACK) as network,
        open_network(HOME, listen=LOOPBACK) as home,
        trio.open_nursery() as nursery,
    ):
        await network.connect(home.peer_id, home.addrs(), timeout_s=5)
        meetings = HolePuncher(network, nursery, [], direct=lambda: True, mirrors=tuple)
        relay = f"127.0.0.1:{await port_of(nursery, b'by a relay')}"
        capabilities = SimpleNamespace(relays=("relay",))
        member_records = {
            home.peer_id: SimpleNamespace(grpc_targets=(relay,), capabilities=capabilities)
        }
        yield PortForwarder(nursery, meetings, member_records.get), home, nursery, member_records
        nursery.cancel_scope.cancel()


async def test_forwarding_uses_a_reversed_connection() -> None:
    async with a_node() as (opened, home, nursery, _):
        here = ("127.0.0.1", await port_of(nursery, b"by itself"))
        HolePuncher(home, nursery, [here, here], direct=lambda: False, mirrors=tuple)
        target = await opened.target_for(home.peer_id)
        assert await receive_all(target) == b"by itself"
        assert await opened.target_for(home.peer_id) == target, "it stays"


async def test_forwarding_falls_back_to_the_relay() -> None:
    async with a_node() as (opened, home, _, _):
        target = await opened.target_for(home.peer_id)
        assert await receive_all(target) == b"by a relay"


async def test_only_peers_behind_nat_get_a_forwarded_port(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(port_forwarding, "FORWARDS_MAX", 1)
    async with a_node() as (opened, home, _, member_records):
        first = await opened.target_for(home.peer_id)
        assert await opened.target_for("unknown") == ""
        member_records["direct"] = SimpleNamespace(capabilities=SimpleNamespace(relays=()))
        assert await opened.target_for("direct") == ""
        member_records["other"] = member_records[home.peer_id]
        assert await opened.target_for("other") != first
        with trio.fail_after(5):
            while await is_open(first):
                await trio.lowlevel.checkpoint()
