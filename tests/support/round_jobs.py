"""A learnable dataset, and jobs that train on it in rounds."""

from __future__ import annotations

from typing import Any

import numpy as np
from job_swarm import FedSwarm, ended, submitted
from memory_swarm import commits_of

from p2pnet import AsyncNetwork
from p2pnet.log.jobs import DONE

ROUND, BATCH, EPOCHS = 5, 16, 4
SAMPLES = 96
STEPS = EPOCHS * SAMPLES // BATCH
ROUNDS: dict[str, Any] = {"rounds": {"steps": ROUND}, "cut_every": ROUND}


def data() -> tuple[Any, Any]:
    """Three classes that a network can learn."""
    rng = np.random.default_rng(1)
    y = rng.integers(0, 3, SAMPLES)
    x = rng.standard_normal((SAMPLES, 6)).astype(np.float32)
    x[np.arange(SAMPLES), y] += 3
    return x, y


async def start_job(swarm: FedSwarm, *, check: str = "off", **options: Any) -> AsyncNetwork:
    network = await submitted(swarm, **ROUNDS, check=check)
    steps = await network.begin_job(data(), epochs=EPOCHS, batch_size=BATCH, **options)
    assert steps == STEPS
    return network


async def assert_job_succeeds(swarm: FedSwarm, network: AsyncNetwork) -> None:
    """Asserts that the job succeeds, with one commit per round, and has learned the data."""
    job = await ended(network)
    assert (job["state"], job["step"]) == (DONE, STEPS)
    assert job["model_digest"] == await network.digest()
    steps = [*range(0, STEPS, ROUND), STEPS]
    assert commits_of(await swarm.log_of(network.info.network_id)) == steps
    x, y = data()
    assert (np.asarray(await network(x)).argmax(1) == y).mean() > 0.8
