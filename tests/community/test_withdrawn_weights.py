"""Weights that have learned withdrawn data are not built on, and governors delete them at once.

R41 has the whole story; these are its refusals, and what differs with several governors.
"""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest
from community_club import Club, founded
from data_contributions import contribute, example
from scripted_model import published

from p2pnet.client.log_reading import history_of
from p2pnet.dashboard.governing.actions import Prune
from p2pnet.errors import NotFoundError, UsageError
from p2pnet.training.commits import lost_states

pytestmark = [pytest.mark.runs_on("virtual asyncio"), pytest.mark.more]

JOB = {"epochs": 1, "rehearsal": 0}


async def taught(club: Club, path: Path) -> Any:
    """Releases an adapter that has learned Bob's example and the founder's. Returns the base."""
    published(path / "model", layers=1)
    base = await club.founder.import_model(path / "model", name="lm")
    for author, reply in ((club.bob, "secret"), (club.founder, "public")):
        await club.founder.propose(add_data=await contribute(author, example(f"{reply}?", reply)))
    await club.founder.propose(release="latest", of=await base.fine_tune(**JOB), compare=False)
    return base


def fates(rows: list[dict[str, Any]]) -> dict[str, str | None]:
    return {row["name"]: row["stays"] for row in rows}


async def test_nothing_builds_on_them(tmp_path: Path) -> None:
    async with founded(tmp_path, "a") as club:
        founder, base = club.founder, await taught(club, tmp_path)
        adapter, current = await founder.network("lm-adapter"), await founder.network("club")
        merged = await adapter.merge(name="merged")
        told = await club.bob.withdraw_data()
        assert (told["releases"], told["networks"]) == (["club@v1"], ["lm-adapter", "merged"])
        for attempt in (
            lambda: adapter.fine_tune(**JOB),
            adapter.begin_job,
            lambda: base.fine_tune(name="lm-adapter", **JOB),
            lambda: adapter.merge(name="again"),
            lambda: merged.adapter(2),
            lambda: founder.propose(release="latest", of=adapter, name="again", compare=False),
        ):
            with pytest.raises(
                UsageError, match=r"withdrawn, so it cannot be .*train lm --adapter"
            ):
                await attempt()
        for start in (base, current, merged):
            assert (await start.fine_tune(**JOB)).name == "lm-adapter-2"
        assert fates(await founder.prune(withdrawn=True)) == {
            "lm-adapter": "the current release was made from it",
            current.name: "it is the current release, until one without that data is trained and "
            "released",
            "merged": None,
        }
        with pytest.raises(NotFoundError, match="'lm' is not among the weights"):
            await founder.prune("lm", withdrawn=True)
        with pytest.raises(UsageError, match="only its governors"):
            await club.bob.prune(withdrawn=True)


async def test_pruning_deletes_the_start_of_the_last_run_too(tmp_path: Path) -> None:
    async with founded(tmp_path, "a") as club:
        founder, base = club.founder, await taught(club, tmp_path)
        tuned = await base.fine_tune(name="twice", seed=1, **JOB)
        await tuned.fine_tune([example("other?", "fine")], epochs=3, rehearsal=0)
        start = (await history_of(founder.session, tuned.info)).commits.run_start
        learned = {vnode: ref for vnode, ref in start.states.items() if "adapter" in vnode}
        assert start.step
        assert not await lost_states(founder.session, learned, "")
        await club.bob.withdraw_data()
        assert fates(await founder.prune("twice", withdrawn=True)) == {"twice": None}
        await asyncio.sleep(60)
        assert sorted(await lost_states(founder.session, learned, "")) == sorted(learned) != []


async def test_signatures_of_the_next_release_suffice(tmp_path: Path) -> None:
    async with founded(tmp_path, "a") as club:
        ann, bob, base = club.founder, club.bob, await taught(club, tmp_path)
        first = (await ann.network("club")).name
        await bob.sign((await ann.propose(add_governors=bob.owner().peer_id, threshold=2))["id"])
        second = await base.fine_tune(name="second", seed=1, **JOB)
        proposal = await ann.propose(release="latest", of=second, name="late", compare=False)
        await bob.withdraw_data()
        with pytest.raises(UsageError, match="late has learned data that was withdrawn"):
            await bob.sign(proposal["id"], compare=False)

        proposal = await ann.propose(
            release="latest", of=await base.fine_tune(**JOB), compare=False
        )
        await bob.sign(proposal["id"], compare=False)
        names = ["lm-adapter", first, "second", "late"]
        assert all(
            "must run this too" in why for why in fates(await bob.prune(withdrawn=True)).values()
        )
        for _ in range(2):
            assert fates(await ann.prune(withdrawn=True, dry_run=True)) == dict.fromkeys(names)
        assert fates((await Prune(networks=names).run(ann))["networks"]) == dict.fromkeys(names)
        assert await ann.prune(withdrawn=True) == []


async def test_listed_network_waits_for_signatures(tmp_path: Path) -> None:
    async with founded(tmp_path, "a") as club:
        ann, bob, base = club.founder, club.bob, await taught(club, tmp_path)
        own = [
            row["dataset_id"]
            for row in await ann.datasets()
            if row["in_mix"] and row["by_governor"]
        ]
        await ann.propose(
            release="latest", of=await base.fine_tune(own, name="clean", **JOB), compare=False
        )
        await bob.sign((await ann.propose(add_governors=bob.owner().peer_id, threshold=2))["id"])
        assert (await bob.withdraw_data())["current_release"] is None
        for _ in range(2):
            stays = fates(await ann.prune(withdrawn=True))["lm-adapter"]
            (proposal,) = await bob.proposals()
            assert f"signed {proposal['id']}" in stays
        await bob.sign()
        assert await ann.prune(withdrawn=True) == [
            {"number": None, "name": "lm-adapter", "stays": None}
        ]


async def test_they_are_named_for_each_part_that_is_withdrawn(tmp_path: Path) -> None:
    async with founded(tmp_path, "a") as club:
        published(tmp_path / "model", layers=1)
        base = await club.founder.import_model(tmp_path / "model", name="lm")
        facts = [example(f"{word}?", word) for word in ("one", "two", "three")]
        rest = (await club.bob.register_data("facts", facts))["dataset_id"]
        await club.founder.propose(add_data=rest)
        await base.fine_tune(**JOB)
        for examples in ([0], [0], None):
            told = await club.bob.withdraw_data(rest, examples=examples)
            assert told["networks"] == ["lm-adapter"]
            rest = told["datasets"][0]["remainder"]
