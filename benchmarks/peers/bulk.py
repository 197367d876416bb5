"""Shared code of the bulk transfer benchmarks."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Awaitable, Callable

from benchmarks.peers import control

SIZE_BYTES = 16 << 20
CHUNK_BYTES = 512 << 10  # the chunk size of p2pnet's hops


def payload() -> bytes:
    """Incompressible bytes."""
    return os.urandom(SIZE_BYTES)


async def serve_commands(once: Callable[[], Awaitable[None]]) -> None:
    """For each command, repeats `once` for the requested time and reports the durations."""
    while command := await asyncio.to_thread(control.listen):
        took_ms: list[float] = []
        until = time.perf_counter() + command["limit_s"]
        while (began := time.perf_counter()) < until:
            await once()
            took_ms.append((time.perf_counter() - began) * 1000)
        control.write_reply(took_ms=took_ms)
