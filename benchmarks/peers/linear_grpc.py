"""A linear layer behind bare gRPC with TLS: the lower bound for a remote forward pass in Python.

    python -m benchmarks.peers.linear_grpc serve WIDTH
    python -m benchmarks.peers.linear_grpc send TARGET CERTIFICATE_HEX

As in p2pnet, torch and the caller each run on another thread than gRPC.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from benchmarks.peers import bulk_grpc, control, timing


async def serve(width: int) -> None:
    """Serves forward passes until stdin closes."""
    import torch

    torch.set_num_threads(1)
    layer = torch.nn.Linear(width, width)

    def compute(samples: bytes) -> bytes:
        with torch.no_grad():
            x = torch.frombuffer(bytearray(samples), dtype=torch.float32)
            return layer(x.view(-1, width)).numpy().tobytes()  # type: ignore[no-any-return]

    async def take(requests: AsyncIterator[bytes], context: Any) -> None:
        async for samples in requests:
            await context.write(await loop.run_in_executor(thread, compute, samples))

    loop = asyncio.get_running_loop()
    with ThreadPoolExecutor(1) as thread:
        await bulk_grpc.serve(take)


async def send(target: str, certificate: str) -> None:
    """Sends requests on command."""
    loop = asyncio.get_running_loop()
    async with bulk_grpc.opened(target, certificate) as call:

        async def ask(samples: bytes) -> None:
            await call.write(samples)
            assert len(await call.read()) == len(samples)

        while command := await asyncio.to_thread(control.listen):
            samples = bytes(4 * command["width"] * command["samples"])

            def once(samples: bytes = samples) -> None:
                asyncio.run_coroutine_threadsafe(ask(samples), loop).result()

            control.write_reply(
                took_ms=await asyncio.to_thread(timing.each, once, command["limit_s"])
            )


if __name__ == "__main__":
    asyncio.run(serve(int(sys.argv[2])) if sys.argv[1] == "serve" else send(*sys.argv[2:]))
