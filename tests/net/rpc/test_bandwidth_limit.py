"""A node's bandwidth limits apply to sending and receiving, whichever side made the call."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import AsyncGenerator, AsyncIterator

import pytest

from p2pnet.base.keys import KeyPair
from p2pnet.net.identity import make_certificate
from p2pnet.net.rpc.bandwidth_limit import BURST_S, URGENT_BYTES, Bandwidth, Rate
from p2pnet.net.rpc.dialer import PeerContact, TcpDialer
from p2pnet.net.rpc.methods import Caller, method_for
from p2pnet.net.rpc.server import RpcServer
from p2pnet.v1 import common_pb2 as pb

HOST, ALICE = KeyPair.from_seed(b"h" * 32), KeyPair.from_seed(b"a" * 32)
MESSAGES, MESSAGE_BYTES = 4, 100_000
RATE = 1e6
TAKES_S = MESSAGES * MESSAGE_BYTES / RATE - BURST_S


def test_messages_queue_behind_earlier_ones() -> None:
    rate = Rate(1e6)
    assert rate.pass_on(50_000, 10.0) == 0  # a burst
    assert rate.pass_on(1_000_000, 10.0) == pytest.approx(1.05 - BURST_S)
    assert rate.pass_on(URGENT_BYTES, 10.0) == 0  # the size of a heartbeat
    assert rate.pass_on(90_000, 20.0) == 0
    assert Rate(math.inf).pass_on(1 << 30, 0.0) == 0


@pytest.mark.runs_on("asyncio", limit_s=20)
@pytest.mark.parametrize("whose", ["caller's up", "caller's down", "host's up", "host's down"])
async def test_a_limit_holds_over_a_connection(whose: str) -> None:
    free = Bandwidth(math.inf, math.inf)
    slow = Bandwidth(RATE, math.inf) if whose.endswith("up") else Bandwidth(math.inf, RATE)
    callers, hosts = (slow, free) if whose.startswith("caller") else (free, slow)

    async def echo(
        requests: AsyncIterator[pb.Signed], caller: Caller
    ) -> AsyncGenerator[pb.Signed, None]:
        async for request in requests:
            yield request

    certificate = make_certificate()
    server = RpcServer(certificate)
    server.add("Test", {"Echo": hosts.served(method_for(echo, timeout_s=20))})
    contact = PeerContact(HOST.peer_id, (await server.start("127.0.0.1:0"),), certificate.cert_der)
    dialer = TcpDialer(ALICE, bandwidth=callers)
    message = pb.Signed(payload=bytes(MESSAGE_BYTES))
    try:
        async with dialer.stream(contact, "Test/Echo", pb.Signed, timeout_s=20) as stream:
            began = time.monotonic()

            async def send() -> None:
                for _ in range(MESSAGES):
                    await stream.write(message)
                await stream.done_writing()

            sending = asyncio.create_task(send())
            received = [reply async for reply in stream]
            await sending
            assert received == [message] * MESSAGES
            assert time.monotonic() - began >= TAKES_S
    finally:
        await dialer.close()
        await server.stop(0)
