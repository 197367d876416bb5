"""Bulk transfer over bare gRPC with TLS: one long-lived stream of raw chunks, without protobuf.

python -m benchmarks.peers.bulk_grpc serve
python -m benchmarks.peers.bulk_grpc send TARGET CERTIFICATE_HEX
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

import grpc
import grpc.aio

from benchmarks.peers import bulk, control
from p2pnet.net.identity import SERVER_NAME, make_certificate

_PATH = "/bench.Bulk/Send"
_OPTIONS = (("grpc.max_receive_message_length", -1), ("grpc.max_send_message_length", -1))


async def serve(take: Callable[[AsyncIterator[bytes], Any], Awaitable[None]]) -> None:
    """Serves streams with the handler `take` until stdin closes."""
    handlers: dict[str, grpc.RpcMethodHandler[bytes, bytes]] = {
        "Send": grpc.stream_stream_rpc_method_handler(take)
    }
    server = grpc.aio.server(options=_OPTIONS)
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("bench.Bulk", handlers),))
    certificate = make_certificate()
    pair = certificate.key_pem, certificate.cert_pem
    port = server.add_secure_port("127.0.0.1:0", grpc.ssl_server_credentials([pair]))
    await server.start()
    control.write_reply(arguments=[f"127.0.0.1:{port}", certificate.cert_pem.hex()])
    await asyncio.to_thread(control.listen)
    await server.stop(0)


@asynccontextmanager
async def opened(
    target: str, certificate: str
) -> AsyncIterator[grpc.aio.StreamStreamCall[bytes, bytes]]:
    """Opens a stream to the server."""
    credentials = grpc.ssl_channel_credentials(bytes.fromhex(certificate))
    options = (*_OPTIONS, ("grpc.ssl_target_name_override", SERVER_NAME))
    async with grpc.aio.secure_channel(target, credentials, options=options) as channel:
        open_stream: grpc.aio.StreamStreamMultiCallable[bytes, bytes]
        open_stream = channel.stream_stream(_PATH)
        yield open_stream()


async def take(requests: AsyncIterator[bytes], context: Any) -> None:
    """Acknowledges each complete payload."""
    received = 0
    async for chunk in requests:
        received += len(chunk)
        if received == bulk.SIZE_BYTES:
            received = 0
            await context.write(b"")


async def send(target: str, certificate: str) -> None:
    """Sends payloads on command."""
    data = bulk.payload()
    chunks = [data[at : at + bulk.CHUNK_BYTES] for at in range(0, len(data), bulk.CHUNK_BYTES)]
    async with opened(target, certificate) as call:

        async def once() -> None:
            for chunk in chunks:
                await call.write(chunk)
            assert await call.read() == b""

        await bulk.serve_commands(once)


if __name__ == "__main__":
    asyncio.run(serve(take) if sys.argv[1] == "serve" else send(*sys.argv[2:]))
