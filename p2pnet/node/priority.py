"""When a node runs at low priority, so that its owner's programs come first.

All threads have the same priority, because they share the GIL: a starved thread that holds it stops
those that answer peers (priority inversion).

Only Windows lets an unprivileged process raise its priority again. So a node lowers it as late as
it can, when it first computes. By then it has imported torch, which holds the GIL for long, and it
has usually founded or joined its community. A trusted node keeps its priority, since every member
waits for it.

On Linux, a low priority counts only within one terminal or service: see `cpu_budget.py`.
"""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Callable

from p2pnet.base import clock
from p2pnet.node.cpu_budget import CpuBudget
from p2pnet.platforms import priorities
from p2pnet.platforms.system import usable_cpus

logger = logging.getLogger(__name__)

PRIORITY_POLL_S = 5.0


class NodePriority:
    """The priority of a node's process. A dedicated node never changes it. Thread-safe."""

    def __init__(self, is_trusted: Callable[[], bool], *, is_dedicated: bool) -> None:
        self._is_dedicated = is_dedicated
        self._is_trusted = is_trusted
        self._lock = threading.Lock()
        self._original: priorities.Priority | None = None  # set while the priority is lowered
        self._budget: CpuBudget | None = None
        self._has_warned = False

    def is_lowered(self) -> bool:
        """Whether this node has lowered its priority, and not restored it."""
        return self._original is not None

    def before_computing(self) -> None:
        """Lowers the priority, unless this node is dedicated or trusted."""
        with self._lock:
            if self._original is None and not (self._is_dedicated or self._is_trusted()):
                self._original = priorities.current()
                priorities.apply(priorities.lowered(self._original))
                if (others_s := priorities.normal_cpu_s()) is not None:
                    self._budget = CpuBudget(usable_cpus(), others_s, clock.now())

    def rest_after(self, used_s: float) -> float:
        """How long a worker that has used this much CPU time must leave to other programs."""
        with self._lock:
            if self._budget is None or self._original is None or self._is_trusted():
                return 0.0
            now = clock.now()
            if self._budget.is_stale(now):
                self._budget.observe(priorities.normal_cpu_s() or 0.0, now)
            return self._budget.spend(used_s, now)

    async def keep_reviewing(self, is_paused: Callable[[], bool]) -> None:
        """Calls `review` until it is cancelled."""
        while True:
            await asyncio.sleep(PRIORITY_POLL_S)
            self.review(is_paused=is_paused())

    def review(self, *, is_paused: bool) -> None:
        """Restores the priority of a node that has paused or become trusted, where possible."""
        is_trusted = self._is_trusted()
        with self._lock:
            if self._original is None or not (is_trusted or is_paused):
                return
            if priorities.apply(self._original):
                self._original = None
            elif is_trusted and not self._has_warned:
                self._has_warned = True
                logger.warning(
                    "this node is now trusted, but still runs at low priority: restart it, or "
                    "its community will wait whenever this machine is busy"
                )
