"""Limits a node's gRPC traffic to the bandwidth that its owner contributes.

A sender waits before each message. A receiver waits after it, so that gRPC's flow control slows the
peer down. Runs on the asyncio loop.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from dataclasses import replace

from p2pnet.base import clock
from p2pnet.net.rpc.methods import Caller, Method, RawRequests

URGENT_BYTES = 8 << 10  # heartbeats and reports are counted, but never wait behind tensors
BURST_S = 0.1


class Rate:
    """A leaky bucket for the total bytes per second of all connections; infinity means no limit."""

    def __init__(self, bytes_per_s: float) -> None:
        self._bytes_per_s = bytes_per_s
        self._free_at = -math.inf

    def pass_on(self, size_bytes: int, now: float) -> float:
        """Counts a message; returns the seconds that it must wait."""
        self._free_at = max(now, self._free_at) + size_bytes / self._bytes_per_s
        return 0.0 if size_bytes <= URGENT_BYTES else max(0.0, self._free_at - now - BURST_S)


class Bandwidth:
    """A node's upload and download limits."""

    def __init__(self, up_bytes_per_s: float, down_bytes_per_s: float) -> None:
        self._up, self._down = Rate(up_bytes_per_s), Rate(down_bytes_per_s)

    async def send(self, size_bytes: int) -> None:
        """Waits until a message may be sent."""
        await _wait(self._up, size_bytes)

    async def received(self, size_bytes: int) -> None:
        """Waits until the next message may be received."""
        await _wait(self._down, size_bytes)

    def served(self, method: Method) -> Method:
        """Wraps a served method so that its messages obey the limits."""

        async def run(
            requests: RawRequests, caller: Caller, write: Callable[[bytes], Awaitable[None]]
        ) -> bytes | None:
            async def incoming() -> AsyncGenerator[bytes, None]:
                async for request in requests:
                    await self.received(len(request))
                    yield request

            async def outgoing(reply: bytes) -> None:
                await self.send(len(reply))
                await write(reply)

            async with aclosing(incoming()) as paced:
                reply = await method.run(paced, caller, outgoing)
            if reply is not None:
                await self.send(len(reply))
            return reply

        return replace(method, run=run, is_limited=True)


async def _wait(rate: Rate, size_bytes: int) -> None:
    wait_s = rate.pass_on(size_bytes, clock.now())
    if wait_s:
        await asyncio.sleep(wait_s)
