"""Real nodes refuse invalid connections, explain why where that helps, and survive."""

from __future__ import annotations

import asyncio
import random
import socket
import ssl
from collections.abc import Iterator
from typing import Any

import grpc
import grpc.aio
import pytest
import trio
from swarm import Node, Swarm

from p2pnet.base.keys import KeyPair
from p2pnet.base.versions import PROTOCOL_VERSION
from p2pnet.errors import VersionError
from p2pnet.gossip.gossip_shell import PROTOCOL as GOSSIP
from p2pnet.gossip.messages import read_message, write_message
from p2pnet.gossip.statements import Versions
from p2pnet.net.identity import SERVER_NAME
from p2pnet.net.libp2p import open_network
from p2pnet.net.multiaddr import parse
from p2pnet.net.rpc.channel import CHANNEL_OPTIONS
from p2pnet.net.rpc.dialer import PeerContact, TcpDialer
from p2pnet.v1 import gossip_pb2, pnode_pb2

LONG_S = 30.0
OURS, NEWER = (PROTOCOL_VERSION, PROTOCOL_VERSION), (98, 99)
STRANGER = KeyPair.from_seed(b"s" * 32)
DESCRIBE = "/p2pnet.v1.PNode/Describe"


@pytest.fixture(scope="module")
def public_swarm(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Swarm]:
    """Strangers get past the handshake of its nodes."""
    with Swarm(tmp_path_factory.mktemp("public")) as swarm:
        swarm.grow(2, "--public")
        yield swarm


def contact(node: Node) -> PeerContact:
    """A node's gRPC contact, from its member record."""
    found: PeerContact = node.client.run(node.client.session.contact(node.peer_id))
    return found


async def describe(node: Node, versions: tuple[int, int] = OURS) -> pnode_pb2.DescribeReply:
    """A valid call from an unknown peer."""
    dialer = TcpDialer(STRANGER, versions=versions)
    try:
        return await dialer.call(
            contact(node),
            "PNode/Describe",
            pnode_pb2.DescribeRequest(),
            pnode_pb2.DescribeReply,
            timeout_s=LONG_S,
        )
    finally:
        await dialer.close()


def assert_well(node: Node) -> None:
    """Asserts that it runs, that its peers see it alive, and that both its ports answer."""
    assert node.process.popen.poll() is None
    assert node.peer_id in node.alive()
    asyncio.run(describe(node))

    async def main() -> None:
        with trio.fail_after(LONG_S):
            async with open_network(STRANGER, listen=()) as network:
                assert await network.identify(node.addr, timeout_s=LONG_S) == node.peer_id

    trio.run(main)


def garbage(kind: str) -> bytes:
    rng = random.Random(kind)
    return {
        "nothing": b"",
        "noise": rng.randbytes(64 * 1024),
        "http": b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n",
        "tls": bytes.fromhex("1603010200010001fc0303") + rng.randbytes(512),
        "multistream, then noise": b"\x13/multistream/1.0.0\n" + rng.randbytes(4096),
        "http2, then noise": b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + rng.randbytes(4096),
    }[kind]


@pytest.mark.parametrize("port", ["libp2p", "grpc"])
def test_a_node_survives_garbage(public_swarm: Swarm, port: str) -> None:
    node = public_swarm.nodes[0]
    target = parse(node.addr).where if port == "libp2p" else node.ready["grpc"]
    number = int(target.rpartition("/" if port == "libp2p" else ":")[2])
    kinds = ["nothing", "noise", "http", "tls", "multistream, then noise", "http2, then noise"]
    with_patience = [socket.create_connection(("127.0.0.1", number)) for _ in range(5)]
    try:
        for kind in kinds:
            with socket.create_connection(("127.0.0.1", number), timeout=LONG_S) as stranger:
                try:
                    stranger.sendall(garbage(kind))
                    stranger.shutdown(socket.SHUT_WR)
                    while stranger.recv(65536):
                        pass
                except OSError:
                    pass  # disconnected, as expected
        assert_well(node)
    finally:
        for idle in with_patience:
            idle.close()
    assert not node.process.err


@pytest.mark.parametrize("secured", [False, True], ids=["plaintext", "unauthenticated"])
def test_unauthenticated_grpc_client_is_refused(public_swarm: Swarm, secured: bool) -> None:
    node = public_swarm.nodes[0]
    certificate = ssl.DER_cert_to_PEM_cert(contact(node).certificate_der).encode()

    async def call() -> grpc.StatusCode:
        target = node.ready["grpc"]
        if secured:
            options = (*CHANNEL_OPTIONS, ("grpc.ssl_target_name_override", SERVER_NAME))
            credentials = grpc.ssl_channel_credentials(certificate)
            channel = grpc.aio.secure_channel(target, credentials, options=options)
        else:
            channel = grpc.aio.insecure_channel(target, options=CHANNEL_OPTIONS)
        async with channel:
            try:
                describe_raw: Any = channel.unary_unary(DESCRIBE)
                await describe_raw(b"", timeout=LONG_S)
            except grpc.aio.AioRpcError as error:
                return error.code()
        return grpc.StatusCode.OK

    code = asyncio.run(call())
    assert code is (grpc.StatusCode.UNAUTHENTICATED if secured else grpc.StatusCode.UNAVAILABLE)
    assert_well(node)


def test_grpc_version_mismatch_is_explained(public_swarm: Swarm) -> None:
    with pytest.raises(
        VersionError, match=rf"no protocol version in common.* {OURS[0]}.* 98 to 99"
    ):
        asyncio.run(describe(public_swarm.nodes[0], versions=NEWER))
    assert_well(public_swarm.nodes[0])


def test_gossip_version_mismatch_is_explained(public_swarm: Swarm) -> None:
    node = public_swarm.nodes[0]

    async def main() -> bytes:
        with trio.fail_after(LONG_S):
            async with open_network(STRANGER, listen=()) as network:
                peer_id = await network.identify(node.addr, timeout_s=LONG_S)
                kind = gossip_pb2.GossipMessage.KIND_SYNC
                hello = write_message(kind, Versions(*NEWER))
                return await network.request(peer_id, GOSSIP, hello, timeout_s=LONG_S)

    reply = read_message(trio.run(main))
    assert reply.kind == gossip_pb2.GossipMessage.KIND_REFUSED
    assert reply.versions == Versions()
    assert f"speaks protocol version {OURS[0]}, and the other 98 to 99: update" in reply.detail
    assert not reply.member_records
    assert_well(node)
    assert STRANGER.peer_id not in node.alive()
