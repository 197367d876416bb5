"""The local transport is used only between authenticated processes that reach each other directly.

tests/hops/test_hops_shell.py shows that hops behave the same over it.
"""

from __future__ import annotations

import asyncio
import math
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing

import pytest

from p2pnet.base.keys import KeyPair, sha256
from p2pnet.errors import ForgedError, MalformedError, RefusedError, UnreachableError
from p2pnet.net.allowlist import Admits, admit_all
from p2pnet.net.identity import make_certificate
from p2pnet.net.rpc import local
from p2pnet.net.rpc.bandwidth_limit import Bandwidth
from p2pnet.net.rpc.channel import LOCAL_METHOD, Stream
from p2pnet.net.rpc.dialer import PeerContact, TcpDialer
from p2pnet.net.rpc.methods import Caller, method_for
from p2pnet.net.rpc.server import RpcServer
from p2pnet.platforms import system
from p2pnet.v1.vnode_pb2 import HopFrame

pytestmark = [
    pytest.mark.runs_on("asyncio"),
    pytest.mark.skipif(not system.IS_LINUX, reason="needs abstract sockets"),
]

CERTIFICATE = make_certificate()
DIGEST = CERTIFICATE.digest
CALLER = KeyPair.from_seed(sha256(b"caller"))
TARGET = "127.0.0.1:4002"  # only named, never dialled
LIMIT_S = 30.0


async def echo(frames: AsyncIterator[HopFrame], caller: Caller) -> AsyncIterator[HopFrame]:
    assert caller.peer_id == CALLER.peer_id
    async for frame in frames:
        yield frame


@asynccontextmanager
async def a_stream(
    limited: str = "", admits: Admits = admit_all
) -> AsyncIterator[Stream[HopFrame]]:
    limit, method = Bandwidth(1e12, math.inf), method_for(echo)
    server = RpcServer(CERTIFICATE, admits=admits)
    server.add("VNode", {"Hops": limit.served(method) if limited == "server" else method})
    contact = PeerContact("host", (await server.start("127.0.0.1:0"),), CERTIFICATE.cert_der)
    dialer = TcpDialer(CALLER, bandwidth=limit if limited == "caller" else None, target_s=LIMIT_S)
    try:
        async with dialer.stream(contact, LOCAL_METHOD, HopFrame, timeout_s=LIMIT_S) as stream:
            yield stream
    finally:
        await dialer.close()
        await server.stop(0)


def an_offer() -> closing[local.Offer]:
    offer = local.offer(TARGET, DIGEST)
    assert offer is not None
    return closing(offer)


def name_of(offer: local.Offer) -> str:
    return local._derive(offer.metadata[: local.SECRET_BYTES], DIGEST)[0]


@pytest.mark.parametrize("limited", ["", "caller", "server"])
async def test_local_peers_use_it_unless_one_limits_its_bandwidth(limited: str) -> None:
    async with a_stream(limited) as stream:
        assert (stream._local is None) == bool(limited)
        for frame in (HopFrame(), HopFrame(id=1, data=bytes(1 << 20))):
            await stream.write(frame)
            assert await stream.read() == frame
        await stream.done_writing()
        assert await stream.read() is None


async def test_server_that_ignores_the_offer_is_called_over_grpc(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(local, "connect", lambda *_: None)
    async with a_stream() as stream:
        await stream.write(HopFrame(id=1))
        assert await stream.read() == HopFrame(id=1)


async def test_expelled_caller_loses_its_stream() -> None:
    members = {CALLER.peer_id}
    async with a_stream(admits=members.__contains__) as stream:
        members.clear()
        await stream.write(HopFrame(id=1))
        with pytest.raises(RefusedError, match="no longer a member"):
            await stream.read()
        with pytest.raises(UnreachableError, match="has ended"):
            await stream.write(HopFrame(id=2))


async def test_socket_ends_with_its_call() -> None:
    """This is how gRPC's keepalive and deadline apply to it."""
    async with a_stream() as stream:
        assert stream._local is not None
        stream._call.cancel()
        assert await stream._local.read() is None


@pytest.mark.parametrize("target", ["", "localhost:4002", "192.0.2.1:4002"])
def test_no_offer_without_an_own_address(target: str) -> None:
    assert local.offer(target, DIGEST) is None


@pytest.mark.parametrize("address", ["127.0.0.1:4003", "127.0.0.2:4002", "0.0.0.0:4003"])
async def test_server_behind_a_proxy_declines(address: str) -> None:
    with an_offer() as offer:
        assert local.connect(offer.metadata, {address}, DIGEST) is None


async def test_offer_is_useless_at_another_server() -> None:
    with an_offer() as offer:
        assert local.connect(offer.metadata, {TARGET}, sha256(b"another")) is None


async def test_caller_accepts_no_connection_without_the_token() -> None:
    with an_offer() as offer, socket.socket(socket.AF_UNIX) as stranger:
        stranger.connect(name_of(offer))
        stranger.send(bytes(local.SECRET_BYTES))
        with pytest.raises(MalformedError, match="has not connected"):
            offer.accept()
        assert stranger.recv(1) == b""


async def test_caller_accepts_a_server_that_has_already_ended_the_call() -> None:
    """Otherwise a quick refusal would look like a protocol violation."""
    with an_offer() as offer:
        served = local.connect(offer.metadata, {TARGET}, DIGEST)
        assert served is not None
        with closing(served):
            await served.write(b"last")
        with closing(offer.accept()) as accepted:
            assert [message async for message in accepted] == [b"last"]


async def test_server_reads_nothing_from_a_listener_without_the_token() -> None:
    with an_offer() as offer, socket.socket(socket.AF_UNIX) as stranger:
        offer.close()
        stranger.bind(name_of(offer))
        stranger.listen()
        served = local.connect(offer.metadata, {TARGET}, DIGEST)
        assert served is not None
        with closing(served), stranger.accept()[0] as connection:
            connection.send(connection.recv(local.SECRET_BYTES) + bytes(4))
            with pytest.raises(ForgedError):
                await served.read()


async def test_oversized_message_is_refused_by_its_header() -> None:
    ours, theirs = socket.socketpair()
    ours.setblocking(False)
    with closing(local.LocalSocket(ours)) as reader, theirs:
        theirs.send((local.LOCAL_BYTES_MAX + 1).to_bytes(4, "big"))
        async with asyncio.timeout(LIMIT_S):
            with pytest.raises(MalformedError, match="too large"):
                await reader.read()
