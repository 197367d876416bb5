"""Keeps a network served in the background of a test."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager
from typing import Any

from p2pnet.client.inference import serving
from p2pnet.client.inference.serving import Serving


@asynccontextmanager
async def serve(session: Any, network: Any, copies: int = 0) -> AsyncIterator[Any]:
    """Serves in the background; yields a function that waits for a state."""
    changed = asyncio.Event()
    seen: list[Serving] = []

    async def follow() -> None:
        async with aclosing(serving.serve(session, network, copies)) as states:
            async for state in states:
                seen.append(state)
                changed.set()

    task = asyncio.create_task(follow())

    def has_state(peers: int, step: int, without: str) -> bool:
        last = seen[-1] if seen else Serving((), -1)
        return (len(last.peers), last.step) == (peers, step) and without not in last.peers

    async def until(peers: int, step: int, without: str = "") -> Serving:
        async with asyncio.timeout(120):
            while not has_state(peers, step, without):
                changed.clear()
                await changed.wait()
        return seen[-1]

    try:
        yield until
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
