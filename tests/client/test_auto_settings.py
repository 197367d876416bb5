"""`submit` gives replicas data-parallel shards if the spec leaves them open, or says why not."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from memory_client import InMemory
from memory_swarm import MemorySwarm
from small_network import SMALL

from p2pnet.client.auto_settings import explain
from p2pnet.graph.spec import load_spec

pytestmark = pytest.mark.runs_on("virtual asyncio")

WEIGHTED = {"loss": {**SMALL["loss"], "config": {"weight": [1.0, 2.0, 3.0]}}}


@pytest.mark.parametrize(
    ("settings", "lanes", "warning"),
    [
        ({}, 2, ""),
        ({"micro_batches": 4}, 2, ""),
        ({"lanes": 1}, 1, ""),
        pytest.param({"check": "auto"}, 1, ""),
        ({"micro_batches": 3}, 1, "micro_batches=3 cannot be divided"),
        ({"replicas": "auto"}, 1, "set `lanes: 2`"),
        (WEIGHTED, 1, "may change its results"),
    ],
    ids=str,
)
async def test_replicas_share_each_step(
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
    settings: dict[str, Any],
    lanes: int,
    warning: str,
) -> None:
    spec = {**SMALL, "replicas": 2, **settings}
    async with MemorySwarm(tmp_path, "ab") as swarm, InMemory(swarm, tmp_path) as client:
        network = await client.submit(spec)
        graph = await network.graph()
        assert graph.lanes == lanes
        assert ("`lanes: 2`" in "".join(explain(load_spec(spec), graph))) == (lanes == 2)
        assert ("only one replica" in caplog.text) == bool(warning)
        assert warning in caplog.text
        assert (await client.submit(spec, exist_ok=True)).info.network_id == network.info.network_id
        await network.train_step(np.ones((8, 6), np.float32), np.zeros(8, np.int64))
