"""An interrupted run says how to go on, and following that advice does what it says."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from job_swarm import FedSwarm, User, submitted

from p2pnet import AsyncNetwork
from p2pnet.errors import UnreachableError

pytestmark = pytest.mark.runs_on("virtual asyncio")

EPOCHS = 40
DATA = np.random.default_rng(0).standard_normal((16, 6), np.float32), np.arange(16) % 3
OPTIONS: dict[str, Any] = {"epochs": EPOCHS, "batch_size": 4}
ROUNDS: dict[str, Any] = {"rounds": {"steps": 4}, "cut_every": 4}


async def advice(network: AsyncNetwork, **options: Any) -> list[str]:
    """What a run says when it is interrupted after its second epoch."""
    said: list[str] = []

    def interrupt(row: dict[str, Any]) -> None:
        if row["epoch"] == 2:
            said.clear()
            raise asyncio.CancelledError

    with pytest.raises(asyncio.CancelledError):
        await network.train(DATA, on_epoch=interrupt, on_notice=said.append, **OPTIONS, **options)
    return said


@pytest.mark.parametrize(
    ("settings", "options", "words"),
    [
        ({}, {"resume": True}, "at the sample where small stopped, run the same command"),
        ({}, {}, "starts all epochs over"),
        (ROUNDS, {"resume": True}, "with the interrupted epoch, run the same command"),
        (ROUNDS, {}, "run the same command without --again"),
        (ROUNDS, {"resume": True, "schedule": "cosine"}, "with --again, the same command starts"),
    ],
)
async def test_the_advice_is_true(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    settings: dict[str, Any],
    options: dict[str, Any],
    words: str,
) -> None:
    monkeypatch.setattr(User, "runs", tmp_path / "runs", raising=False)
    async with FedSwarm(tmp_path, "a") as swarm:
        network = await submitted(swarm, **settings)
        [said] = await advice(network, **options)
        assert words in said
        options = options | {"resume": "with --again, the same" not in said}
        rows = await network.train(DATA, on_epoch=lambda _: False, **OPTIONS, **options)
        assert (rows[0]["epoch"] == 1) == ("starts all epochs over" in said)


async def test_a_job_that_could_not_be_stopped_is_named(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def unreachable() -> None:
        raise UnreachableError("no orchestrator")

    async with FedSwarm(tmp_path, "a") as swarm:
        network = await submitted(swarm, **ROUNDS)
        monkeypatch.setattr(network, "stop_job", unreachable)
        assert "may still be running: `p2pnet stop small`" in (await advice(network))[-1]
