"""Dropped networks can be cancelled, and what was pruned or dropped does not come back."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from community_club import UNUSED_S, Club, founded, release
from released_models import TOKENS, model  # noqa: F401

from p2pnet.client import datasets
from p2pnet.community.releases import stored_comparisons
from p2pnet.dashboard.community_poller import CommunityPoller
from p2pnet.dashboard.watcher import Board
from p2pnet.errors import NotFoundError, UsageError
from p2pnet.orchestrator.stored_networks import FINISHED_S
from p2pnet.training.quality.comparison_text import QUESTION_KINDS

pytestmark = [pytest.mark.runs_on("virtual asyncio"), pytest.mark.more]


async def release_adapters(club: Club, checkpoint: Path) -> None:
    """Releases week1 and week2 with a comparison each, and waits until week1 is stored."""
    founder = club.founder
    base = await founder.import_model(checkpoint, name="lm")
    counts = dict.fromkeys(QUESTION_KINDS, dict.fromkeys(("asked", "before", "gained", "lost"), 0))
    for week in (1, 2):
        adapter = await base.adapter(2, lr=0.01 * week, name=f"week{week}")
        await adapter.train((TOKENS[:4], TOKENS[:4]), batch_size=4)
        await founder.propose(release="latest", of=adapter, compare=False)
        row = {"drift": None, "worse": [], **counts}
        digest = club.swarm.community.release.model_digest
        for against in ("other", "lm"):  # the second replaces the first
            compared = row | {"against": against}
            await stored_comparisons.store(founder.session, founder.owner(), digest, compared)
    await asyncio.sleep(UNUSED_S + FINISHED_S)


async def internal_datasets(club: Club) -> list[str]:
    held, _ = await datasets.stored_datasets(club.founder.session)
    return sorted(each.about.name.partition("-")[0] for each, _ in held.values() if each.about.name)


async def test_pruning_deletes_a_release_whole_and_names_its_origin(
    tmp_path: Path,
    model: Path,  # noqa: F811
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with founded(tmp_path, "a") as club:
        await release_adapters(club, model)
        founder = club.founder
        assert await internal_datasets(club) == sorted(
            ["adapter", "comparison"] * 2 + ["tokenizer"] * 3
        )
        await founder.prune("v1")
        assert "v1 was made from week1, whose weights stay" in caplog.text
        assert await internal_datasets(club) == ["adapter", "comparison", "tokenizer", "tokenizer"]
        await (await club.bob.network("club")).export(tmp_path / "adapter")
        for step in ("latest", 1):
            with pytest.raises(UsageError, match="released as v1, which is pruned"):
                await founder.propose(release=step, of="week1", compare=False)

        week1 = await founder.network("week1")
        with pytest.raises(UsageError, match="must first `p2pnet propose --drop`"):
            await week1.cancel()
        await asyncio.sleep(UNUSED_S + FINISHED_S)
        await founder.propose(drop="week1")
        assert (await week1.status()).state == "stored"
        await week1.cancel()
        assert "week1" not in {row["name"] for row in await club.bob.networks()}


async def test_handover_leaves_a_dropped_network_behind(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with founded(tmp_path, "a") as club:
        founder, heir = club.founder, club.bob
        for number in (1, 2, 3):
            await release(club, f"w{number}", 0.01 * number)
        dropped = (await founder.network("w1")).info.network_id
        await founder.propose(drop="w1")
        await founder.prune("v2")
        await founder.propose(
            add_governors=heir.owner().peer_id, remove_governors=founder.owner().peer_id
        )
        assert "w1 was dropped, so it does not move" in caplog.text
        moved = {row["name"] for row in (await heir.sign())["migrated"]}
        assert moved == {"small", "w1-7", "w2", "w3", "w3-7"}
        assert dropped not in (await heir.charter())["networks"]


@pytest.mark.parametrize("stays_trusted", [False, True])
async def test_node_that_missed_a_pruning_does_not_bring_it_back(
    tmp_path: Path, stays_trusted: bool
) -> None:
    async with founded(tmp_path, "abc") as club:
        founder, sleeper = club.founder, club.swarm["c"]
        for number in (1, 2):
            await release(club, f"w{number}", 0.01 * number)
        await club.kill("c")
        await founder.prune("v1")
        if stays_trusted:
            club.swarm.restart(sleeper.peer_id)
            await club.replace(remove="ab")
        else:
            await club.replace(add="x", remove="abc")
        await club.kill("ab")
        if not stays_trusted:
            club.swarm.restart(sleeper.peer_id)
        await asyncio.sleep(UNUSED_S)
        assert "w1-7" not in {row["name"] for row in await founder.migrate()}
        assert [row["pruned"] for row in await club.bob.releases()] == [True, False]
        shown = await CommunityPoller(club.bob.session, Board())._decisions(club.swarm.community)
        assert [row["pruned"] for row in shown["releases"]] == [False, True]
        with pytest.raises(NotFoundError, match="club@v1 was pruned, so"):
            await club.bob.network("club@v1")
