"""A community with memory for one model trains, compares, releases and answers, week after week."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from unittest import mock

import pytest
from community_club import Club, hosted
from job_swarm import FedSwarm, ended
from released_models import MODEL_BYTES, TOKENS, X, model  # noqa: F401
from released_models import large_models as large_models

from p2pnet import AsyncNetwork
from p2pnet.base.tasks import cancel_all
from p2pnet.community.releases import release_pruning
from p2pnet.errors import RemoteError, UsageError
from p2pnet.graph import memory
from p2pnet.graph.frozen_graphs import merged_graph
from p2pnet.language import release_memory
from p2pnet.language.export.frozen_network import Merge
from p2pnet.orchestrator.displacement import RECLAIM_AFTER_S
from p2pnet.orchestrator.recovery import DISPLACED_RETRY_S
from p2pnet.training import job_memory
from p2pnet.training.adapter_plan import plan_adapter
from p2pnet.training.fine_tuning import FineTuning

pytestmark = [pytest.mark.runs_on("virtual asyncio", limit_s=7200), pytest.mark.more]

SAMPLES = TOKENS[:4], TOKENS[:4]
BACK_S = RECLAIM_AFTER_S + 2 * DISPLACED_RETRY_S


@asynccontextmanager
async def founded(
    path: Path, checkpoint: Path, trusted: str = "a", models: int = 1
) -> AsyncIterator[Club]:
    """Only the node a has room for any `models`."""
    async with FedSwarm(path, trusted) as swarm:
        club = Club(swarm, trusted)
        for name in trusted:
            size_bytes = round((models + 0.5) * MODEL_BYTES) if name == "a" else 0
            swarm[name].advertised_bytes = swarm[name]._memory_bytes = size_bytes
            await restart(club, name)
        club.network = await club.founder.import_model(checkpoint, name="lm", weights="int4")
        yield club


async def restart(club: Club, name: str) -> None:
    node = club.swarm[name]
    await club.kill(name)
    club.swarm.restart(node.peer_id)
    node.loop.enter(club.swarm._feed, node)


async def train(club: Club, name: str) -> AsyncNetwork:
    adapter = await club.network.adapter(2, rounds=2, name=name)
    await adapter.begin_job(SAMPLES, batch_size=4, validation=SAMPLES)
    assert (await asyncio.wait_for(ended(adapter), 300))["state"] == "done"
    return adapter


async def release(club: Club, name: str) -> None:
    await train(club, name)
    await club.founder.propose(release="latest", of=name, compare=False)


async def ask(club: Club, name: str) -> None:
    await (await club.bob.network(name))(X)


@pytest.mark.parametrize(
    ("trusted", "weeks"), [("a", 2), pytest.param("abc", 6, marks=pytest.mark.release)]
)
async def test_every_week_is_compared_and_released(
    model: Path,  # noqa: F811
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
    trusted: str,
    weeks: int,
) -> None:
    async with founded(tmp_path, model, trusted) as club:
        for week in range(weeks):
            plan = await plan_adapter(club.founder.session, "lm", FineTuning.parse("r=2"))
            assert plan.keys() & {"error", "release_warning", "displaces"} == {"displaces"}
            await train(club, name := f"week{week}")
            comparison = (await club.founder.propose(release="latest", of=name))["comparison"]
            assert comparison["candidate"]
            assert comparison["current" if week else "base"]
            await ask(club, "club")
            assert await hosted(club) == {f"{name}-1"}
        for node in reversed(trusted):
            await restart(club, node)
            await asyncio.sleep(BACK_S)
            assert await hosted(club) == {f"{name}-1"}
            assert (await club.network.status()).state == "stored"
        await club.founder.propose(release="v1", compare=False)
        await ask(club, "club")
        assert "lacks the decision" not in caplog.text


async def test_the_current_release_gives_way_only_when_idle_and_returns(
    model: Path,  # noqa: F811
    tmp_path: Path,
) -> None:
    async with founded(tmp_path, model) as club:
        await release(club, "first")
        current = await club.bob.network("club")
        term = (await current.status()).term
        with pytest.raises(RemoteError, match="another model has its memory"):
            await ask(club, "lm")  # only governors displace the current release

        async def chat() -> None:
            while True:
                await current(X)
                await asyncio.sleep(3)

        await current(X)
        chatting = asyncio.ensure_future(chat())
        with pytest.raises(UsageError, match="the memory of first-1, still in use"):
            await train(club, "second")
        assert not chatting.done()
        await cancel_all([chatting])
        assert (await current.status()).term == term

        unused = await club.network.adapter(2, rounds=2, name="third")
        assert await hosted(club) == {"third"}
        await asyncio.sleep(BACK_S)
        assert await hosted(club) == {"first-1"}
        await unused.begin_job(SAMPLES, batch_size=4)
        await current(X)  # waits for the job
        assert (await unused.job())["state"] == "done"


async def test_the_base_model_goes_before_the_current_release(
    model: Path,  # noqa: F811
    tmp_path: Path,
) -> None:
    async with founded(tmp_path, model, models=2) as club:
        await release(club, "first")
        assert await hosted(club) == {"lm", "first-1"}
        second = await club.network.adapter(2, rounds=2, name="second")
        assert await hosted(club) == {"second", "first-1"}
        long_packs = mock.Mock(return_value=2 * MODEL_BYTES)
        with mock.patch.multiple(job_memory, host_bytes=long_packs, least_memory_bytes=long_packs):
            await second.begin_job(SAMPLES, batch_size=4)
        assert await hosted(club) == {"second"}
        assert (await ended(second))["state"] == "done"
        await second.cancel()
        await asyncio.sleep(BACK_S)
        assert await hosted(club) == {"lm", "first-1"}


async def test_plan_and_train_warn_of_a_release_that_will_not_fit(
    model: Path,  # noqa: F811
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with founded(tmp_path, model) as club:
        with mock.patch.object(release_memory, "release_bytes", return_value=2 * MODEL_BYTES):
            plan = await plan_adapter(club.founder.session, "lm", FineTuning.parse("r=2"))
            adapter = await club.network.adapter(2)
        assert "`p2pnet join --memory 2.2GiB`" in plan["release_warning"]
        assert plan["release_warning"] in caplog.text
        merged = merged_graph(await adapter.graph(), "release")
        assert release_memory.release_bytes(await adapter.graph()) == memory.host_bytes(merged)


async def test_an_old_candidate_is_deleted_with_the_next_one(
    model: Path,  # noqa: F811
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with founded(tmp_path, model) as club:
        await train(club, "week")
        for name in ("old", "new"):
            await club.founder.propose(release="latest", of="week", name=name, compare_only=True)
        assert "never released" not in caplog.text
        with mock.patch.object(release_pruning, "LAPSE_MS", -(10**9)):  # both are old now
            await club.founder.propose(release="latest", of="week", name="new", compare=False)
        await asyncio.sleep(BACK_S)
        assert {row["name"] for row in await club.bob.networks()} == {"lm", "week", "new"}


async def test_a_release_without_room_is_refused_before_merging(
    model: Path,  # noqa: F811
    tmp_path: Path,
) -> None:
    async with founded(tmp_path, model) as club:
        await train(club, "week")
        club.swarm["a"].advertised_bytes = club.swarm["a"]._memory_bytes = MODEL_BYTES // 2
        await restart(club, "a")
        with (
            mock.patch.object(Merge, "state", side_effect=AssertionError),
            pytest.raises(UsageError, match="would make room for week-1"),
        ):
            await club.founder.propose(release="latest", of="week")
