"""Communities whose machines take virtual time for each step."""

from __future__ import annotations

from contextlib import asynccontextmanager
from typing import Any

from invited_machines import claim, invite
from job_swarm import FedSwarm, ended
from objective_jobs import imported
from packed_rounds import data as tokens
from packed_rounds import packed, slow_down
from rounding_emulation import emulate_rounding

from p2pnet import AsyncNetwork
from p2pnet.log.jobs import DONE

EPOCHS, BATCH = 4, 4


async def start(swarm: FedSwarm, epochs: int = EPOCHS, **options: Any) -> AsyncNetwork:
    """Starts a language model's job on machines that need a second for a step."""
    await emulate_rounding(swarm)
    for node in swarm.nodes.values():
        slow_down(node, 1.0)
    network = await packed(swarm)
    await network.begin_job(tokens(), epochs=epochs, batch_size=BATCH, **options)
    return network


async def succeeds(network: AsyncNetwork) -> None:
    job = await ended(network)
    assert (job["state"], job["model_digest"]) == (DONE, await network.digest())


@asynccontextmanager
async def lab(path, trusted="a", invited="xyz", pass_s=2.0):
    async with imported(path, trusted + invited, trusted=trusted) as (swarm, base):
        secret = await invite(swarm, len(invited))
        for name in invited:
            await claim(swarm, secret, name)
        for node in swarm.nodes.values():
            slow_down(node, pass_s)
        yield swarm, base
