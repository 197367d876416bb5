"""The libp2p network on real sockets: it serves honest peers and survives all others."""

from __future__ import annotations

import logging
import os
import signal
import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager
from functools import partial
from ipaddress import ip_address
from typing import Any

import multiaddr as stock_multiaddr
import pytest
import trio
from blackhole import blackhole_port
from libp2p import new_host
from libp2p.identity.identify.pb.identify_pb2 import Identify
from libp2p.peer.peerinfo import PeerInfo as StockPeerInfo

from p2pnet.base.keys import KeyPair
from p2pnet.errors import (
    MalformedError,
    RefusedError,
    ResourceError,
    UnreachableError,
    UsageError,
)
from p2pnet.net import connections, interfaces, multiaddr, swarm
from p2pnet.net.libp2p import Libp2pNetwork, open_network
from p2pnet.net.muxed_connection import MuxedStream
from p2pnet.net.nat.relay import join
from p2pnet.net.network import MESSAGE_BYTES_MAX, ConnectionChange, Network
from p2pnet.net.streams import StreamReader, propose
from p2pnet.net.varint import encode_varint, frame

pytestmark = pytest.mark.runs_on("trio")

ECHO = "/test/echo/1"
LOOPBACK = "/ip4/127.0.0.1/tcp/0"
DEADLINE_S = 60.0  # only reached if there is a bug, even on a busy machine
QUICK_S = 20.0  # "immediately" on a busy machine: long before any deadline
A_KEY, B_KEY, C_KEY = (KeyPair.from_seed(bytes([n]) * 32) for n in (1, 2, 3))


async def echo(peer_id: str, message: bytes) -> bytes:
    return message


async def silent(peer_id: str, message: bytes) -> bytes:
    await trio.sleep_forever()
    raise AssertionError


async def fails(peer_id: str, message: bytes) -> bytes:
    raise ZeroDivisionError(message)


@asynccontextmanager
async def server(keypair: KeyPair = A_KEY, **limits: Any) -> AsyncIterator[Libp2pNetwork]:
    async with open_network(keypair, listen=[LOOPBACK], **limits) as network:
        network.serve(ECHO, echo)
        network.serve("/silent", silent)
        network.serve("/fails", fails)
        yield network


@asynccontextmanager
async def two_peers(
    *, silence_s: float = 5.0
) -> AsyncIterator[tuple[Libp2pNetwork, Libp2pNetwork]]:
    """A listening peer, and a client that is connected to it."""
    with trio.fail_after(DEADLINE_S):
        client = open_network(B_KEY, listen=[], silence_s=silence_s)
        async with server() as a, client as b:
            await b.connect(a.peer_id, a.addrs(), timeout_s=5)
            yield a, b


async def ask(b: Network, a: Libp2pNetwork, message: bytes = b"hello") -> bytes:
    return await b.request(a.peer_id, ECHO, message, timeout_s=5, addrs=a.addrs())


def port_of(network: Network) -> int:
    return int(network.addrs()[0].rsplit("/", 1)[1])


async def until_end(stream: MuxedStream) -> None:
    """Reads a stream until the peer has closed or reset it."""
    try:
        while await stream.read():
            pass
    except UnreachableError:
        pass


class Changes:
    """Records a network's connection changes, so that a test can wait for them."""

    def __init__(self, network: Network) -> None:
        self.seen: list[tuple[str, bool]] = []
        self._changed = trio.Event()
        network.watch(self._note)

    def _note(self, change: ConnectionChange) -> None:
        self.seen.append((change.peer_id, change.connected))
        self._changed.set()

    async def until(self, change: tuple[str, bool]) -> None:
        while change not in self.seen:
            self._changed = trio.Event()
            await self._changed.wait()


# Requests


@pytest.mark.parametrize("size", [0, 1, 300, 70_000, MESSAGE_BYTES_MAX])
async def test_message_is_echoed_intact(size: int) -> None:
    async with two_peers() as (a, b):
        message = bytes(i % 251 for i in range(size))
        assert await ask(b, a, message) == message


async def test_a_message_over_the_limit_is_not_sent() -> None:
    async with two_peers() as (a, b):
        with pytest.raises(ValueError, match="over"):
            await ask(b, a, bytes(MESSAGE_BYTES_MAX + 1))


