"""A scorer sends only what follows the cached prefix, and everything once its session is lost."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from p2pnet.client.inference.routing import TokenChunk, TransientError
from p2pnet.client.inference.scoring import SampleScorer
from p2pnet.graph.catalogue.losses_and_optimizers import IGNORED

pytestmark = pytest.mark.runs_on("virtual asyncio")


class SummingHost:
    """Stands in for a router. A token's loss is the sum of the tokens so far."""

    def __init__(self, state_bytes: int) -> None:
        self.graph = SimpleNamespace(name="model", part_tokens=8, inputs=["x"])
        self.graph.vnodes, self.graph.fixed_bytes = lambda: ["layer"], lambda vnode: state_bytes
        self.cached: list[int] = []
        self.positions: list[int] = []

    async def try_once(self, inputs: Any, chunk: TokenChunk, after_step: int) -> Any:
        self.positions.append(chunk.position)
        if chunk.position > len(self.cached):
            raise TransientError("evicted")
        self.cached[chunk.position :] = inputs["x"][0]
        sums = np.cumsum(self.cached)[chunk.position :]
        return sums[np.array(chunk.targets) != IGNORED, None]

    async def wait_to_retry(self, patience: Any, error: TransientError) -> None:
        pass


@pytest.mark.parametrize(("state_bytes", "positions"), [(0, [0, 2, 1, 2, 0]), (1, [0, 0, 0, 0])])
async def test_a_prefix_is_reused(state_bytes: int, positions: list[int]) -> None:
    host = SummingHost(state_bytes)
    scorer = SampleScorer(host, 0, reuses_prefix=True)

    async def losses(*tokens: int) -> Any:
        scores = await scorer.score(np.array(tokens), np.array([IGNORED, IGNORED, 0, 0]))
        return scores[:, 0].tolist()

    assert await losses(1, 2, 3, 4) == await losses(1, 2, 3, 4) == [6, 10]
    assert await losses(1, 5, 3, 4) == [9, 13]
    host.cached.clear()
    assert await losses(1, 5, 3, 4) == [9, 13]
    assert host.positions == positions
