"""HLC timestamps on real gRPC calls: in both directions, on streams and errors, and if invalid."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

import pytest

from p2pnet.base.clock import Causality
from p2pnet.base.keys import KeyPair
from p2pnet.errors import NotFoundError, RefusedError
from p2pnet.net.identity import make_certificate
from p2pnet.net.rpc.dialer import PeerContact, TcpDialer
from p2pnet.net.rpc.methods import Caller, method_for
from p2pnet.net.rpc.server import RpcServer
from p2pnet.v1 import common_pb2 as pb

pytestmark = pytest.mark.runs_on("asyncio")

LONG_S = 20.0
HOUR_MS = 3_600_000
NOW_MS = 1_764_000_000_000
HOST = KeyPair.from_seed(b"h" * 32)
ALICE = KeyPair.from_seed(b"a" * 32)
CERTIFICATE = make_certificate()


class Unparsable(Causality):
    """A clock that sends invalid timestamps."""

    def __init__(self, header_value: str) -> None:
        super().__init__()
        self._header = header_value

    def outgoing(self) -> str:
        return self._header


@asynccontextmanager
async def both(
    ours: Causality | None, theirs: Causality | None, in_handler: Callable[[], None] = lambda: None
) -> AsyncIterator[tuple[TcpDialer, PeerContact]]:
    """A dialer with one clock and a server with another."""

    async def ask(request: pb.Refusal, caller: Caller) -> pb.Refusal:
        in_handler()
        if request.detail == "fail":
            raise NotFoundError("there is none")
        return pb.Refusal(host=caller.peer_id)

    async def echo(
        requests: AsyncIterator[pb.Refusal], caller: Caller
    ) -> AsyncGenerator[pb.Refusal, None]:
        in_handler()
        async for request in requests:
            yield request

    server = RpcServer(CERTIFICATE, causality=theirs)
    methods = {
        "Ask": method_for(ask),
        "Echo": method_for(echo, timeout_s=LONG_S),
    }
    server.add("Test", methods)
    target = await server.start("127.0.0.1:0")
    dialer = TcpDialer(ALICE, causality=ours)
    try:
        async with asyncio.timeout(LONG_S):
            yield dialer, PeerContact(HOST.peer_id, (target,), CERTIFICATE.cert_der)
    finally:
        await dialer.close()
        await server.stop(0)


def clock_at(wall_ms: int) -> Causality:
    return Causality(lambda: wall_ms)


async def ask(dialer: TcpDialer, contact: PeerContact, detail: str = "") -> str:
    request = pb.Refusal(detail=detail)
    reply = await dialer.call(contact, "Test/Ask", request, pb.Refusal, timeout_s=LONG_S)
    return reply.host


async def call(dialer: TcpDialer, contact: PeerContact) -> None:
    assert await ask(dialer, contact) == ALICE.peer_id


async def fail(dialer: TcpDialer, contact: PeerContact) -> None:
    with pytest.raises(RefusedError, match="there is none"):
        await ask(dialer, contact, "fail")


async def begin_stream(dialer: TcpDialer, contact: PeerContact) -> None:
    async with dialer.stream(contact, "Test/Echo", pb.Refusal, timeout_s=LONG_S):
        pass


async def open_stream(dialer: TcpDialer, contact: PeerContact) -> None:
    async with dialer.stream(contact, "Test/Echo", pb.Refusal, timeout_s=LONG_S) as stream:
        await stream.write(pb.Refusal(detail="x"))
        assert await stream.read() == pb.Refusal(detail="x")
        await stream.done_writing()
        assert await stream.read() is None


@pytest.mark.parametrize("send_call", [call, fail, open_stream])
@pytest.mark.parametrize("we_are_behind", [True, False])
async def test_both_clocks_advance_past_each_other(
    send_call: Callable[[TcpDialer, PeerContact], Awaitable[None]], we_are_behind: bool
) -> None:
    slow, fast = clock_at(NOW_MS - HOUR_MS), clock_at(NOW_MS + HOUR_MS)
    ours, theirs = (slow, fast) if we_are_behind else (fast, slow)
    before = ours.outgoing()
    at_handler: list[str] = []

    opened = both(ours, theirs, lambda: at_handler.append(theirs.outgoing()))
    async with opened as (dialer, contact):
        await send_call(dialer, contact)
        assert ours.outgoing() > at_handler[0] > before


async def test_opening_a_stream_advances_both_clocks() -> None:
    ours, theirs = clock_at(NOW_MS - HOUR_MS), clock_at(NOW_MS + HOUR_MS)
    before = theirs.outgoing()

    async with both(ours, theirs) as (dialer, contact):
        await dialer.call(contact, "Test/Ask", pb.Refusal(), pb.Refusal, timeout_s=LONG_S)
        now = [theirs.outgoing() for _ in range(9)][-1]
        assert ours.outgoing() < now  # each clock continues independently
        await begin_stream(dialer, contact)
        assert ours.outgoing() > now > before


@pytest.mark.parametrize("header_value", ["", "no timestamp", "ffffffffffff-ffff", "x" * 4000])
@pytest.mark.parametrize("they", [True, False])
async def test_invalid_or_far_future_timestamp_changes_nothing(
    header_value: str, they: bool
) -> None:
    honest, wrong = clock_at(NOW_MS), Unparsable(header_value)
    ours, theirs = (honest, wrong) if they else (wrong, honest)

    async with both(ours, theirs) as (dialer, contact):
        for send_call in (call, fail, open_stream):
            await send_call(dialer, contact)
    assert honest.stamp()[0].wall_ms == NOW_MS


@pytest.mark.parametrize("we_have_one", [True, False])
async def test_caller_without_a_clock_is_served(we_have_one: bool) -> None:
    clock = clock_at(NOW_MS)

    async with both(*((clock, None) if we_have_one else (None, clock))) as (dialer, contact):
        for send_call in (call, fail, open_stream):
            await send_call(dialer, contact)


async def test_unauthenticated_caller_cannot_advance_the_clock() -> None:
    """Timestamps are ignored until a session is open."""
    theirs = clock_at(NOW_MS)

    async with both(None, theirs) as (_, contact):
        stranger = TcpDialer(ALICE, versions=(9, 9), causality=clock_at(NOW_MS + HOUR_MS))
        try:
            with pytest.raises(RefusedError):
                await ask(stranger, contact)
        finally:
            await stranger.close()
    assert theirs.stamp()[0].wall_ms == NOW_MS
