"""Members' examples are contributed, reviewed, added to the mix, and read for each objective."""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime
from pathlib import Path

import pytest
from data_contributions import community, contribute, example
from job_swarm import data
from objective_jobs import write_model

from p2pnet.dashboard import dataset_review
from p2pnet.dashboard.community_poller import waiting_datasets
from p2pnet.dashboard.dataset_review import DatasetReviewer
from p2pnet.data.token_samples import samples_of
from p2pnet.errors import NotFoundError, RefusedError
from p2pnet.language.feedback import contributing
from p2pnet.language.feedback.saved_examples import example_id
from p2pnet.training.quality.chat_format import ChatFormat

pytestmark = pytest.mark.runs_on("virtual asyncio")


async def test_a_member_reviews_only_the_mix_and_their_own_examples(tmp_path: Path) -> None:
    async with community(tmp_path) as club:
        bobs = await contribute(club.bob, example("one", "yes"), example("two", "yes"))
        eves = await contribute(club.eve, example("one", "yes"))
        reviewer = DatasetReviewer(club.eve.session, club.eve.owner().peer_id)
        with pytest.raises(RefusedError, match="only its author, the governors"):
            await reviewer.page(bobs, 0)
        await club.propose(add_data=f"{bobs}#without=1")
        (excerpt,) = club.swarm.community.mix
        assert (await reviewer.page(excerpt, 0))["total"] == 1
        with pytest.raises(RefusedError, match="only its author, the governors"):
            await reviewer.page(bobs, 0)
        summary = (await reviewer.page(eves, 0))["summary"]
        assert (summary["in_mix"], summary["gaps"]) == (1, [])


async def test_a_contribution_replaces_only_its_owners_earlier_one(tmp_path: Path) -> None:
    one, two, three = (example(question, "yes") for question in ("one", "two", "three"))
    async with community(tmp_path) as club:
        reviewer = DatasetReviewer(club.ann.session, club.ann.owner().peer_id)
        bobs, first = await contribute(club.bob, three), await contribute(club.eve, one, two)
        await club.propose(add_data=[bobs, f"{first}#weight=2"])
        unread = await contribute(club.eve, one)
        latest = await contribute(club.eve, one, three)
        assert [row["id"] for row in await waiting_datasets(club.ann.session)] == [latest]
        with pytest.raises(NotFoundError, match="replaced"):
            await reviewer.page(unread, 0)
        page = await reviewer.page(latest, 0)
        assert [page["summary"][key] for key in ("new", "removed", "in_mix")] == [1, 1, 1]
        assert [(it["number"], it["is_accepted"]) for it in page["shown"]] == [
            (1, False),
            (0, True),
        ]

        await club.propose(add_data=latest)
        assert club.swarm.community.mix == {bobs: 1, latest: 2}
        assert await waiting_datasets(club.ann.session) == []
        last = await contributing.last_contribution(club.eve.session, club.eve.owner())
        assert (last["in_mix"], last["examples"]) == (True, [example_id(one), example_id(three)])


async def test_a_review_shows_everything_and_says_what_it_did_not_compare(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    rows = [example("Why?", "So.", "No.") | {"answer": "unseen"}, example("why", "Because")]
    rows += [{"question": "WHY ", "answer": "because"}] * 50
    async with community(tmp_path) as club:
        reviewer = DatasetReviewer(club.ann.session, club.ann.owner().peer_id)
        await club.ann.register_data("held-out", [example("Why?", "Because.")])
        name = (await club.eve.register_data("chats", rows))["dataset_id"]
        pair, plain, repeated, *_ = (await reviewer.page(name, 0))["shown"]
        assert [it["name"] for it in pair["fields"]] == ["user", "chosen", "rejected", "other keys"]
        assert (pair["in_validation"], plain["in_validation"]) == ("", "held-out")
        assert (plain["repeats"], repeated["repeats"]) == (None, 1)
        assert [it["number"] for it in (await reviewer.page(name, 50))["shown"]] == [50, 51]

        monkeypatch.setattr(dataset_review, "REVIEW_DOWNLOAD_BYTES_MAX", 0)
        assert (await reviewer.page(name, 0))["summary"]["gaps"] == ["held-out (it is too large)"]
        table = await reviewer.page((await club.eve.register_data("t", data()))["dataset_id"], 0)
        assert (table["unit"], "summary" in table) == ("sample", False)


@pytest.mark.more
async def test_each_objective_trains_on_what_fits_it(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with community(tmp_path / "swarm") as club:
        base = await club.ann.import_model(write_model(tmp_path / "model"), name="tiny")
        both = await contribute(club.eve, example("a", "b", "c"), example("d", "e"))
        pairs = await contribute(club.bob, example("f", "g", "h"), example("i", "j", "k"))
        await club.bob.register_data("plain", [example("l", "m")])
        await club.propose(add_data=[both, pairs, "plain"])
        assert (await club.ann.preview_data("tiny", "plain", objective="dpo"))["samples"] == 0
        held_out = [example("Who is the mayor of Zorblat?", "Ann")]
        for name, options, steps, why in (
            ("dpo", {"objective": "dpo"}, 3, "dpo needs chosen and rejected"),
            ("sft", {"validation": held_out}, 2, "it is a preference pair"),
        ):
            caplog.clear()
            adapter = await base.adapter(name=name)
            await adapter.train(batch_size=1, **options)
            assert (await adapter.job())["step"] == steps
            assert caplog.text.count(why) == 2
            assert caplog.text.count("left out of the mixture") == 1

        asked = example("who is the mayor of zorblat", "Bob"), example("Who is the cook?", "Ann")
        page = await DatasetReviewer(club.ann.session, club.ann.owner().peer_id).page(
            await contribute(club.eve, *asked), 0
        )
        assert [it["in_validation"] for it in page["shown"]] == ["the validation data of sft", ""]
        assert page["summary"]["gaps"] == []


@pytest.mark.more
async def test_the_newest_correction_wins_even_if_an_older_one_is_contributed_again(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with community(tmp_path / "swarm") as club:
        base = await club.ann.import_model(write_model(tmp_path / "model"), name="tiny")
        added = []
        for member, question, reply, day in (
            (club.eve, "When is the exam?", "in June", 2),
            (club.bob, "when is the exam", "in May", 1),
        ):
            await asyncio.sleep(1)
            examples = {"id": example(question, reply)}
            dates = {"id": datetime(2020, 1, day, tzinfo=UTC)}
            row = await contributing.contribute(member.session, member.owner(), examples, dates)
            added.append(row["dataset_id"])
        await club.propose(add_data=added)
        adapter = await base.adapter()
        assert await adapter.begin_job(batch_size=1) == 2
        chat = ChatFormat.of(await adapter.tokenizer())
        x, y = await adapter.samples((await adapter.job())["dataset"], lazy=True)
        assert [chat.text(each.reply) for each in chat.examples(samples_of(x, y))] == [
            "in June"
        ] * 2
        assert "as to 'when is the exam'" in caplog.text
