"""Bulk transfer over p2pnet's hop protocol, without the rest of a node.

python -m benchmarks.peers.bulk_hops serve
python -m benchmarks.peers.bulk_hops send PEER_ID TARGET CERTIFICATE_HEX
"""

from __future__ import annotations

import asyncio
import os
import secrets
import sys

from benchmarks.peers import bulk, control
from p2pnet.base.keys import KeyPair
from p2pnet.hops.frames import Request
from p2pnet.hops.hops_shell import Hops, HopsServer
from p2pnet.net.identity import make_certificate
from p2pnet.net.rpc import local
from p2pnet.net.rpc.dialer import PeerContact, TcpDialer
from p2pnet.net.rpc.methods import Caller
from p2pnet.net.rpc.server import RpcServer
from p2pnet.v1 import vnode_pb2

_TIMEOUT_S = 30.0


async def serve() -> None:
    """Receives payloads until stdin closes."""

    async def hop(
        request: Request, payload: memoryview | None, caller: Caller
    ) -> tuple[vnode_pb2.HopReply, None]:
        assert payload is not None
        assert payload.nbytes == bulk.SIZE_BYTES
        return vnode_pb2.HopReply(), None

    keypair = KeyPair.from_seed(secrets.token_bytes(32))
    certificate = make_certificate()
    server = RpcServer(certificate)
    hops = HopsServer(hop, lambda request: bulk.SIZE_BYTES)
    server.add("VNode", {"Hops": hops.method})
    target = await server.start("127.0.0.1:0")
    control.write_reply(arguments=[keypair.peer_id, target, certificate.cert_der.hex()])
    await asyncio.to_thread(control.listen)
    await hops.close()
    await server.stop(0.0)


async def send(peer_id: str, target: str, certificate: str) -> None:
    """Sends payloads on command."""
    contact = PeerContact(peer_id, (target,), bytes.fromhex(certificate))
    dialer = TcpDialer(KeyPair.from_seed(secrets.token_bytes(32)))
    hops = Hops(dialer)
    payload = bulk.payload()

    async def once() -> None:
        reply, _ = await hops.hop(contact, vnode_pb2.TrainRequest(), payload, timeout_s=_TIMEOUT_S)
        assert not reply.HasField("refusal"), reply.refusal

    try:
        await bulk.serve_commands(once)
    finally:
        await hops.close()
        await dialer.close()


if __name__ == "__main__":
    os.environ[local.SWITCH] = "0"  # TLS, as between machines
    asyncio.run(serve() if sys.argv[1] == "serve" else send(*sys.argv[2:]))
