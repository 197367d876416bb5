"""Compute workers for virtual time, whose passes end in any order."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from typing import Any

from virtual_time import InlineCompute


class Unordered(InlineCompute):
    """Computes inline, but passes that may overlap take random virtual times."""

    def __init__(self, workers: int) -> None:
        super().__init__(cpus=workers)
        self._random = random.Random(workers)
        self.running = self.running_max = 0

    async def run_for(self, _: object, fn: Callable[..., Any], *args: Any, width: int = 1) -> Any:
        self.running += 1
        self.running_max = max(self.running_max, self.running)
        if width > 1:
            await asyncio.sleep(self._random.random() / 100)
        self.running -= 1
        return await self.run(fn, *args)
