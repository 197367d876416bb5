"""Training data reaches machines that nobody has invited only if its owner allows that."""

from __future__ import annotations

from pathlib import Path

import pytest
from job_swarm import data
from node_users import public_swarm, user_of
from paced_rounds import lab
from packed_rounds import texts
from small_network import SMALL

from p2pnet.client import datasets
from p2pnet.errors import UsageError
from p2pnet.log.jobs import begun
from p2pnet.training.data.strangers import excludes_strangers
from p2pnet.training.data.training_data import TrainingData

pytestmark = pytest.mark.runs_on("virtual asyncio")


@pytest.mark.medium
async def test_a_public_swarm_refuses_own_data_until_its_owner_agrees(tmp_path: Path) -> None:
    async with public_swarm(tmp_path, "ae") as swarm:
        ann, (x, y) = user_of(swarm, "a"), data()
        ann.session.allows_strangers = False
        network = await ann.submit(SMALL)
        for send in (
            lambda: ann.register_data("staff", (x, y)),
            lambda: network.register_data((x, y)),
            lambda: network.begin_job((x, y)),
            lambda: network.fine_tune((x, y)),
            lambda: network.train([(x, y)]),
            lambda: network.train("digits:train", validation=(x, y)),
            lambda: network.train_step(x, y),
        ):
            with pytest.raises(UsageError, match="--allow-strangers"):
                await send()
        assert await ann.datasets(internal=True) == []
        await ann.register_data("built-in", "digits:test")

        ann.session.allows_strangers = True
        await ann.register_data("staff", (x, y))
        ann.session.allows_strangers = False
        assert await network.begin_job("staff")  # she has agreed for this dataset


@pytest.mark.more
@pytest.mark.parametrize("is_allowed", [False, True])
async def test_only_invited_machines_get_data_outside_the_mix(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, is_allowed: bool
) -> None:
    async with lab(tmp_path, invited="x") as (swarm, base):
        stranger, session = swarm.add("s", ip="9.9.9.9"), base._client.session
        adapter = await base.adapter(2, rounds=1)
        await adapter.train(texts(8), batch_size=4)  # the stranger is at work already
        session.allows_strangers = is_allowed
        await adapter.train(texts(24), batch_size=4)

        status = await adapter.status()
        dataset, _ = await datasets.existing(session, begun(status.job.begin).dataset)
        assert stranger.store.has(dataset.about.shards[0].hex()) == is_allowed
        assert swarm["x"].store.has(dataset.about.shards[0].hex())
        assert ("invited machines train it" in caplog.text) != is_allowed
        assert not await excludes_strangers(session, TrainingData("digits:train[:10]"))
