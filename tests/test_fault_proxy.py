"""The fault proxy applies the configured link quality."""

from __future__ import annotations

import json
import queue
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from random import Random

import pytest
import trio
from fault_proxy import PERFECT, RTO_S_MIN, Proxy, Quality, serve

from p2pnet.net.multiaddr import parse

pytestmark = pytest.mark.runs_on("trio")

DEADLINE_S = 20.0
PIECES = [bytes([n]) * 500 for n in range(40)]


@asynccontextmanager
async def proxied(quality: Quality) -> AsyncIterator[tuple[Proxy, trio.SocketStream]]:
    """A connection through a proxy to an echo server."""
    with trio.fail_after(DEADLINE_S):
        async with trio.open_nursery() as nursery:
            (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
            nursery.start_soon(trio.serve_listeners, _echo, [listener])
            proxy = await Proxy(nursery, Random(1), quality).open()
            proxy.to(listener.socket.getsockname()[1])
            async with await trio.open_tcp_stream("127.0.0.1", parse(proxy.addr).port) as near:
                yield proxy, near
            nursery.cancel_scope.cancel()


async def _echo(stream: trio.SocketStream) -> None:
    async for data in stream:
        await stream.send_all(data)


async def round_trip(stream: trio.SocketStream, data: bytes) -> float:
    """Sends data, waits for the whole echo, and returns the time taken."""
    began, back = trio.current_time(), b""
    await stream.send_all(data)
    while len(back) < len(data):
        back += await stream.receive_some()
    assert back == data
    return trio.current_time() - began


@pytest.mark.more
async def test_data_arrives_in_order_on_a_bad_link() -> None:
    async with proxied(Quality(delay_s=0.005, jitter_s=0.02, loss=0.3)) as (proxy, stream):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(round_trip, stream, b"".join(PIECES))
        assert proxy.bytes == 2 * sum(map(len, PIECES))
        assert proxy.stalls > 0


async def test_round_trip_takes_two_delays_and_handshake_two_more() -> None:
    async with proxied(Quality(delay_s=0.04)) as (proxy, stream):
        assert await round_trip(stream, b"first") >= 0.16  # includes the handshake
        assert await round_trip(stream, b"second") >= 0.08
        assert proxy.stalls == 0


async def test_a_lost_segment_is_a_stall() -> None:
    async with proxied(Quality(loss=0.1)) as (proxy, stream):
        took_s = 0.0
        while not proxy.stalls:
            took_s = await round_trip(stream, b"x")
        assert took_s >= RTO_S_MIN


async def test_bandwidth() -> None:
    async with proxied(Quality(bytes_per_s=100000)) as (_, stream):
        assert await round_trip(stream, bytes(20_000)) >= 20_000 / 100_000


async def test_bursts_block_all_traffic() -> None:
    async with proxied(Quality(burst_s=0.05, burst_every_s=0.5)) as (proxy, stream):
        took_s = 0.0
        while not proxy.stalls:
            took_s = await round_trip(stream, b"x")
        assert took_s >= RTO_S_MIN


async def test_half_open_link_drops_data_and_stays_open() -> None:
    async with proxied(PERFECT) as (proxy, stream):
        await round_trip(stream, b"before")
        proxy.cut = True
        await stream.send_all(b"after")
        with pytest.raises(trio.TooSlowError):
            with trio.fail_after(0.1):
                await stream.receive_some()


async def test_close_and_reset_are_forwarded() -> None:
    async with proxied(PERFECT) as (proxy, stream):
        await round_trip(stream, b"all")
        await stream.send_eof()
        assert await stream.receive_some() == b""
        proxy.to(1)  # a closed port
        async with await trio.open_tcp_stream("127.0.0.1", parse(proxy.addr).port) as other:
            assert await other.receive_some() == b""


async def test_standalone_proxies_execute_commands() -> None:
    async def drive(
        printed: queue.Queue[str], output: trio.MemoryReceiveChannel[str], target: int
    ) -> None:
        ports = json.loads(await output.receive())["ports"]
        assert len(set(ports)) == 2
        printed.put(json.dumps({"to": {"1": target}, "delay_s": 0.04}))
        assert json.loads(await output.receive()) == {}
        async with await trio.open_tcp_stream("127.0.0.1", ports[1]) as near:
            await round_trip(near, b"first")
            assert await round_trip(near, b"second") >= 0.08
        printed.put("")  # end of input: it must exit, or this test hangs

    printed: queue.Queue[str] = queue.Queue()
    write_line, output = trio.open_memory_channel[str](10)
    with trio.fail_after(DEADLINE_S):
        async with trio.open_nursery() as others:
            (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
            others.start_soon(trio.serve_listeners, _echo, [listener])
            async with trio.open_nursery() as nursery:
                nursery.start_soon(serve, 2, printed.get, write_line.send_nowait)
                await drive(printed, output, listener.socket.getsockname()[1])
            others.cancel_scope.cancel()
