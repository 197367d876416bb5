"""Fault injection: a VNode stops at a chosen point, so that a test can kill its node there.

Breakpoints work only with `p2pnet join --faults`; see `p2pnet.demo.faults`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from p2pnet.errors import UsageError


class Breakpoints:
    """The armed breakpoints. Runs on the gRPC thread.

    Attributes:
        make_runner: replaces `StageRunner` on this host, to compute wrong results.
    """

    make_runner: Callable[..., Any] | None = None

    def __init__(self, enabled: bool, emit: Callable[..., None]) -> None:
        self.enabled = enabled
        self._emit = emit
        self._armed: dict[tuple[str, str], tuple[int, asyncio.Future[int]]] = {}

    async def stop_at(self, point: str, vnode: str, from_step: int) -> int:
        """Arms a breakpoint; returns the step once the VNode has stopped there permanently.

        Raises:
            UsageError: this node was not started with --faults.
        """
        if not self.enabled:
            raise UsageError("faults can only be injected into a node started with --faults")
        stopped: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self._armed[point, vnode] = (from_step, stopped)
        return await stopped

    def corrupt(self, fault: str, from_step: int) -> None:
        """Would make the host compute wrong results; this class raises UsageError."""
        raise UsageError("only a node started with --faults can produce wrong results on purpose")

    def pseudo_gradient(self, update: bytes, *, has_standing: bool) -> bytes:
        """What this host returns in a round, given its true update."""
        return update

    async def reach(self, point: str, vnode: str, step: int) -> None:
        """Blocks forever if this breakpoint is armed; otherwise returns immediately."""
        if not self.enabled:
            return
        from_step, stopped = self._armed.get((point, vnode), (0, None))
        if stopped is not None and step >= from_step:
            if not stopped.done():
                stopped.set_result(step)
            self._emit("stopped", point=point, vnode=vnode, step=step)
            await asyncio.get_running_loop().create_future()
