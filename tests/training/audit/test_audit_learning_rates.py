"""A learning rate applies from its run on, in training and in audits alike."""

from __future__ import annotations

import asyncio
import math
from pathlib import Path
from typing import Any

import pytest
from job_swarm import BATCH, SEED, FedSwarm, data, ended, submitted
from small_network import SMALL, trained_by_torch

from p2pnet.data.datasets import batches
from p2pnet.errors import UsageError
from p2pnet.log.jobs import DONE
from p2pnet.training.jobs import JobOptions

pytestmark = pytest.mark.runs_on("virtual asyncio")


@pytest.mark.parametrize("changes", [{}, {"replicas": 2}, {"check": "auto"}], ids=str)
@pytest.mark.more
@pytest.mark.ci_cases("{}", "{'check': 'auto'}")
async def test_learning_rate_applies_from_its_run_on(
    tmp_path: Path, changes: dict[str, Any]
) -> None:
    """Attached runs and jobs match torch despite failures, and an audit reproduces them."""
    x, y = data()
    fed = [*batches(x, y, BATCH, SEED, 1)]
    half, third = (SMALL["optimizer"]["lr"] * factor for factor in (0.5, 0.3))
    job: JobOptions = {"batch_size": BATCH, "seed": SEED}
    async with FedSwarm(tmp_path, "abcdef") as swarm:
        network = await submitted(swarm, **changes)

        async def lose(who: str, step: int) -> None:
            """Kills the orchestrator, or a host, once that step is decided."""
            await swarm.until(
                lambda: any(event["step"] >= step for event in swarm.emitted("decided"))
            )
            status = await network.status()
            hosts = {location.host for location in status.locations} - {status.orchestrator}
            swarm.kill(status.orchestrator if who == "orchestrator" else min(hosts))

        await network.train(fed)
        for bad in (-1.0, math.nan, math.inf):
            with pytest.raises(UsageError, match="a learning rate is"):
                await network.train(fed, lr=bad)
        death = asyncio.create_task(lose("orchestrator", 9))
        await network.train(fed, lr=third)
        await death
        await network.train(fed)  # the rate persists
        await network.begin_job((x, y), **job, lr=half, schedule="step:2:0.5")
        await lose("host", 3 * len(fed) + 2)
        assert (await ended(network))["state"] == DONE
        await network.begin_job((x, y), **job)
        assert (await ended(network))["state"] == DONE
        rates = [1.0] * 7 + [0.3] * 14 + [0.5, 0.5, 0.25, 0.25, 0.125, 0.125, 0.0625] + [0.5] * 7
        assert await network.digest() == trained_by_torch(fed * 5, rates)
        found = await network.audit(fed * 5, commits=(0, len(rates)))
        assert (found.verdict, found.after_step, found.step) == ("same", 0, len(rates))
