"""A small week continues the released adapter, and any other starts from the base and says why."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from community_club import Club
from community_rounds import counted, quarantined
from data_contributions import contribute, example
from job_swarm import FedSwarm, ended
from memory_wire import keypair_of
from objective_jobs import write_model
from packed_rounds import slow_down
from rounding_emulation import emulate_rounding
from virtual_time import InlineCompute

from p2pnet import AsyncNetwork
from p2pnet.client import datasets
from p2pnet.client.log_reading import history_of
from p2pnet.dashboard.governing.actions import Train
from p2pnet.errors import UsageError
from p2pnet.language.feedback import contributing
from p2pnet.log import new_entries
from p2pnet.log.jobs import begun
from p2pnet.log.unverified_updates import with_unverified
from p2pnet.training import fact_check, recipe
from p2pnet.training.adapter_plan import plan_adapter
from p2pnet.training.audit import audit
from p2pnet.training.data.training_data import TrainingData
from p2pnet.training.fine_tuning import FineTuning
from p2pnet.training.quality import own_conversations, rehearsal_data

pytestmark = [pytest.mark.runs_on("virtual asyncio"), pytest.mark.more]

ADAPTER = "r=8,lr=0.02"
FIRST = {f"{letter * 3}?": str(number) for number, letter in enumerate("abcdefgh")}


@pytest.fixture(autouse=True)
def few_conversations(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rehearsal_data, "OWN_CONVERSATIONS_MAX", 2)
    monkeypatch.setattr(own_conversations, "OWN_REPLY_TOKENS", 1)


class Weeks(Club):
    """The founder and Bob have each contributed half of `FIRST`, which week1 has learned."""

    base: AsyncNetwork

    async def add(self, name: str, replies: dict[str, str]) -> None:
        await asyncio.sleep(1)  # in virtual time, so that the datasets differ in their dates
        rows = [{"question": asked, "answer": reply} for asked, reply in replies.items()]
        await self.founder.propose(
            add_data=(await self.bob.register_data(name, rows))["dataset_id"]
        )

    async def save(self, replies: dict[str, str]) -> None:
        """Replaces the examples that Bob has contributed from his chats."""
        examples = (example(*each) for each in replies.items())
        await self.founder.propose(add_data=await contribute(self.bob, *examples))

    async def week(self, name: str, adapter: str = ADAPTER, **options: Any) -> AsyncNetwork:
        tuned = await self.base.fine_tune(adapter=adapter, name=name, **options)
        await self.founder.propose(release="latest", of=name, compare=False)
        return tuned

    async def plan(self, adapter: str = ADAPTER, **options: Any) -> dict[str, Any]:
        request, mix = FineTuning.parse(adapter, **options), await self.founder.training_mix()
        found = await plan_adapter(self.founder.session, "lm", request, data=TrainingData(mix))
        return dict(found["job"])

    async def replies(self, questions: Any) -> dict[str, str]:
        model = await self.bob.network("club")
        return {
            asked: "".join([piece async for piece in model.chat(asked, tokens=4, temperature=0)])
            for asked in questions
        }


@asynccontextmanager
async def after_a_week(
    path: Path, nodes: str = "a", adapter: str = ADAPTER
) -> AsyncIterator[Weeks]:
    async with FedSwarm(path / "swarm", nodes) as swarm:
        club, facts = Weeks(swarm, "a"), list(FIRST.items())
        club.founder.session.reply_cache = path / "replies"
        club.base = await club.founder.import_model(write_model(path / "model"), name="lm")
        await club.add("faq", dict(facts[:4]))
        await club.save(dict(facts[4:]))
        await club.week("week1", adapter)
        yield club


async def test_small_weeks_continue_until_the_data_has_grown(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(audit, "ComputePool", InlineCompute)
    async with after_a_week(tmp_path) as club:
        await emulate_rounding(club.swarm)
        known = dict(FIRST)
        for week, (asked, reply) in enumerate([("iii?", "8"), ("aaa?", "9")], start=2):
            last = (await club.founder.network("club")).name
            await club.add(f"data{week}", {asked: reply})
            planned, known[asked] = await club.plan(), reply
            assert (planned["continues"], planned["steps"]) == (last, recipe.CONTINUED_STEPS_MIN)
            caplog.clear()
            tuned = await club.week(f"week{week}")
            assert f"week{week} continues the adapter of {last}, with 1 new example" in caplog.text
            assert f"in {planned['steps']} steps" in caplog.text
            assert await club.replies(known) == known
            job = begun((await tuned.status()).job.begin)
            assert (job.lr, job.schedule.warmup) == (pytest.approx(0.008), 3)
        assert (await tuned.audit(await club.founder.training_mix())).verdict == "same"
        await (await club.bob.network("club")).export(tmp_path / "exported")
        assert last in (tmp_path / "exported" / "README.md").read_text()

        await club.add("data4", {"jjj?": "0"})
        planned = await club.plan()
        assert (planned["continues"], planned["steps"] >= recipe.RECIPE_STEPS_MIN) == (None, True)
        assert "from lm, since 3 examples would be added to the 8 of the last" in caplog.text


async def test_an_adapter_with_targets_is_continued_by_one_with_the_same(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    adapter = f"{ADAPTER},target_modules=v_proj,o_proj,up_proj,down_proj"
    async with after_a_week(tmp_path, adapter=adapter) as club:
        await club.add("data2", {"iii?": "8"})
        assert (await club.plan())["continues"] is None
        assert "has other settings" in caplog.text
        tuned = await club.week("week2", adapter)
        assert begun((await tuned.status()).job.begin).rehearsal.keeps_base
        known = FIRST | {"iii?": "8"}
        assert await club.replies(known) == known
        await (await club.bob.network("club")).export(tmp_path / "exported")
        card = (tmp_path / "exported" / "README.md").read_text()
        assert "v_proj, o_proj, up_proj, down_proj" in card.replace("\\", "")


async def test_any_other_week_starts_from_the_base(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with after_a_week(tmp_path) as club:

        async def starts_from_base(why: str, adapter: str = ADAPTER, **options: Any) -> bool:
            caplog.clear()
            return (await club.plan(adapter, **options))["continues"] is None and why in caplog.text

        assert await starts_from_base("the mix has no examples that are new")
        await club.add("more", {"iii?": "8"})
        assert await starts_from_base("has other settings", "r=4")
        assert await starts_from_base("", epochs=2)
        assert await starts_from_base("", rehearsal=0)
        again = await club.base.fine_tune(adapter=ADAPTER, name="again", detach=True, resume=False)
        assert (await again.job())["steps"] == recipe.RECIPE_STEPS_MIN
        await again.stop_job()

        await club.founder.propose(remove_data="faq")
        assert await starts_from_base("examples that the mix no longer has")
        await club.founder.propose(add_data="faq")
        await club.save(dict(list(FIRST.items())[4:]) | {"jjj?": "9"})
        assert (await club.plan())["continues"]
        await club.bob.register_data("notes", [{"text": "a document"}])
        await club.founder.propose(add_data="notes")
        assert await starts_from_base("has other data than facts")
        await club.founder.propose(remove_data="notes")
        job = await (await club.founder.network("week1")).job()
        with mock.patch.object(datasets, "existing", expired(job["dataset"])):
            assert await starts_from_base("is no longer stored")
        await club.week("short", epochs=1)
        await club.add("yet-more", {"kkk?": "0"})
        assert await starts_from_base("is not the result of one default job on facts")
        await club.save(dict(list(FIRST.items())[4:]) | {"hhh?": "no"})  # in place of "7"
        assert not await starts_from_base("has learned data that was withdrawn")
        await contributing.take_back(club.bob.session, club.bob.owner(), club.bob.data_dir)
        assert await starts_from_base("has learned data that was withdrawn")


@pytest.mark.parametrize("steps", [None, 1], ids=["before its job", "after a commit"])
async def test_an_interrupted_week_resumes_only_as_the_same_work(
    tmp_path: Path, steps: int | None
) -> None:
    async with after_a_week(tmp_path) as club:
        await club.add("more", {"iii?": "8"})
        begin = partial(club.base.fine_tune, adapter=ADAPTER, name="week2", detach=True)
        if steps is None:
            interrupt = mock.patch.object(AsyncNetwork, "begin_job", side_effect=InterruptedError)
            with interrupt, pytest.raises(InterruptedError):
                await begin()
        else:
            slow_down(club.swarm["a"], 1.0)
            tuned = await begin()
            while (await tuned.status()).committed_step < steps:  # noqa: ASYNC110
                await asyncio.sleep(0.1)
            await tuned.stop_job()
        await club.base._prepare_fine_tuning(None, adapter=ADAPTER, name="week2")  # it may resume

        await club.founder.propose(remove_data="faq")
        with pytest.raises(UsageError, match=r"examples that the data no longer has: .* --again"):
            await begin()
        with outlasting_records(club, 60):
            again = await begin(resume=False)
        log = await history_of(club.founder.session, again.info)
        assert not log.genesis.inherited.provenance.HasField("continued")
        assert (log.job.begin.after_step, again.name) == (0, "week2")
        assert (await club.founder.network("week2")).info.network_id == again.info.network_id


def outlasting_records(club: Club, seconds: float) -> Any:
    """As in a real DHT, a name is still found for a while after its network was cancelled."""
    session, now = club.founder.session, asyncio.get_running_loop().time
    look_up, until, seen = session.look_up, now() + seconds, dict[str, Any]()

    async def stale(name: str, **options: Any) -> Any:
        if found := await look_up(name, **options):
            seen[name] = found
        return seen.get(name) if now() < until else found

    return mock.patch.object(session, "look_up", stale)


def expired(dataset_id: str) -> Any:
    existing = datasets.existing
    return lambda session, name: existing(session, "gone" if name == dataset_id else name)


async def test_a_withdrawal_reaches_the_weights_that_were_continued(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with after_a_week(tmp_path) as club:
        await club.add("more", {"iii?": "8"})
        session = club.founder.session
        second = await club.week("week2")
        inherited = (await history_of(session, second.info)).genesis.inherited.provenance
        first = await (await club.founder.network("week1")).job()
        assert [each.dataset_id for each in inherited.jobs] == [first["dataset"]]
        assert inherited.base == "lm"

        told = await club.bob.withdraw_data("faq", examples=[0])
        assert (told["releases"], told["networks"]) == (["club@v1", "club@v2"], ["week1", "week2"])
        with pytest.raises(UsageError, match="withdrawn"):
            await second.fine_tune()
        third = await club.base.fine_tune(adapter=ADAPTER, name="week3", detach=True)
        assert "week3 starts from lm, since week2-" in caplog.text
        assert "has learned data that was withdrawn" in caplog.text
        genesis = (await history_of(session, third.info)).genesis
        assert not genesis.inherited.provenance.jobs
        assert not any(vnode.endswith(".adapter") for vnode in genesis.states)


async def test_a_continued_job_resumes_with_the_same_weights(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fact_check, "KNOWN_ENOUGH", 0)  # rounds of two steps teach too little
    monkeypatch.setattr(fact_check, "KNOWN_MIN", 0)
    async with after_a_week(tmp_path) as club:
        await club.add("more", {"iii?": "8"})
        options: dict[str, Any] = {"adapter": f"{ADAPTER},rounds=2", "on_notice": lambda _: None}
        whole = await club.base.fine_tune(name="whole", **options)
        slow_down(club.swarm["a"], 1.0)
        before = (compute := club.swarm["a"].host.compute).steps
        run = asyncio.create_task(club.base.fine_tune(name="interrupted", **options))
        await club.swarm.until(lambda: compute.steps >= before + 9)
        run.cancel()
        await asyncio.gather(run, return_exceptions=True)
        stopped_at = (await (await club.founder.network("interrupted")).status()).committed_step
        assert 0 < stopped_at < recipe.CONTINUED_STEPS_MIN
        resumed = await club.base.fine_tune(name="interrupted", **options)
        assert await resumed.digest() == await whole.digest()


async def test_unverified_updates_are_inherited(tmp_path: Path) -> None:
    with mock.patch.object(new_entries, "with_unverified", with_one_of_x):
        async with after_a_week(tmp_path) as club:
            await club.add("more", {"iii?": "8"})
            with mock.patch.object(new_entries, "with_unverified", with_unverified):
                await club.week("week2")
            first, second = (row["verification"] for row in await club.bob.releases())
            assert second["unverified_updates"] == first["unverified_updates"] > 0


def with_one_of_x(before: Any, authors: Any, step: int) -> Any:
    return with_unverified(before, [keypair_of("x").peer_id] if step else [], step)


async def test_volunteers_train_what_the_page_continues(tmp_path: Path) -> None:
    async with after_a_week(tmp_path, "axy") as club:
        for node in club.swarm.nodes.values():
            slow_down(node, 0.5)
        await club.add("more", {"iii?": "8"})
        began = await Train(model="lm", name="week2", adapter=ADAPTER).run(club.founder)
        assert began == {"network": "week2", "steps": recipe.CONTINUED_STEPS_MIN}
        assert (await ended(await club.founder.network("week2")))["state"] == "done"
        assert quarantined(club.swarm) == []
        assert set("".join(counted(club.swarm))) & set("xy")
