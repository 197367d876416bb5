"""A peer may refuse an upload without reading it, and the sender learns why. On real gRPC."""

from collections.abc import AsyncIterator

import pytest

from p2pnet.base.keys import KeyPair
from p2pnet.errors import RefusedError
from p2pnet.hops.refusals import NO_MEMORY
from p2pnet.net.identity import make_certificate
from p2pnet.net.rpc.dialer import PeerContact, TcpDialer
from p2pnet.net.rpc.methods import Caller, served
from p2pnet.net.rpc.server import RpcServer
from p2pnet.storage.transfers import Transfers
from p2pnet.v1.vnode_pb2 import BlobChunk, BlobPutReply

pytestmark = pytest.mark.runs_on("asyncio")

SENDER, RECEIVER = (KeyPair.from_seed(letter * 32) for letter in (b"s", b"r"))


class Sender(Transfers):
    def __init__(self, contact):
        self.dialer, self._contact = TcpDialer(SENDER), contact

    def stream(self, peer_id, method, reply_type, *, timeout_s):
        return self.dialer.stream(self._contact, method, reply_type, timeout_s=timeout_s)


async def _put(chunks: AsyncIterator[BlobChunk], caller: Caller) -> BlobPutReply:
    raise RefusedError("the disk is full", code=NO_MEMORY)


@pytest.mark.parametrize("size_bytes", [1, 1 << 20, 32 << 20])
async def test_the_sender_learns_why_an_upload_is_refused(size_bytes):
    certificate, data = make_certificate(), bytes(size_bytes)
    server = RpcServer(certificate)
    server.add("Blob", served(_put))
    target = await server.start("127.0.0.1:0")
    sender = Sender(PeerContact(RECEIVER.peer_id, (target,), certificate.cert_der))
    try:
        for _ in range(20):  # in most runs a chunk is in flight when the stream ends
            with pytest.raises(RefusedError, match="the disk is full") as refused:
                await sender.put_blob("", data, network_id="", digest=bytes(32), timeout_s=60)
            assert refused.value.code == NO_MEMORY
    finally:
        await sender.dialer.close()
        await server.stop(0)
