"""`python -m benchmarks.community.paced_node SECONDS ...` is `p2pnet ...` on a slower machine.

After the arithmetic of each inner step, the node waits until that has taken SECONDS per token.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Iterator
from contextvars import ContextVar
from typing import Any
from unittest.mock import patch

import numpy as np

from p2pnet import cli
from p2pnet.base.driver import loop_time
from p2pnet.data.packing import sample_lengths
from p2pnet.rounds.algorithm.assignments import Assignment
from p2pnet.rounds.algorithm.inner_loop import Data, InnerLoop, Progress

_running = ContextVar[tuple[Data, Assignment]]("inner loop")


def main() -> None:
    """Runs a command of p2pnet."""
    token_s, train, step = float(sys.argv.pop(1)), InnerLoop.train, InnerLoop._step

    async def noted_train(
        loop: InnerLoop, start: Any, peer: str, data: Data, assigned: Assignment, *rest: Any
    ) -> Any:
        _running.set((data, assigned))
        return await train(loop, start, peer, data, assigned, *rest)

    async def paced_step(
        loop: InnerLoop, passes: Iterator[int], count: int, progress: Progress
    ) -> bool:
        (_, targets), assigned = _running.get()
        rows = np.arange(*map(assigned.samples_in, (progress.steps, progress.steps + 1)))
        until = loop_time() + token_s * float(sample_lengths(targets[rows]).sum())
        if is_done := await step(loop, passes, count, progress):
            await asyncio.sleep(until - loop_time())
        return is_done

    with patch.multiple(InnerLoop, train=noted_train, _step=paced_step):
        cli.main()


if __name__ == "__main__":
    main()