async def test_many_requests_at_once_both_ways() -> None:
    async with two_peers() as (a, b):
        b.serve(ECHO, echo)
        replies: list[tuple[str, bytes]] = []

        async def one(here: Network, there: str, message: bytes) -> None:
            reply = await here.request(there, ECHO, message, timeout_s=8)
            replies.append((there, reply))

        async with trio.open_nursery() as nursery:
            for i in range(100):
                nursery.start_soon(one, b, a.peer_id, b"%d" % i)
                nursery.start_soon(one, a, b.peer_id, b"%d" % i)
        expected = [(peer, b"%d" % i) for peer in (a.peer_id, b.peer_id) for i in range(100)]
        assert sorted(replies) == sorted(expected)


class LoopTurns(trio.abc.Instrument):
    """Counts the iterations of the event loop."""

    count = 0

    def before_io_wait(self, timeout: float) -> None:
        self.count += 1


async def test_one_request_per_peer_starts_in_each_loop_iteration() -> None:
    turns, begun = LoopTurns(), list[int]()

    async def note(peer_id: str, message: bytes) -> bytes:
        begun.append(turns.count)
        return message

    with trio.fail_after(DEADLINE_S):
        async with server(A_KEY) as a, open_network(B_KEY, listen=[]) as b:
            a.serve("/note", note)
            send_request = partial(b.request, a.peer_id, "/note", b"", timeout_s=5, addrs=a.addrs())
            trio.lowlevel.add_instrument(turns)
            for _ in range(20):
                async with trio.open_nursery() as nursery:
                    for _ in range(8):
                        nursery.start_soon(send_request)
            trio.lowlevel.remove_instrument(turns)
    assert len(set(begun)) == len(begun) == 160


async def test_a_message_that_wants_no_reply() -> None:
    async with two_peers() as (a, b):
        got: list[bytes] = []
        came = trio.Event()

        async def takes(peer_id: str, message: bytes) -> None:
            got.append(message)
            if len(got) == 3:
                came.set()

        a.serve("/takes", takes)
        for message in (b"1", b"2", b"3"):
            reply = await b.request(a.peer_id, "/takes", message, timeout_s=5, wants_reply=False)
            assert reply == b""
        await came.wait()
        assert got == [b"1", b"2", b"3"]


async def test_unwanted_reply_is_not_taken_for_the_next_reply() -> None:
    """py-libp2p echoes an ADD_PROVIDER, which Go does not answer."""

    async with two_peers() as (a, b):
        for n in range(5):
            reply = await b.request(a.peer_id, ECHO, b"a%d" % n, timeout_s=5, wants_reply=False)
            assert reply == b""
            assert await ask(b, a, b"b%d" % n) == b"b%d" % n


async def test_refused_one_way_message_is_an_error() -> None:
    async with two_peers() as (a, b):

        async def refuses(peer_id: str, message: bytes) -> None:
            raise RefusedError("not here")

        a.serve("/refuses", refuses)
        for _ in range(10):
            with pytest.raises(UnreachableError, match="reset"):
                await b.request(a.peer_id, "/refuses", b"", timeout_s=5, wants_reply=False)
        assert a.offences(b.peer_id) == 0, "a refusal is no offence"


async def test_small_requests_pass_beside_bulk_data() -> None:
    size = 16 << 20

    async with two_peers() as (a, b):

        async def counts(stream: StreamReader, peer_id: str) -> None:
            got = 0
            while got < size:
                got += len(await stream.stream.read())
            await stream.stream.write(b"%d" % got)

        a._handlers["/bulk"] = counts
        connection = b._connections.best(a.peer_id)
        assert connection is not None
        stream = await propose(await connection.muxed.open_stream(), "/bulk")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(stream.stream.write, bytes(size))
            for n in range(20):
                assert await ask(b, a, b"%d" % n) == b"%d" % n
        assert await stream.exactly(len(str(size))) == b"%d" % size
        await stream.stream.reset()


