"""A governor leaves out single examples, and they stay out when their author contributes again."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from data_contributions import Members, community, contribute, example
from job_swarm import data

from p2pnet.client import datasets
from p2pnet.dashboard.community_poller import waiting_datasets
from p2pnet.dashboard.dataset_review import DatasetReviewer
from p2pnet.dashboard.record_view import fields_json
from p2pnet.errors import UsageError
from p2pnet.language.data.sources import ProgramRecords, RecordSource, fetch_records
from p2pnet.language.feedback.contributing import last_contribution
from p2pnet.language.feedback.review import turns_of
from p2pnet.language.feedback.saved_examples import new_example

in_virtual_time = pytest.mark.runs_on("virtual asyncio")
A, B, C = (example(question, "yes") for question in "abc")


async def records(club: Members, name: str) -> RecordSource:
    return await fetch_records(club.ann.session, *await datasets.existing(club.ann.session, name))


async def trained(club: Members) -> list[str]:
    """The questions of each dataset in the mix."""
    sources = [await records(club, name) for name in club.swarm.community.mix]
    return sorted("".join(turns_of(row.text)[0][1] for row in each.rows()) for each in sources)


@in_virtual_time
async def test_an_example_stays_out_until_it_is_put_back(tmp_path: Path) -> None:
    async with community(tmp_path) as club:
        await club.propose(add_data=f"{await contribute(club.eve, A, B)}#without=1#weight=2")
        assert await trained(club) == ["a"]
        assert await waiting_datasets(club.ann.session) == []
        assert (await last_contribution(club.eve.session, club.eve.owner()))["excerpt_in_mix"]
        await club.propose(add_data=await contribute(club.eve, A))

        again = await contribute(club.eve, B, A, C)
        page = await DatasetReviewer(club.ann.session, club.ann.owner().peer_id).page(again, 0)
        assert [page["summary"][key] for key in ("left_out", "new", "validation")] == [[0], 1, []]
        assert [each["number"] for each in page["shown"]] == [2, 0, 1]
        await club.propose(add_data=[again, await contribute(club.bob, B)])
        assert await trained(club) == ["ac", "b"]
        assert sorted(club.swarm.community.mix.values()) == [1, 2]

        await club.propose(add_data=f"{again}#without=none")
        await club.propose(add_data=await contribute(club.eve, C, B))
        assert await trained(club) == ["b", "cb"]
        assert sum("left-out" in row["name"] for row in await club.ann.datasets(internal=True)) == 1


@in_virtual_time
async def test_an_excerpt_keeps_dates_the_licence_and_one_of_two_duplicates(tmp_path: Path) -> None:
    async with community(tmp_path) as club:
        await club.eve.register_data("faq", [A, A, B, C], license="cc0-1.0")
        await club.propose(add_data="faq")
        for number, left in ((0, "abc"), (1, "ac")):
            (listed,) = club.swarm.community.mix
            await club.propose(add_data=f"{listed}#without={number}")
            assert await trained(club) == [left]
        (listed,) = club.swarm.community.mix
        assert (await club.ann.dataset(listed))["license"] == "cc0-1.0"
        dates = {row.date for row in (await records(club, listed)).rows()}
        assert dates == {(await records(club, "faq")).date}
        await club.eve.register_data("faq2", [B, C, A, A])
        await club.propose(add_data="faq2", remove_data=listed)
        assert await trained(club) == ["ca"]
        assert len((await club.eve.drop_data("faq2"))["datasets"]) == 2, "its excerpt goes too"


@in_virtual_time
async def test_only_a_governor_leaves_out_and_only_what_exists(tmp_path: Path) -> None:
    async with community(tmp_path) as club:
        eves = await contribute(club.eve, A, B)
        await club.eve.register_data("table", data())
        for ref, words in (
            (f"{eves}#without=2", "only 2 examples"),
            (f"{eves}#without=0,1", "every example"),
            (f"{eves}#without=first", "give the numbers"),
            ("table#without=0", "no conversations"),
        ):
            with pytest.raises(UsageError, match=words):
                await club.propose(add_data=ref)
        with pytest.raises(UsageError, match="governor"):
            await club.bob.propose(club.charter, add_data=f"{eves}#without=0")
        (x, y, _), claim = ProgramRecords([C]).stored()
        claim.records.are_chat_examples = True
        claim.records.excerpt_of.author = club.eve.owner().peer_id
        claim.records.excerpt_of.dataset_id = eves
        await datasets.register(club.bob.session, club.bob.owner(), "claim", x, y, claim)
        await club.propose(add_data=[eves, "claim"])
        assert await trained(club) == ["ab", "c"]


def test_only_the_corrected_reply_is_marked_as_trained() -> None:
    turns = [("system", ""), ("user", "a"), ("assistant", "same"), ("user", "b")]
    before = [{"role": role, "content": text} for role, text in turns]
    for replies, marked in ((["same"], [3]), (["better", "worse"], [])):
        fields = fields_json(json.dumps(new_example(before, *replies)))
        assert [at for at, field in enumerate(fields) if field["is_trained"]] == marked


@in_virtual_time
async def test_an_example_stays_out_however_it_is_sent_again(tmp_path: Path) -> None:
    async with community(tmp_path) as club:
        await club.propose(add_data=f"{await contribute(club.eve, A, B)}#without=1")
        await club.eve.register_data("faq", [B, A, B, C, B, A, A])
        for choice, left in (("", "acaa"), ("3,5", "aa"), ("only:0,2,4", "acaa")):
            await club.propose(add_data="faq" + (choice and f"#without={choice}"))
            assert await trained(club) == ["a", left]
