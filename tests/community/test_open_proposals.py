"""With several signers, accepted data accumulates, and nothing is displaced silently."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from charter_club import User
from data_contributions import Members, community, contribute, example
from job_swarm import data

from p2pnet.community.charters import data_proposals
from p2pnet.community.charters.charter_text import proposal_text
from p2pnet.errors import UsageError
from p2pnet.records.community import Community
from p2pnet.records.member_keys import fingerprint

pytestmark = pytest.mark.runs_on("virtual asyncio")


@asynccontextmanager
async def governed_by_two(path: Path, threshold: int = 2) -> AsyncIterator[Members]:
    """Ann and Bob govern, and Eve has contributed the datasets a, b and c."""
    async with community(path) as club:
        row = await club.propose(add_governors=club.bob.owner().peer_id, threshold=threshold)
        if row["missing"]:
            await club.bob.sign()
        club.swarm.adopt(Community.of(club.ann.session.lists.newest(club.charter).service))
        for number, name in enumerate("abc"):
            await club.eve.register_data(name, tuple(each[number:] for each in data()))
        yield club


async def proposes(user: User, **changes: Any) -> Any:
    await asyncio.sleep(1)  # a proposal's version is its time
    return await user.propose(**changes)


def added(row: Any) -> str:
    return "".join(sorted(each["name"] for each in row["data"].values()))


async def test_one_signature_decides_all_accepted_data(tmp_path: Path) -> None:
    async with governed_by_two(tmp_path) as club:
        for name in ("a#weight=2", "b", "c"):
            assert not (await proposes(club.ann, add_data=name))["displaces"]
        [row] = await club.bob.proposals()
        assert (added(row), row["accumulates_for"]) == ("abc", [club.ann.owner().peer_id])
        assert (await club.bob.sign(row["id"]))["stage"] == "decided"
        terms = await club.bob.charter()
        assert (len(terms["datasets"]), len(terms["weights"])) == (3, 1)
        assert not await club.bob.proposals()


async def test_a_signature_covers_only_what_its_governor_saw(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with governed_by_two(tmp_path) as club:
        seen = await proposes(club.ann, add_data="a")
        grown = await proposes(club.ann, add_data="b")
        with pytest.raises(UsageError, match="several proposals are open"):
            await club.bob.sign()
        own = await proposes(club.bob, add_data="c")
        assert (added(own), own["displaces"]) == ("c", [grown["title"]])
        assert added(await club.bob.sign(seen["id"])) == "a"
        assert f"this displaces {grown['id']} (2 changes of the mix)" in caplog.text


async def test_accepting_data_leaves_another_proposal_open(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with governed_by_two(tmp_path) as club:
        other = await proposes(club.ann, verifiers=2)
        for name in "abc":
            await proposes(club.ann, add_data=name)
        accepted, listed = await club.bob.proposals()
        assert (added(accepted), listed["id"]) == ("abc", other["id"])
        assert f"    deciding it displaces {accepted['title']}" in proposal_text(listed)
        assert "this displaces" not in caplog.text
        await proposes(club.ann, verifiers=3)
        assert f"this displaces {other['id']} (a change of verifiers)" in caplog.text


async def test_data_that_is_objected_to_or_removed_does_not_accumulate(tmp_path: Path) -> None:
    async with governed_by_two(tmp_path) as club:
        await club.bob.object_to((await proposes(club.ann, add_data="a"))["id"], "it is wrong")
        assert added(await proposes(club.ann, add_data=["b", "c"])) == "bc"
        assert added(await proposes(club.ann, remove_data="b")) == "c"
        assert added(await proposes(club.ann, add_data="a")) == "ac"


async def test_a_slow_proposal_keeps_data_that_was_accepted_meanwhile(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with governed_by_two(tmp_path, threshold=1) as club:
        prepare = data_proposals.mix_changes

        async def slowly(*args: Any) -> dict[str, float]:
            monkeypatch.setattr(data_proposals, "mix_changes", prepare)
            changes = await prepare(*args)
            await proposes(club.bob, add_data="b")
            return changes

        monkeypatch.setattr(data_proposals, "mix_changes", slowly)
        await proposes(club.ann, add_data="a")
        assert len((await club.ann.charter())["datasets"]) == 2


@pytest.mark.parametrize("is_objected", [False, True])
async def test_a_corrected_accept_cannot_be_signed(tmp_path: Path, is_objected: bool) -> None:
    async with governed_by_two(tmp_path) as club:
        eve = club.eve.owner().peer_id  # so two of three must sign
        row = await proposes(club.ann, add_governors=eve)
        await club.bob.sign(row["id"], fingerprints=fingerprint(eve))
        club.swarm.adopt(Community.of(club.ann.session.lists.newest(club.charter).service))
        facts = await contribute(club.bob, example("a", "yes"), example("b", "wrong"))
        whole = await proposes(club.ann, add_data=facts)
        if is_objected:  # it then no longer accumulates, but Bob could still decide it
            await club.eve.object_to(whole["id"], "b is wrong")
        part = await proposes(club.ann, add_data=f"{facts}#without=1")
        assert [row["id"] for row in await club.bob.proposals()] == [part["id"]]
        assert not part["displaces"]
        with pytest.raises(UsageError, match="its proposer has withdrawn it"):
            await club.bob.sign(whole["id"])
        assert (await club.bob.sign())["stage"] == "decided"


async def test_an_open_accept_is_taken_back(tmp_path: Path) -> None:
    async with governed_by_two(tmp_path) as club:
        both = await proposes(club.ann, add_data=["a", "b"])
        await proposes(club.ann, remove_data="b")
        assert list(map(added, await club.bob.proposals())) == ["a"]
        with pytest.raises(UsageError, match="withdrawn"):
            await club.bob.sign(both["id"])
        row = await proposes(club.ann, remove_data="a")
        assert row["stage"] == "withdrawn"
        assert "has withdrawn it" in list(proposal_text(row))[-1]
        assert await club.bob.proposals() == []
        assert [row["state"] for row in await club.ann.datasets()] == [
            "proposed",
            "proposed",
            "new",
        ]


async def test_a_withdrawn_proposal_leaves_no_earlier_version_open(tmp_path: Path) -> None:
    async with governed_by_two(tmp_path) as club:
        other = await proposes(club.ann, verifiers=2)
        await proposes(club.ann, add_data="a")
        grown = await proposes(club.ann, add_data="b")
        assert (await club.ann.object_to(grown["id"], "not yet"))["stage"] == "withdrawn"
        assert [row["id"] for row in await club.bob.proposals()] == [other["id"]]
        assert added(await proposes(club.ann, add_data="c")) == "c"
