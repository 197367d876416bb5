"""A community needs training only if its mix differs from what a release was trained on."""

from __future__ import annotations

from pathlib import Path

import pytest
from community_club import founded
from job_swarm import data
from small_network import SMALL

pytestmark = pytest.mark.runs_on("virtual asyncio")
MANY = 14  # more than a descriptor names


@pytest.mark.medium
@pytest.mark.parametrize("count", [1, MANY])
async def test_only_a_changed_mix_or_model_needs_training(tmp_path: Path, count: int) -> None:
    async with founded(tmp_path, "a") as club:
        ann, ids = club.founder, []
        assert not await ann.needs_training("small"), "the mix is empty"
        for number in range(count + 1):
            rows = tuple(column[number : number + 8] for column in data())
            ids.append((await club.bob.register_data(f"rows{number}", rows))["dataset_id"])
        late, *ids = ids
        await ann.propose(add_data=ids)
        assert await ann.needs_training("small")
        await club.network.train(batch_size=8)
        await ann.propose(add_data=late)  # during the job, for all that the charter shows
        await ann.propose(release="latest", of="small", compare=False)
        assert await ann.needs_training("small")
        await ann.propose(remove_data=late)
        assert not await ann.needs_training("small")
        assert await ann.needs_training(await ann.submit(SMALL | {"name": "other"}))

        await ann.propose(add_data=f"{max(ids)}#weight=2")
        assert await ann.needs_training("small")
        await club.network.train(batch_size=8)
        await ann.propose(release="latest", of="small", compare=False)
        await ann.propose(release="v1", compare=False)
        assert not await ann.needs_training("small"), "a rollback is not undone"
        await club.bob.withdraw_data(max(ids))
        assert await ann.needs_training("small") == (count > 1)
