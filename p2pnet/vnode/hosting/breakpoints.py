"""Faults for tests: a VNode stops at a chosen point, so that its node can be killed there.

They work only in nodes started with `p2pnet join --faults`: see `p2pnet.features.demo.faults`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from p2pnet.errors import UsageError


class Breakpoints:
    """The armed breakpoints. Lives on the gRPC thread.

    Attributes:
        make_runner: makes what computes VNodes here; None: `StageRunner`.
    """

    make_runner: Callable[..., Any] | None = None

    def __init__(self, enabled: bool, emit: Callable[..., None]) -> None:
        self.enabled = enabled
        self._emit = emit
        self._armed: dict[tuple[str, str], tuple[int, asyncio.Future[int]]] = {}

    async def stop_at(self, point: str, vnode: str, from_step: int) -> int:
        """Arms a point; returns the step once the VNode has stopped there, permanently.

        Raises:
            UsageError: this node was not started with --faults.
        """
        if not self.enabled:
            raise UsageError("faults can only be injected into a node started with --faults")
        stopped: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self._armed[point, vnode] = (from_step, stopped)
        return await stopped

    def tell(self, lie: str, from_step: int) -> None:
        """Raises UsageError, as this host cannot lie."""
        raise UsageError("only a node started with --faults can lie")

    async def reach(self, point: str, vnode: str, step: int) -> None:
        """Called at each point: returns at once unless it is armed."""
        if not self.enabled:
            return
        from_step, stopped = self._armed.get((point, vnode), (0, None))
        if stopped is not None and step >= from_step:
            if not stopped.done():
                stopped.set_result(step)
            self._emit("stopped", point=point, vnode=vnode, step=step)
            await asyncio.get_running_loop().create_future()
