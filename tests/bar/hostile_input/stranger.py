"""An attacker process for a node that a test has started on loopback.

`attacked.Attacked.stranger` starts it. It prints a line at the start, performs its attack `count`
times, prints another line, and keeps its connections open until its stdin closes. It sends no
address that a node could dial.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import math
import socket
import ssl
import sys
from collections.abc import Awaitable, Callable
from random import Random
from typing import Any

import trio
import zstandard
from fuzz.mutations import mutated

from p2pnet.base.keys import KeyPair
from p2pnet.base.versions import PROTOCOL_VERSION
from p2pnet.errors import P2PNetError
from p2pnet.hops.frames import first_frame
from p2pnet.net.libp2p import Libp2pNetwork, open_network
from p2pnet.net.multiaddr import parse
from p2pnet.net.rpc.bandwidth_limit import Bandwidth
from p2pnet.net.rpc.dialer import PeerContact, TcpDialer
from p2pnet.net.streams import propose
from p2pnet.net.varint import encode_varint, frame
from p2pnet.v1 import common_pb2, gossip_pb2, kad_pb2, pnode_pb2, vnode_pb2

AT_ONCE = 8
ANSWER_S = 0.5  # malformed input need not be answered
LONG_S = 60.0
HELLO = frame(b"/multistream/1.0.0\n")
KAD, RECORD, GOSSIP, PUSH = (
    "/p2pnet/kad/1.0.0",
    "/p2pnet/record/1",
    "/p2pnet/gossip/1.0.0",
    "/ipfs/id/push/1.0.0",
)
KEY = b"k" * 32


def key(number: int) -> KeyPair:
    """One of the attacker's Sybil identities."""
    return KeyPair.from_seed(b"stranger" + number.to_bytes(24, "big"))


