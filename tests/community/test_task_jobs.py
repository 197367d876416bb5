"""A task's job: its recipe, its held-out rows, and the columns that its adapter remembers."""

from __future__ import annotations

from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
from community_club import Club
from job_swarm import FedSwarm
from objective_jobs import imported, write_model
from record_samples import written
from rounding_emulation import emulate_rounding
from virtual_time import InlineCompute

from p2pnet.client import auto_settings
from p2pnet.data.labels import Names
from p2pnet.errors import UsageError
from p2pnet.graph.adapters import NARROW_LR
from p2pnet.log.jobs import begun
from p2pnet.training import recipe, small_jobs, task_recipe
from p2pnet.training.adapter_plan import plan_adapter
from p2pnet.training.audit import audit
from p2pnet.training.data.training_data import TrainingData
from p2pnet.training.fine_tuning import FineTuning
from p2pnet.training.quality import own_conversations, rehearsal_data
from p2pnet.training.quality.chat_format import ChatFormat
from p2pnet.training.quality.job_examples import examples_in
from p2pnet.training.small_jobs import may_add_data

pytestmark = [pytest.mark.runs_on("virtual asyncio"), pytest.mark.more]

CHOICE: dict[str, Any] = {"columns": "note", "label": "tide", "task": True}


def rows(count: int, *replies: str) -> list[dict[str, str]]:
    return [
        {"by": "ann@example.org", "note": f"At {n}?", "tide": replies[n * len(replies) // count]}
        for n in range(count)
    ]


async def test_a_task_in_the_mix(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async with FedSwarm(tmp_path / "swarm", "az") as swarm:
        ann = Club(swarm, "a").founder
        base = await ann.import_model(write_model(tmp_path / "model"), name="tiny")
        await ann.register_data("first", rows(300, "high", "low"), **CHOICE)
        await ann.register_data("second", rows(1, "slack"), **CHOICE)
        await ann.propose(add_data=["first", "second"])
        mix = TrainingData(await ann.training_mix())
        planned = await plan_adapter(ann.session, "tiny", FineTuning.parse("r=8"), data=mix)
        tuned = await base.fine_tune(detach=True)
        await tuned.stop_job()

        assert await tuned._data.names() == Names(("high", "low", "slack"), ("note",), "tide", True)
        assert "will no longer chat" in caplog.text
        assert "newer replies" not in caplog.text
        job, chat = begun((await tuned.status()).job.begin), ChatFormat.of(await base.tokenizer())
        assert not job.HasField("rehearsal")
        assert (job.batch_size, job.schedule.kind) == (task_recipe.TASK_BATCH_SIZE, "wsd")
        assert (await tuned.graph()).optimizer.config["lr"] == 2 * NARROW_LR
        assert job.steps == job.validate_every == planned["job"]["steps"]
        trained = await examples_in(ann.session, chat, [job.dataset])
        held_out = await examples_in(ann.session, chat, [job.validation])
        assert 5 < len(held_out) < 30
        questions = sorted(each.question for each in trained + held_out)
        assert questions == sorted(f"At {n}?" for n in range(300))


@pytest.mark.parametrize(("machines", "batch"), [(2, 16), (3, 24), (20, 32)])
async def test_a_new_adapters_batch_suits_the_machines_and_later_jobs_keep_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, machines: int, batch: int
) -> None:
    real_plan, helping, table = auto_settings.plan, [machines], rows(2000, "high", "low")

    async def plan(*arguments: Any, **options: Any) -> dict[str, Any]:
        found = await real_plan(*arguments, **options)
        return found | {"rounds": found["rounds"] | {"machines": helping[0]}}

    async with FedSwarm(tmp_path / "swarm", "az") as swarm:
        ann = Club(swarm, "a").founder
        base = await ann.import_model(write_model(tmp_path / "model"), name="tiny")
        monkeypatch.setattr(auto_settings, "plan", plan)
        tuned = await base.fine_tune(table, detach=True, **CHOICE)
        await tuned.stop_job()
        assert begun((await tuned.status()).job.begin).batch_size == batch

        helping[0] = 1
        await tuned.fine_tune(table, detach=True)
        await tuned.stop_job()
        assert begun((await tuned.status()).job.begin).batch_size == batch


@pytest.mark.parametrize(
    ("count", "options", "lr"),
    [(40, {}, 2 * NARROW_LR), (41, {}, NARROW_LR), (41, {"epochs": 3}, NARROW_LR)],
)
async def test_a_large_table_gets_the_usual_rate(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, count: int, options: Any, lr: float
) -> None:
    monkeypatch.setattr(task_recipe, "HIGH_LR_ROWS_MAX", 40)
    async with imported(tmp_path) as (_, base):
        tuned = await base.fine_tune(rows(count, "high", "low"), detach=True, **CHOICE, **options)
        await tuned.stop_job()
        assert (await tuned.graph()).optimizer.config["lr"] == lr
        assert not begun((await tuned.status()).job.begin).HasField("lr")


def test_one_more_row_lowers_a_tasks_steps_by_at_most_a_tenth() -> None:
    sizes = range(1, 20_000)
    steps = [n * task_recipe.task_epochs(n) / task_recipe.task_batch_size(n) for n in sizes]
    assert all(after >= 0.9 * before for before, after in pairwise(steps))


async def test_a_faq_keeps_the_recipe_of_conversations(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(rehearsal_data, "OWN_CONVERSATIONS_MAX", 2)
    monkeypatch.setattr(own_conversations, "OWN_REPLY_TOKENS", 3)
    file = written(tmp_path / "faq.jsonl", *rows(20, "It is high.", "It is low."))
    async with imported(tmp_path) as (_, base):
        tuned = await base.fine_tune(file, detach=True, columns="note", label="tide")
        await tuned.stop_job()
        assert (await tuned.job())["rehearsal"] == 4
        assert "no longer chat" not in caplog.text
        assert len((await tuned.samples(f"{file}[:10]"))[1]) == 10
        assert "sorted by label" in caplog.text


async def test_a_table_that_could_be_facts_or_a_task_is_asked_about(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rehearsal_data, "OWN_CONVERSATIONS_MAX", 2)
    monkeypatch.setattr(own_conversations, "OWN_REPLY_TOKENS", 3)
    monkeypatch.setattr(small_jobs, "UNREPEATED_SAMPLES", 300)  # so many are facts only if told
    table, choice = rows(300, "high", "low"), CHOICE | {"task": None}
    async with FedSwarm(tmp_path / "swarm", "az") as swarm:
        ann = Club(swarm, "a").founder
        base = await ann.import_model(write_model(tmp_path / "model"), name="tiny")
        made = await base.adapter(name="made")
        for start in (partial(ann.register_data, "tides"), base.fine_tune, made.fine_tune):
            with pytest.raises(UsageError, match=r"facts or a task: .*task=False; .*task=True"):
                await start(table, **choice)
        assert await ann.session.look_up("tiny-adapter") is None

        await ann.register_data("tides", table, **CHOICE | {"task": False})
        await ann.propose(add_data=["tides"])
        for data in (None, table[:299]):  # the adapter remembers the answer
            await made.fine_tune(data, detach=True)
            await made.stop_job()
            job = begun((await made.status()).job.begin)
            assert (job.validation, job.rehearsal.per_step, len(job.facts.rows)) == ("", 4, 100)


async def test_a_job_with_held_out_rows_is_audited_and_continued(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(audit, "ComputePool", InlineCompute)
    monkeypatch.setattr(recipe, "RECIPE_STEPS_MIN", 4)
    small = {
        "SMALL_TABLE_ROWS": 0,
        "HELD_OUT_ROWS_MAX": 2,
        "HELD_OUT_SHARE": 1,
        "TASK_EPOCHS_MAX": 2,
    }
    for name, value in small.items():
        monkeypatch.setattr(task_recipe, name, value)
    async with FedSwarm(tmp_path / "swarm", "az") as swarm:
        ann = Club(swarm, "a").founder
        await emulate_rounding(swarm)
        base = await ann.import_model(write_model(tmp_path / "model"), name="tiny")
        tuned = await base.fine_tune(rows(8, "high", "low"), **CHOICE)
        assert len((await tuned.job())["scores"]) == 1
        assert (await tuned.audit(rows(8, "high", "low"))).is_clear
        await tuned.fine_tune(rows(1, "slack"))
        assert await tuned._data.names() == Names(("high", "low", "slack"), ("note",), "tide", True)


async def test_a_user_who_may_add_no_data_needs_epochs(tmp_path: Path) -> None:
    async with FedSwarm(tmp_path / "swarm", "az") as swarm:
        club = Club(swarm, "a")
        base = await club.founder.import_model(write_model(tmp_path / "model"), name="tiny")
        await club.founder.register_data("tides", rows(8, "high", "low"), **CHOICE)
        await club.founder.propose(add_data="tides")
        tuned = await club.bob.network((await base.adapter()).info.network_id)
        check = partial(may_add_data, tuned._network, TrainingData("tides"), 4)
        with pytest.raises(UsageError, match="ask a governor to start it, or choose"):
            await check({"epochs": "auto"})
        assert not await check({"epochs": 2, "rehearsal": "auto"})