async def test_a_cancelled_request_harms_no_other() -> None:
    async with two_peers() as (a, b):
        seen = Changes(b)
        for _ in range(20):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(partial(ask, b, a, bytes(200_000)))
                for _ in range(3):
                    await trio.lowlevel.checkpoint()
                nursery.cancel_scope.cancel()
            assert await ask(b, a) == b"hello"
        assert seen.seen == [], "the connection survived"


async def test_unsupported_protocol_is_reported() -> None:
    async with two_peers() as (a, b):
        with pytest.raises(MalformedError, match="does not speak /other"):
            await b.request(a.peer_id, "/other", b"", timeout_s=5)
        assert a.offences(b.peer_id) == b.offences(a.peer_id) == 0
        assert await b.protocols(a.peer_id, timeout_s=5) == (
            "/fails", "/ipfs/id/1.0.0", "/ipfs/id/push/1.0.0", "/ipfs/ping/1.0.0", "/silent", ECHO,
        )  # fmt: skip
        assert await b.protocols(C_KEY.peer_id, timeout_s=5) == ()
        assert b.listen_addrs(a.peer_id) == a.addrs()
        assert a.listen_addrs(b.peer_id) == b.listen_addrs(C_KEY.peer_id) == ()


# Peers that misbehave


async def test_handler_that_raises_ends_only_its_stream(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with two_peers() as (a, b):
        with pytest.raises(UnreachableError, match="the stream was reset"):
            await b.request(a.peer_id, "/fails", b"boom", timeout_s=5)
        assert a.offences(b.peer_id) == 1
        assert await ask(b, a) == b"hello"
    assert "ZeroDivisionError" in caplog.text


async def test_repeat_offender_is_disconnected() -> None:
    try:
        async with two_peers() as (a, b):
            logging.getLogger("p2pnet.net.swarm").disabled = True
            seen = Changes(a)
            for _ in range(8):
                with pytest.raises(UnreachableError):
                    await b.request(a.peer_id, "/fails", b"", timeout_s=5)
            await seen.until((b.peer_id, False))
    finally:
        logging.getLogger("p2pnet.net.swarm").disabled = False


HELLO = frame(b"/multistream/1.0.0\n")


@pytest.mark.parametrize(
    "garbage",
    [
        b"\x05\xff\xff\xff\xff\xff",
        frame(b"/multistream/9.9.9\n"),
        HELLO + frame(b"no line"),
        HELLO + frame(b"\xff\xfe\n"),
        HELLO + encode_varint(1 << 40),
        HELLO + frame(b"/unknown\n") * 20,
        HELLO + frame(ECHO.encode() + b"\n") + b"\xff" * 9,
        HELLO + frame(ECHO.encode() + b"\n") + encode_varint(MESSAGE_BYTES_MAX + 1),
    ],
    ids=["meshsub", "hello", "no-end", "utf-8", "long-line", "asking", "varint", "oversized"],
)
async def test_garbage_on_a_stream_is_counted_and_harmless(garbage: bytes) -> None:
    async with two_peers() as (a, b):
        connection = b._connections.best(a.peer_id)
        assert connection is not None
        stream = await connection.muxed.open_stream()
        await stream.write(garbage)
        await until_end(stream)
        assert a.offences(b.peer_id) == 1
        assert await ask(b, a) == b"hello"


async def test_an_oversized_reply_is_malformed() -> None:
    async def huge(peer_id: str, message: bytes) -> bytes:
        return bytes(MESSAGE_BYTES_MAX + 1)

    async with two_peers() as (a, b):
        a.serve("/huge", huge)
        with pytest.raises(MalformedError, match="the limit is"):
            await b.request(a.peer_id, "/huge", b"", timeout_s=5)
        assert b.offences(a.peer_id) == 1
        assert await ask(b, a) == b"hello"


async def test_streams_beyond_the_limit_are_reset() -> None:
    async with two_peers() as (a, b):
        connection = b._connections.best(a.peer_id)
        assert connection is not None
        streams = [await connection.muxed.open_stream() for _ in range(32)]
        for stream in streams:  # each is being served once it has sent its header
            await stream.write(HELLO)
            assert await stream.read() == HELLO
        excess = await connection.muxed.open_stream()
        await excess.write(HELLO)  # only now does the peer hear of it
        with pytest.raises(UnreachableError, match="reset"):
            await excess.read()
        for stream in streams:
            await stream.reset()
        assert await ask(b, a) == b"hello"


async def test_a_peer_that_ignores_its_window_loses_the_connection() -> None:
    async with two_peers() as (a, b):
        seen = Changes(a)
        connection = b._connections.best(a.peer_id)
        assert connection is not None
        stream = await connection.muxed.open_stream()
        await stream.write(HELLO + frame(b"/silent\n") + frame(b"now block"))
        stream.state._send_window = 1 << 30  # type: ignore[attr-defined]
        with pytest.raises(UnreachableError):
            await stream.write(bytes(64 << 20))
        await seen.until((b.peer_id, False))
        assert await ask(b, a) == b"hello"


@pytest.mark.parametrize(
    "garbage",
    [
        b"GET / HTTP/1.0\r\n\r\n",
        bytes(4096),
        b"\x13/multistream/1.0.0\n\x07/noise\n" + b"\xff" * 99,
    ],
    ids=["http", "zeros", "noise"],
)
async def test_garbage_on_the_raw_port_ends_only_that_connection(garbage: bytes) -> None:
    async with two_peers() as (a, b):
        tcp = await trio.open_tcp_stream("127.0.0.1", port_of(a))
        async with tcp:
            await tcp.send_all(garbage)
            await tcp.send_eof()
            try:
                while await tcp.receive_some():
                    pass
            except trio.BrokenResourceError:
                pass  # a reset also ends it
        assert await ask(b, a) == b"hello"


async def test_plaintext_is_refused() -> None:
    async with two_peers() as (a, _):
        tcp = await trio.open_tcp_stream("127.0.0.1", port_of(a))
        async with tcp:
            await tcp.send_all(HELLO + frame(b"/plaintext/2.0.0\n"))
            expected = HELLO + frame(b"na\n")
            got = b""
            while len(got) < len(expected):
                got += await tcp.receive_some()
        assert got == expected


async def test_different_peer_at_the_address_is_unreachable() -> None:
    async with two_peers() as (a, b):
        with pytest.raises(UnreachableError, match="no connection"):
            await b.identify(f"{a.addrs()[0]}/p2p/{C_KEY.peer_id}", timeout_s=5)
        with pytest.raises(UnreachableError, match="itself"):
            await a.connect(a.peer_id, a.addrs(), timeout_s=5)
        with pytest.raises(UsageError, match="PEER_ID"):
            await b.identify(a.addrs()[0], timeout_s=5)
        assert await b.identify(f"{a.addrs()[0]}/p2p/{a.peer_id}", timeout_s=5) == a.peer_id


async def test_two_nodes_with_one_identity_both_warn(caplog: pytest.LogCaptureFixture) -> None:
    """As with a data directory that was copied to another machine."""
    with trio.fail_after(DEADLINE_S):
        async with server() as a, server() as copy:
            for _ in range(2):
                with pytest.raises(UnreachableError, match="its data directory is a copy"):
                    await copy.connect(a.peer_id, a.addrs(), timeout_s=5)
            assert a.connected() == copy.connected() == ()
            reported = [
                record
                for record in caplog.records
                if "with a new --data-dir" in record.getMessage()
            ]
            assert len(reported) == 2, "each once"


# Unresponsive and dead peers


async def test_unresponsive_peer_is_dropped_and_can_be_reached_again() -> None:
    async with two_peers(silence_s=0.1) as (a, b):
        seen = Changes(b)
        began = trio.current_time()
        with pytest.raises(UnreachableError, match="in time"):
            await b.request(a.peer_id, "/silent", b"", timeout_s=0.2)
        assert 0.2 <= trio.current_time() - began < QUICK_S
        assert seen.seen == [(a.peer_id, False)]
        assert b.connected() == ()
        with pytest.raises(UnreachableError, match="no address"):
            await b.request(a.peer_id, ECHO, b"", timeout_s=1)  # forgotten
        assert await ask(b, a) == b"hello"


async def test_a_peer_that_is_slow_with_one_answer_keeps_its_connection() -> None:
    async with two_peers() as (a, b):
        seen = Changes(b)
        with pytest.raises(UnreachableError, match="in time"):
            await b.request(a.peer_id, "/silent", b"", timeout_s=0.2)
        assert await ask(b, a) == b"hello"
        assert seen.seen == []


async def test_addresses_of_other_transports_are_skipped() -> None:
    async with two_peers() as (a, b):
        await b.drop(a.peer_id)
        others = ["/ip4/127.0.0.1/udp/4001/quic-v1", f"/ip4/127.0.0.1/tcp/1/p2p/{C_KEY.peer_id}"]
        others += ["/dns4/example.org/tcp/443/wss", f"{a.addrs()[0]}/p2p-circuit", "nonsense"]
        await b.connect(a.peer_id, [*others, *a.addrs()], timeout_s=5)
        await b.drop(a.peer_id)
        with pytest.raises(UnreachableError, match="is not a TCP multiaddr"):
            await b.connect(a.peer_id, others, timeout_s=5)


async def test_listener_that_never_completes_the_handshake_does_not_block_us() -> None:
    async with two_peers() as (a, b):
        with socket.create_server(("127.0.0.1", 0)) as mute:
            addr = f"/ip4/127.0.0.1/tcp/{mute.getsockname()[1]}"
            await b.drop(a.peer_id)
            began = trio.current_time()
            await b.connect(a.peer_id, [addr, *a.addrs()], timeout_s=2.0)
            assert trio.current_time() - began > 0.9, "half the time for the first of two"
            with pytest.raises(UnreachableError):
                await b.connect(C_KEY.peer_id, [addr], timeout_s=0.2)


async def test_black_holed_addresses_do_not_block_us() -> None:
    async with two_peers() as (a, b):
        with ExitStack() as stack:
            ports = [stack.enter_context(blackhole_port()) for _ in range(5)]
            await b.drop(a.peer_id)
            began = trio.current_time()
            addrs = [f"/ip4/127.0.0.1/tcp/{port}" for port in ports]
            await b.connect(a.peer_id, [*addrs, *a.addrs()], timeout_s=60.0)
            assert trio.current_time() - began < QUICK_S, "the next is dialled soon"


async def test_slow_dial_outlives_the_request_that_started_it() -> None:
    """As with a distant relay, which a one-second probe cannot wait for."""
    async with two_peers() as (a, b), trio.open_nursery() as nursery:
        await b.drop(a.peer_id)
        seen, go_on = Changes(b), trio.Event()

        async def pass_on(caller: trio.SocketStream) -> None:
            await go_on.wait()
            async with await trio.open_tcp_stream("127.0.0.1", port_of(a)) as there:
                await join(caller, there)

        (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
        nursery.start_soon(trio.serve_listeners, pass_on, [listener])
        slow = f"/ip4/127.0.0.1/tcp/{listener.socket.getsockname()[1]}"
        with pytest.raises(UnreachableError, match="no answer within"):
            await b.connect(a.peer_id, [slow], timeout_s=0.1)
        go_on.set()
        await seen.until((a.peer_id, True))
        nursery.cancel_scope.cancel()


async def test_connection_flood_is_shed_before_tasks_start(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    begun, accept = 0, swarm.Swarm._accept

    async def counted(self: swarm.Swarm, tcp: trio.SocketStream) -> None:
        nonlocal begun
        begun += 1
        await accept(self, tcp)

    monkeypatch.setattr(swarm.Swarm, "_accept", counted)
    with ExitStack() as stack:
        async with server() as a, open_network(B_KEY, listen=[]) as b:
            for _ in range(600):  # none is accepted before the last one connects
                stack.enter_context(socket.create_connection(("127.0.0.1", port_of(a))))
            await b.connect(a.peer_id, a.addrs(), timeout_s=5)
            assert begun < 400


async def test_dropping_forgets_and_a_later_connect_works() -> None:
    async with two_peers() as (a, b):
        seen = Changes(a)
        await b.drop(a.peer_id)
        assert b.connected() == ()
        await seen.until((b.peer_id, False))
        with pytest.raises(UnreachableError, match="no address"):
            await b.connect(a.peer_id, [], timeout_s=1)
        await b.connect(a.peer_id, a.addrs(), timeout_s=1)
        assert b.connected() == (a.peer_id,)


async def test_a_closed_swarm_connects_only_to_its_members() -> None:
    with trio.fail_after(DEADLINE_S):
        async with (
            server(admits=B_KEY.peer_id.__eq__) as a,
            open_network(B_KEY, listen=[]) as b,
            open_network(C_KEY, listen=[LOOPBACK]) as c,
        ):
            assert await ask(b, a) == b"hello"
            for one, other in ((c, a), (a, c)):
                with pytest.raises(UnreachableError):
                    await one.connect(other.peer_id, other.addrs(), timeout_s=5)
            assert a.connected() == (b.peer_id,)


async def test_a_peer_that_restarts_is_reached_at_its_old_address() -> None:
    with trio.fail_after(DEADLINE_S):
        async with open_network(B_KEY, listen=[]) as b:
            async with server() as a:
                addrs = a.addrs()
                assert await ask(b, a) == b"hello"
            with pytest.raises(UnreachableError):
                await b.request(a.peer_id, ECHO, b"", timeout_s=1)
            async with open_network(A_KEY, listen=addrs) as a:
                a.serve(ECHO, echo)
                assert await b.request(a.peer_id, ECHO, b"x", timeout_s=5) == b"x"


CHILD = """
import trio
from p2pnet.base.keys import KeyPair
from p2pnet.net.libp2p import open_network

async def main():
    keypair = KeyPair.from_seed(bytes([1]) * 32)
    async with open_network(keypair, listen=["/ip4/127.0.0.1/tcp/0"]) as a:
        print(a.addrs()[0], flush=True)
        await trio.sleep_forever()

trio.run(main)
"""


@pytest.fixture(name="child")
def _child() -> Iterator[tuple[subprocess.Popen[str], str]]:
    with subprocess.Popen(
        [sys.executable, "-c", CHILD], stdout=subprocess.PIPE, text=True
    ) as process:
        assert process.stdout is not None
        yield process, process.stdout.readline().strip()
        process.kill()


async def test_killed_process_is_noticed_immediately(
    child: tuple[subprocess.Popen[str], str],
) -> None:
    process, addr = child

    with trio.fail_after(DEADLINE_S):
        async with open_network(B_KEY, listen=[]) as b:
            seen = Changes(b)
            await b.connect(A_KEY.peer_id, [addr], timeout_s=5)
            process.kill()
            with trio.fail_after(QUICK_S):
                await seen.until((A_KEY.peer_id, False))


async def test_stopped_process_blocks_neither_requests_nor_shutdown(
    child: tuple[subprocess.Popen[str], str],
) -> None:
    process, addr = child

    async def blocked(b: Network) -> None:
        with pytest.raises(UnreachableError):
            await b.request(A_KEY.peer_id, ECHO, bytes(MESSAGE_BYTES_MAX), timeout_s=0.3)

    with quick():
        async with open_network(B_KEY, listen=[], silence_s=0.1) as b:
            await b.connect(A_KEY.peer_id, [addr], timeout_s=5)
            os.kill(process.pid, signal.SIGSTOP)
            # More than the socket buffers and the window can hold, so a write blocks.
            async with trio.open_nursery() as nursery:
                for _ in range(8):
                    nursery.start_soon(blocked, b)
            assert b.connected() == ()


@contextmanager
def quick() -> Iterator[None]:
    """Asserts that the block, including its exit, waits for no deadline."""
    began = trio.current_time()
    with trio.fail_after(DEADLINE_S):
        yield
    assert trio.current_time() - began < QUICK_S


# Opening and closing


async def test_taken_port_gives_a_clear_error() -> None:
    async with two_peers() as (a, _):
        with pytest.raises(ResourceError, match=rf"cannot listen on {a.addrs()[0]}: .*in use"):
            async with open_network(C_KEY, listen=[LOOPBACK, *a.addrs()]):
                raise AssertionError("it must not open")


@pytest.mark.parametrize("addr", ["127.0.0.1:4001", "/ip4/127.0.0.1/udp/1/quic-v1", "/ip4/x/tcp/1"])
async def test_invalid_address_is_reported(addr: str) -> None:
    with pytest.raises(UsageError, match="is not a TCP multiaddr"):
        async with open_network(C_KEY, listen=[addr]):
            raise AssertionError("it must not open")


async def test_addresses_are_real() -> None:
    async with open_network(A_KEY, listen=["/ip4/0.0.0.0/tcp/0"]) as a:
        assert a.addrs()
        for addr in a.addrs():
            assert "/0.0.0.0/" not in addr
            assert not addr.endswith("/0")
        async with open_network(B_KEY, listen=[]) as b:
            assert b.addrs() == ()
            (port,) = {addr.rpartition("/")[2] for addr in a.addrs()}
            await b.connect(a.peer_id, [f"/ip4/127.0.0.1/tcp/{port}"], timeout_s=5)
    announced = "/dns4/node.example.org/tcp/4001"
    async with open_network(A_KEY, listen=[LOOPBACK], announce=[announced]) as a:
        assert a.addrs() == (announced,)


async def test_longest_idle_connection_is_evicted() -> None:
    with trio.fail_after(DEADLINE_S):
        async with (
            server(A_KEY) as a,
            server(C_KEY) as c,
            open_network(B_KEY, listen=[], connections_max=1) as b,
        ):
            assert await ask(b, a) == b"hello"
            assert await ask(b, c) == b"hello"
            assert b.connected() == (c.peer_id,)


async def test_full_node_refuses_new_connections() -> None:
    with trio.fail_after(DEADLINE_S):
        async with (
            server(A_KEY, inbound_connections_max=1) as a,
            open_network(B_KEY, listen=[]) as b,
            open_network(C_KEY, listen=[]) as c,
        ):
            assert await ask(b, a) == b"hello"
            with pytest.raises(UnreachableError):
                await c.connect(a.peer_id, a.addrs(), timeout_s=2)
            assert await ask(b, a) == b"hello"
            await b.drop(a.peer_id)


async def test_new_connection_replaces_a_long_idle_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with trio.fail_after(DEADLINE_S):
        async with (
            server(A_KEY, inbound_connections_max=1) as a,
            open_network(B_KEY, listen=[]) as b,
            open_network(C_KEY, listen=[]) as c,
        ):
            assert await ask(b, a) == b"hello"
            monkeypatch.setattr(connections, "_QUIET_S", -1.0)
            assert await ask(c, a) == b"hello"
            assert a.connected() == (c.peer_id,)


async def test_error_in_the_block_propagates_unwrapped() -> None:
    with pytest.raises(KeyError, match="mine"):
        async with two_peers():
            raise KeyError("mine")


async def test_closing_is_quick_with_requests_in_progress() -> None:
    with quick():
        async with (
            trio.open_nursery() as nursery,
            server() as a,
            open_network(B_KEY, listen=[]) as b,
        ):
            asked = trio.Event()

            async def blocks(peer_id: str, message: bytes) -> bytes:
                asked.set()
                return await silent(peer_id, message)

            async def asks() -> None:
                with pytest.raises(UnreachableError):
                    await b.request(a.peer_id, "/blocks", b"", timeout_s=60, addrs=a.addrs())

            a.serve("/blocks", blocks)
            nursery.start_soon(asks)
            await asked.wait()


async def test_being_cancelled_closes_too() -> None:
    with quick(), trio.CancelScope() as scope:
        async with server() as a, open_network(B_KEY, listen=[]) as b:
            await ask(b, a)
            scope.cancel()
            await trio.sleep_forever()


# Stock libp2p


async def test_stock_libp2p_peer_interoperates() -> None:
    stock = new_host()
    listen = [stock_multiaddr.Multiaddr(LOOPBACK)]

    async def stock_echo(stream: object) -> None:
        await stream.write(await stream.read(100))  # type: ignore[attr-defined]

    stock.set_stream_handler(ECHO, stock_echo)  # type: ignore[arg-type]
    with trio.fail_after(DEADLINE_S):
        async with server() as a, stock.run(listen_addrs=listen):
            addr = str(stock.get_transport_addrs()[0])
            peer_id = stock.get_id().to_base58()
            assert await a.identify(f"{addr.split('/p2p/')[0]}/p2p/{peer_id}", timeout_s=5)
            assert await a.request(peer_id, ECHO, b"to stock", timeout_s=5) == b"to stock"
            assert ECHO in await a.protocols(peer_id, timeout_s=5)
            await a.drop(peer_id)

    stock = new_host()
    with trio.fail_after(DEADLINE_S):
        async with server() as a, stock.run(listen_addrs=[]):
            where = stock_multiaddr.Multiaddr(f"{a.addrs()[0]}/p2p/{a.peer_id}")
            await stock.connect(StockPeerInfo(stock.get_id().from_base58(a.peer_id), [where]))
            stream = await stock.new_stream(stock.get_id().from_base58(a.peer_id), [ECHO])  # type: ignore[list-item]
            await stream.write(frame(b"from stock"))
            assert await stream.read(100) == frame(b"from stock")
            await stream.reset()
            await stock.close()


async def test_address_changes_are_picked_up(monkeypatch: pytest.MonkeyPatch) -> None:
    ips = ["192.0.2.9"]
    monkeypatch.setattr(interfaces, "machine_ips", lambda: list(map(ip_address, ips)))
    async with open_network(A_KEY, listen=["/ip4/0.0.0.0/tcp/0"]) as a:
        (before,) = a.addrs()
        assert not a.refresh_addrs()
        ips.clear()  # between two networks
        assert not a.refresh_addrs()
        assert a.addrs() == (before,)
        ips[:] = ["198.51.100.7"]
        assert a.refresh_addrs()
        assert a.addrs() == (before.replace("192.0.2.9", "198.51.100.7"),)
        assert not a.refresh_addrs()
    async with open_network(A_KEY, listen=[LOOPBACK], announce=["/ip4/192.0.2.1/tcp/4"]) as a:
        ips[:] = ["192.0.2.9"]
        assert not a.refresh_addrs(), "what is announced was given"


async def until(there: Callable[[], bool]) -> None:
    while not there():  # noqa: ASYNC110
        await trio.sleep(0.01)


def protocols_of(network: Libp2pNetwork, peer_id: str) -> tuple[str, ...]:
    """The protocols that a peer has announced so far."""
    connection = network._connections.best(peer_id)
    return connection.identity.protocols if connection and connection.identity else ()


async def test_connected_peers_learn_of_new_protocols_and_addresses(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def nothing(peer_id: str, message: bytes) -> bytes:
        return b""

    ips: list[str] = []
    monkeypatch.setattr(interfaces, "machine_ips", lambda: list(map(ip_address, ips)))
    with trio.fail_after(DEADLINE_S):
        async with (
            open_network(A_KEY, listen=["/ip4/0.0.0.0/tcp/0"]) as a,
            open_network(B_KEY, listen=[LOOPBACK]) as b,
        ):
            await b.connect(a.peer_id, a.addrs(), timeout_s=5)
            assert "/late/1" not in await b.protocols(a.peer_id, timeout_s=5)
            a.serve("/late/1", nothing)
            await until(lambda: "/late/1" in protocols_of(b, a.peer_id))
            ips[:] = ["192.0.2.9"]
            assert a.refresh_addrs()
            await until(lambda: b.listen_addrs(a.peer_id) == a.addrs())


async def test_partial_identify_push_keeps_the_other_fields() -> None:
    """rust-libp2p pushes a new address without the other fields."""
    moved = Identify(listen_addrs=[multiaddr.encode("/ip4/192.0.2.7/tcp/1")]).SerializeToString()

    async def push(there: Libp2pNetwork, peer_id: str) -> None:
        connection = there._connections.best(peer_id)
        assert connection is not None
        stream = await propose(await connection.muxed.open_stream(), "/ipfs/id/push/1.0.0")
        await stream.stream.write(frame(moved))
        await stream.stream.close()

    async with two_peers() as (a, b):
        before = await b.protocols(a.peer_id, timeout_s=5)
        assert ECHO in before
        await push(a, b.peer_id)
        await until(lambda: b.listen_addrs(a.peer_id) == ("/ip4/192.0.2.7/tcp/1",))
        assert protocols_of(b, a.peer_id) == before
        await push(b, a.peer_id)  # b has not run identify yet
        assert ECHO not in await a.protocols(b.peer_id, timeout_s=5)
        assert protocols_of(a, b.peer_id), "it still runs identify"