def client_hello() -> bytes:
    """A TLS ClientHello."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    out = ssl.MemoryBIO()
    stream = context.wrap_bio(ssl.MemoryBIO(), out, server_hostname="node")
    with contextlib.suppress(ssl.SSLWantReadError):
        stream.do_handshake()
    return out.read()


FIND = kad_pb2.KadMessage(type=kad_pb2.KadMessage.FIND_NODE, key=KEY)
GET = kad_pb2.KadMessage(type=kad_pb2.KadMessage.GET_VALUE, key=KEY)
HELLO_MEMBERS = gossip_pb2.GossipMessage(
    kind=gossip_pb2.GossipMessage.KIND_SYNC,
    versions=common_pb2.VersionRange(min=PROTOCOL_VERSION, max=PROTOCOL_VERSION),
    member_records=[common_pb2.Signed(payload=b"nobody", signature=bytes(64))],
)
MESSAGES = {
    KAD: [FIND.SerializeToString(), GET.SerializeToString()],
    RECORD: [kad_pb2.KadBatch(messages=[GET.SerializeToString()]).SerializeToString()],
    GOSSIP: [HELLO_MEMBERS.SerializeToString()],
    PUSH: [b"\x2a\x0aipfs/0.1.0\x32\x06p2pnet\x1a\x07/echo/1"],
}
HEARTBEAT = pnode_pb2.HeartbeatRequest(network_id="ab" * 16, term=3).SerializeToString()
METHODS = (
    *("PNode/Describe", "PNode/Heartbeat", "PNode/Allocate", "PNode/Drop", "PNode/Ready"),
    *("VNode/Health", "VNode/Save", "VNode/Load", "Blob/Retain"),
    *("LogReplica/Prepare", "LogReplica/Accept", "LogReplica/Learn", "LogReplica/ReadLog"),
    *("Orchestrator/Status", "Orchestrator/Report", "Orchestrator/Commit", "Orchestrator/Lease"),
)
REFUSED = (common_pb2.REFUSAL_CODE_TOO_LARGE, common_pb2.REFUSAL_CODE_BAD_REQUEST)
HOP = vnode_pb2.HopFrame(id=1, forward=vnode_pb2.ForwardRequest(vnode="fc1"), size_bytes=3000)


class Raw:
    """Raw bytes posing as a protobuf message."""

    DESCRIPTOR = common_pb2.Signed.DESCRIPTOR  # it has no texts, so it is sent as it is

    def __init__(self, data: bytes) -> None:
        self._data = data

    def SerializeToString(self) -> bytes:
        return self._data


class Stranger:
    """The attacks, given the node's addresses and a repeat count."""

    def __init__(self, node: dict[str, Any], count: int) -> None:
        end = parse(node["addr"])
        self.addr, self.peer_id = node["addr"], end.peer_id
        self.libp2p = (end.host, end.port)
        host, _, port = node["grpc"].rpartition(":")
        self.grpc = (host, int(port))
        certificate = bytes.fromhex(node["certificate"])
        self.contact = PeerContact(self.peer_id, (node["grpc"],), certificate)
        self.network_id = node.get("network", "")
        self.count = count
        self.kept: list[socket.socket] = []

    # Malformed frames

    def bytes_at_libp2p(self) -> None:
        """Sends garbage to the libp2p port, before any handshake."""
        noise = HELLO + frame(b"/noise\n")
        trio.run(self._send_raw, self.libp2p, [noise, noise + b"\0\x20" + KEY, b"\0" + KEY])

    def bytes_at_grpc(self) -> None:
        """Sends garbage to the gRPC port, before any handshake."""
        trio.run(self._send_raw, self.grpc, [client_hello(), b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"])

    async def _send_raw(self, where: tuple[str, int], samples: list[bytes]) -> None:
        async def send(rng: Random) -> None:
            with contextlib.suppress(OSError, trio.BrokenResourceError):
                async with await trio.open_tcp_stream(*where) as stream:
                    await stream.send_all(mutated(rng, samples))
                    await stream.send_eof()
                    while await stream.receive_some():
                        pass

        await self._many_times(send)

    async def _many_times(self, work: Callable[[Random], Awaitable[None]]) -> None:
        numbers = iter(range(self.count))

        async def some() -> None:
            for number in numbers:
                with trio.move_on_after(ANSWER_S):
                    await work(Random(number))

        async with trio.open_nursery() as nursery:
            for _ in range(AT_ONCE):
                nursery.start_soon(some)

    def messages(self) -> None:
        """Sends garbage to the libp2p protocol handlers, as an authenticated peer."""

        async def main() -> None:
            async with open_network(key(0), listen=()) as network:

                async def send(rng: Random) -> None:
                    protocol = rng.choice(list(MESSAGES))
                    data = mutated(rng, MESSAGES[protocol])
                    framed = frame(data) if rng.random() < 0.8 else data
                    with contextlib.suppress(P2PNetError):
                        await self._send_on_stream(network, protocol, framed)

                await self._many_times(send)

        trio.run(main)

    async def _send_on_stream(self, network: Libp2pNetwork, protocol: str, data: bytes) -> None:
        """Sends bytes on a new stream, and waits for the node to end it."""
        await network.connect(self.peer_id, [parse(self.addr).where], timeout_s=LONG_S)
        connection = network._connections.best(self.peer_id)
        if connection is None:  # disconnected after too many violations
            return
        stream = await connection.muxed.open_stream()
        try:
            channel = await propose(stream, protocol, data)
            await stream.close()
            while await channel.stream.read():
                pass
        finally:
            await stream.reset()

    def calls(self) -> None:
        """Sends garbage to the gRPC methods, as authenticated callers."""

        async def some(number: int, numbers: Any) -> None:
            dialer = _dialer(key(number))
            for each in numbers:
                rng = Random(each)
                request: Any = Raw(mutated(rng, [HEARTBEAT, HOP.SerializeToString()]))
                reply = pnode_pb2.DescribeReply  # a wrong reply type is just another error
                with contextlib.suppress(P2PNetError):
                    if rng.random() < 0.2:
                        await self._hop(dialer, request)
                    else:
                        await dialer.call(
                            self.contact, rng.choice(METHODS), request, reply, timeout_s=ANSWER_S
                        )
            await dialer.close()

        async def main() -> None:
            numbers = iter(range(self.count))
            await asyncio.gather(*(some(number, numbers) for number in range(AT_ONCE)))

        asyncio.run(main())

    async def _hop(self, dialer: TcpDialer, request: Any) -> list[vnode_pb2.HopFrame]:
        """Sends a frame on a hop stream, and returns the replies."""
        kind = vnode_pb2.HopFrame
        async with dialer.stream(self.contact, "VNode/Hops", kind, timeout_s=ANSWER_S) as stream:
            await stream.write(request)
            await stream.done_writing()
            return [answer async for answer in stream]

    # Floods

    def idle_at_libp2p(self) -> None:
        """Opens libp2p connections that send a few bytes and then stay idle."""
        self._idle(self.libp2p, HELLO[:5])

    def idle_at_grpc(self) -> None:
        """Opens gRPC connections that send a few bytes and then stay idle."""
        self._idle(self.grpc, client_hello()[:5])

    def _idle(self, where: tuple[str, int], begin: bytes) -> None:
        for number in range(self.count):
            self.kept.append(socket.create_connection(where, timeout=LONG_S))
            if number % 2:
                with contextlib.suppress(OSError):
                    self.kept[-1].sendall(begin)

    def flood_grpc(self) -> None:
        """Keeps `count` calls in flight until the node is gone."""

        async def main() -> None:
            dialer = _dialer(key(0))

            async def call() -> None:
                request, reply = pnode_pb2.DescribeRequest(), pnode_pb2.DescribeReply
                await dialer.call(self.contact, "PNode/Describe", request, reply, timeout_s=LONG_S)

            answered = itertools.count(1)

            async def always() -> None:
                while True:
                    await call()
                    if next(answered) == AT_ONCE:  # the others are in flight
                        report("flooding")

            await call()
            await asyncio.gather(*(always() for _ in range(self.count)))

        with contextlib.suppress(P2PNetError):
            asyncio.run(main())

    # Oversized input

    def one_gib(self) -> None:
        """Declares a message of 1 GiB, and sends 64 MiB of it."""
        self._oversize(
            itertools.chain([encode_varint(1 << 30)], itertools.repeat(bytes(1 << 20), 64))
        )

    def many_addresses(self) -> None:
        """100,000 addresses of a peer."""
        peer = kad_pb2.KadMessage.Peer(id=b"a", addrs=[b"ab"] * 100_000)
        self._oversize([frame(kad_pb2.KadMessage(closer_peers=[peer]).SerializeToString())])

    def one_gib_at_grpc(self) -> None:
        """Declares a message of 1 GiB in a call that needs no session."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        context.set_alpn_protocols(["h2"])
        headers = {
            ":method": "POST",
            ":scheme": "https",
            ":path": "/p2pnet.v1.Session/Challenge",
            ":authority": "node",
            "te": "trailers",
            "content-type": "application/grpc",
        }
        # RFC 7541, 6.2.2: literals without indexing; RFC 9113, 4.1: the frames.
        block = b"".join(
            b"\0" + bytes([len(name)]) + name.encode() + bytes([len(value)]) + value.encode()
            for name, value in headers.items()
        )
        data = b"\0" + (1 << 30).to_bytes(4, "big") + bytes(16_000)
        for _ in range(self.count):
            with (
                socket.create_connection(self.grpc, timeout=LONG_S) as tcp,
                context.wrap_socket(tcp) as stream,
            ):
                stream.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + _http2(4, 0, 0, b""))
                stream.sendall(_http2(1, 4, 1, block) + _http2(0, 0, 1, data))
                response = b""
                while b"grpc-status" not in response and (more := stream.recv(4096)):
                    response += more
            # gRPC's own error, so it was parsed as a call
            assert b"larger than max" in response, response

    def huge_tensors(self) -> None:
        """Sends a tensor whose shape declares 4 GiB, and one that decompresses to 1 GiB."""
        # In 16 frames, none of which declares its size.
        packed = zstandard.ZstdCompressor(write_content_size=False).compress(bytes(1 << 26)) * 16
        huge = common_pb2.Tensor(dtype=common_pb2.DTYPE_FLOAT32, shape=[1 << 24, 64])
        bomb = common_pb2.Tensor(
            dtype=common_pb2.DTYPE_FLOAT32, shape=[1, 64], codec=common_pb2.CODEC_ZSTD
        )

        async def main() -> None:
            dialer = _dialer(key(0))
            for tensor, payload in ((huge, bytes(1000)), (bomb, packed)) * self.count:
                head = vnode_pb2.HopFrame(
                    id=1,
                    forward=vnode_pb2.ForwardRequest(
                        network_id=self.network_id,
                        term=1,
                        request_id=KEY[:16],
                        vnode="fc1",
                        source="x",
                        tensor=tensor,
                    ),
                    size_bytes=len(payload),
                    timeout_ms=5000,
                )
                request: Any = Raw(first_frame(head, memoryview(payload)))
                (answer,) = await self._hop(dialer, request)
                assert answer.reply.refusal.code in REFUSED, answer
            await dialer.close()

        asyncio.run(main())

    def _oversize(self, pieces: Any) -> None:
        async def main() -> None:
            async with open_network(key(0), listen=()) as network:
                await network.connect(self.peer_id, [parse(self.addr).where], timeout_s=LONG_S)
                connection = network._connections.best(self.peer_id)
                assert connection is not None
                stream = await connection.muxed.open_stream()
                channel = await propose(stream, KAD)
                with contextlib.suppress(P2PNetError):
                    for piece in pieces:
                        await channel.stream.write(piece)
                    await channel.stream.close()
                    while await channel.stream.read():
                        pass

        for _ in range(self.count):
            trio.run(main)


def _http2(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    return (
        len(payload).to_bytes(3, "big") + bytes([kind, flags]) + stream.to_bytes(4, "big") + payload
    )


def report(event: str) -> None:
    """Reports an event to the test."""
    sys.stdout.write(json.dumps({"event": event}) + "\n")
    sys.stdout.flush()


def main() -> None:
    """Arguments: the attack, the repeat count, and the node."""
    kind, count, node = sys.argv[1:]
    stranger = Stranger(json.loads(node), int(count))
    report("begun")
    getattr(stranger, kind)()
    report("done")
    sys.stdin.read()


def _dialer(keypair: KeyPair) -> TcpDialer:
    """Calls as from another machine: any bandwidth limit rules out the local transport."""
    return TcpDialer(keypair, bandwidth=Bandwidth(math.inf, math.inf))
