"""Runs a test as a process of a simulated world, whose clock skips over waits.

There are no threads: computation and file I/O run inline, and time advances only when nothing else
can run. Waiting for a lease therefore takes no time, and runs are reproducible.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from concurrent.futures import Executor, Future
from contextlib import AbstractContextManager, nullcontext
from typing import Any, TypeVar

import pytest

from p2pnet.testing.environment.event_loop import ProcessLoop
from p2pnet.testing.environment.links import Links
from p2pnet.testing.environment.world import World
from p2pnet.testing.nodes.rpc import clocks_of
from p2pnet.vnode import executor
from p2pnet.vnode.executor import ComputePool

T = TypeVar("T")

LATENCY_S = 0.001  # of every message


class _NoThread(Executor):
    """An inline executor: with a real thread, hours of virtual time would pass while it works."""

    def __init__(self, *_: Any, **__: Any) -> None:
        pass

    def submit(self, fn: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        future: Future[T] = Future()
        try:
            future.set_result(fn(*args, **kwargs))
        except Exception as error:
            future.set_exception(error)
        return future


def run_in_virtual_time(main: Coroutine[Any, Any, T], *, limit_s: float) -> T:
    """Like `asyncio.run`, in virtual time. An unhandled exception in any task fails the test."""

    async def bounded() -> T:
        async with asyncio.timeout(limit_s):
            return await main

    world = World(links=Links(near_s=LATENCY_S, far_s=LATENCY_S, jitter=0.0))
    errors: list[str] = []
    loop = ProcessLoop(world.machine(), errors)
    with clocks_of(world), pytest.MonkeyPatch.context() as patch:
        patch.setattr(executor, "ThreadPoolExecutor", _NoThread)
        task: asyncio.Task[T] = loop.create_task(bounded())
        try:
            world.run(task.done, limit_s + 1.0)
            result = task.result()
        finally:
            for machine in world.machines:
                machine.vanish()
    assert not errors, errors
    return result


class InlineCompute(ComputePool):
    """Computes inline, one loop iteration later.

    `within` changes this machine's rounding; see `rounding_emulation`.
    """

    within: Callable[[], AbstractContextManager[None]] = nullcontext

    async def run(self, fn: Callable[..., T], *args: Any) -> T:
        import torch

        torch.set_num_threads(1)
        await asyncio.sleep(0)
        with self.within():
            return fn(*args)

    async def warm(self) -> None:
        pass
