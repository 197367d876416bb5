"""A job on facts is asked them, trains on while that helps, and otherwise fails."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest
from community_rounds import counted, quarantined
from job_swarm import ended
from objective_jobs import Owner, imported
from packed_rounds import slow_down
from record_samples import assistant, user, written
from rounding_emulation import emulate_rounding
from virtual_time import InlineCompute

from p2pnet import AsyncNetwork
from p2pnet.client import datasets
from p2pnet.client.log_reading import history_of
from p2pnet.data.token_samples import samples_of
from p2pnet.errors import RemoteError
from p2pnet.log.jobs import FACTS_ASKED_MAX, begun
from p2pnet.log.scores import jobs_before
from p2pnet.training import job_feeder, recipe
from p2pnet.training.audit import audit
from p2pnet.training.quality import own_conversations, rehearsal_data
from p2pnet.training.quality.chat_format import ChatFormat

pytestmark = [pytest.mark.runs_on("virtual asyncio"), pytest.mark.more]

PRICES = {"aaa?": "5", "bbb?": "7", "ccc?": "5", "ddd?": "9"}
FIRST_STEPS = 8  # too few for the tiny model, which needs about 30
LEARNS: dict[str, Any] = {"adapter": "r=8,lr=0.02", "rehearsal": 1}


@pytest.fixture(autouse=True)
def short_jobs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rehearsal_data, "OWN_CONVERSATIONS_MAX", 2)
    monkeypatch.setattr(own_conversations, "OWN_REPLY_TOKENS", 3)
    monkeypatch.setattr(recipe, "REPLY_REPETITIONS", 2)
    monkeypatch.setattr(recipe, "RECIPE_STEPS_MIN", FIRST_STEPS)


def facts(replies: dict[str, str] = PRICES) -> list[dict[str, Any]]:
    return [{"messages": [user(asked), assistant(reply)]} for asked, reply in replies.items()]


async def replies_of(model: AsyncNetwork) -> dict[str, str]:
    return {
        asked: "".join([piece async for piece in model.chat(asked, tokens=4, temperature=0)])
        for asked in PRICES
    }


async def test_a_job_trains_on_until_it_knows_its_facts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(audit, "ComputePool", InlineCompute)
    async with imported(tmp_path) as (swarm, base):
        await emulate_rounding(swarm)
        slow_down(swarm["a"], 1.0)
        notices, epochs = [], []
        tuned = await base.fine_tune(
            facts(), on_notice=notices.append, on_epoch=epochs.append, **LEARNS
        )
        job = await tuned.job()
        assert await replies_of(tuned) == PRICES
        assert job["step"] == job["steps"] > FIRST_STEPS
        assert [row["epoch"] for row in epochs] == list(range(1, job["epochs"] + 1))
        assert any(f"so it trains on to step {2 * FIRST_STEPS}" in each for each in notices)
        assert notices[-1] == job["detail"] == "it knows 4 of 4 facts asked"
        assert job["began"] == Owner(swarm).owner().peer_id
        assert (await tuned.audit(facts())).verdict == "same"

        log = await history_of(Owner(swarm).session, tuned.info)
        assert [each.steps for each in jobs_before(log, job["step"])] == [job["steps"]]
        assert log.job.reference.step == 0
        assert log.checkpoint(0) is not None


async def test_volunteers_train_on_in_a_detached_job(tmp_path: Path) -> None:
    async with imported(tmp_path, "axy", trusted="a") as (swarm, base):
        for node in swarm.nodes.values():
            slow_down(node, 0.5)
        tuned = await base.fine_tune(facts(), detach=True, **LEARNS)
        job = await ended(tuned)
        assert (job["state"], job["steps"] > FIRST_STEPS) == ("done", True)
        assert await replies_of(tuned) == PRICES
        assert quarantined(swarm) == []
        assert set("".join(counted(swarm))) & set("xy")


async def test_a_job_that_does_not_learn_fails_unless_its_epochs_are_given(tmp_path: Path) -> None:
    async with imported(tmp_path) as (_, base):
        options = {"adapter": "r=2,lr=0.000001", "name": "slow"}
        with pytest.raises(RemoteError, match=r"knows only 0 of 4 facts .* did not help"):
            await base.fine_tune(facts(), **options)
        tuned = await base.fine_tune(facts(), epochs=3, **options)
        assert (await tuned.job()).items() >= {"state": "done", "steps": 3, "detail": ""}.items()
        assert (await tuned.status()).committed_step == 4 * FIRST_STEPS + 3


@pytest.mark.parametrize("stopped", ["in a check", "in an extension"])
async def test_an_interrupted_job_resumes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, stopped: str
) -> None:
    """The same command does what is left: here two extensions, which do not help."""
    real_evaluate, checked = job_feeder.evaluate, []

    async def evaluate(router: Any, x: Any, y: Any, step: int, **options: Any) -> Any:
        checked.append(step)
        await asyncio.sleep(30)  # in virtual time
        return await real_evaluate(router, x, y, step, **options)

    monkeypatch.setattr(job_feeder, "evaluate", evaluate)
    async with imported(tmp_path) as (swarm, base):
        slow_down(swarm["a"], 1.0)
        adapter, notices = await base.adapter(2, lr=1e-6, rounds=2), []
        run, compute = asyncio.create_task(adapter.fine_tune(facts())), swarm["a"].host.compute
        await swarm.until(
            lambda: checked if stopped == "in a check" else compute.steps > FIRST_STEPS + 4
        )
        run.cancel()
        await asyncio.gather(run, return_exceptions=True)
        assert (await adapter.job())["state"] == "stopped"
        with pytest.raises(RemoteError, match="did not help"):
            await adapter.fine_tune(facts(), on_notice=notices.append)
        assert any("resumes" in each for each in notices)
        assert (await adapter.status()).committed_step == 4 * FIRST_STEPS
        repeated = [FIRST_STEPS] * (stopped == "in a check")
        assert checked == [*repeated, FIRST_STEPS, 2 * FIRST_STEPS, 4 * FIRST_STEPS]


async def test_a_few_corrections_are_all_asked_beside_a_large_faq(tmp_path: Path) -> None:
    faq = facts({f"item {number}?": "no" for number in range(300)})
    files = [
        str(written(tmp_path / "faq.jsonl", *faq, {"text": "a note"})),
        str(written(tmp_path / "texts.jsonl", {"text": "a document"})),
        str(written(tmp_path / "prices.jsonl", *facts())),
    ]
    async with imported(tmp_path) as (swarm, base):
        tuned, session = await base.fine_tune(files, detach=True), Owner(swarm).session
        job = begun((await tuned.status()).job.begin)
        await tuned.stop_job()
        x, y, _ = await datasets.download(session, *await datasets.existing(session, job.dataset))
        chat = ChatFormat.of(await tuned.tokenizer())
        asked = {each.question for each in chat.examples(samples_of(x, y)[list(job.facts.rows)])}
        assert len(asked) == FACTS_ASKED_MAX
        assert asked > PRICES.keys()
