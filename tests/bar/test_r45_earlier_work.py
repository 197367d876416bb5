"""R45, for weights and files: a second thought loses nothing that the user had.

A network is trained and exported. A seed draws a run on wrong labels: fed by the program or by a
job in rounds, with an interruption, a killed node, and a restart of all. The run is repeated, and
so is the export. The short form has two seeds of each kind in CI; as written, 40.
"""

from __future__ import annotations

import asyncio
import random
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from job_swarm import BATCH, FedSwarm, data
from memory_client import InMemory
from memory_swarm import NOTICE_S
from scale import SCALE
from small_network import SMALL

from p2pnet.api import async_network
from p2pnet.errors import UsageError
from p2pnet.orchestrator.training.commits import Commits

pytestmark = [pytest.mark.runs_on("virtual asyncio"), pytest.mark.more]

SEEDS = range(40 if SCALE.as_written else 2)
KINDS: dict[str, dict[str, Any]] = {
    "attached": {},
    "rounds": {"rounds": {"steps": 3}, "cut_every": 3},
}
WRONG_EPOCHS, EPOCH_STEPS = 5, 7


async def switch_off(swarm: FedSwarm, peers: list[str], seconds: float) -> None:
    """Kills some nodes, and restarts them that long after the others have noticed."""
    for peer in peers:
        swarm.kill(peer)
    await asyncio.sleep(NOTICE_S + seconds)
    for peer in peers:
        swarm.restart(peer)
        swarm.nodes[peer].loop.enter(swarm._feed, swarm.nodes[peer])


async def run_story(path: Path, kind: str, seed: int) -> None:
    rng, file, (x, y) = random.Random(seed), path / "model.safetensors", data()
    async with FedSwarm(path / "swarm", "abcde") as swarm, InMemory(swarm, path) as client:
        network = await client.submit(SMALL | KINDS[kind])
        await network.train((x, y), batch_size=BATCH)
        good_step = (await network.status()).committed_step
        good_digest = (await network.export(file)).model_digest
        exported = file.read_bytes()

        stop_at = good_step + rng.randint(1, (WRONG_EPOCHS - 2) * EPOCH_STEPS)
        victim = rng.choice(sorted(swarm.nodes))
        train_wrongly = partial(
            network.train, (x, (y + 1) % 3), epochs=WRONG_EPOCHS, batch_size=BATCH, resume=True
        )

        def interrupt(step: int, loss: float) -> None:
            if step >= stop_at:
                raise InterruptedError

        with pytest.raises(InterruptedError):
            await train_wrongly(on_step=interrupt)
        await switch_off(swarm, [victim], rng.uniform(0, 60))
        await train_wrongly()
        await switch_off(swarm, list(swarm.nodes), 1)

        network = await client.network("small")
        assert await network.digest() != good_digest
        with suppress(UsageError):
            await network.export(file)
        assert file.read_bytes() == exported, "a file is lost"
        assert good_step in [row["step"] for row in await network.commits()], "weights are lost"
        await network.revert(good_step)
        assert await network.digest() == good_digest


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("kind", KINDS)
async def test_r45_earlier_work_stays(tmp_path: Path, kind: str, seed: int) -> None:
    await run_story(tmp_path, kind, seed)


@pytest.mark.parametrize("kind", KINDS)
async def test_mutant_that_names_no_start_of_a_run(tmp_path: Path, kind: str) -> None:
    with (
        mock.patch.object(Commits, "begin_run"),
        pytest.raises(AssertionError, match="weights are lost"),
    ):
        await run_story(tmp_path, kind, 0)


async def test_mutant_that_replaces_any_output(tmp_path: Path) -> None:
    with (
        mock.patch.object(async_network, "check_output"),
        pytest.raises(AssertionError, match="a file is lost"),
    ):
        await run_story(tmp_path, "attached", 0)
