"""Jobs with rehearsal: their defaults and data, and resuming, verification and audits."""

from __future__ import annotations

import asyncio
import json
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from community_rounds import cheat, counted, quarantined
from objective_jobs import Owner, imported
from packed_rounds import slow_down
from record_samples import assistant, user, written
from rounding_emulation import emulate_rounding
from virtual_time import InlineCompute

from p2pnet import AsyncNetwork
from p2pnet.compute.token_weights import GradientRecorder
from p2pnet.data.token_samples import samples_of
from p2pnet.errors import UsageError
from p2pnet.graph.adapters import Adaptation
from p2pnet.language.feedback.saved_examples import SavedExamples, new_example
from p2pnet.language.objectives import rehearsal
from p2pnet.log.jobs import begun
from p2pnet.training import recipe, small_jobs
from p2pnet.training.adapter_plan import plan_adapter
from p2pnet.training.audit import audit
from p2pnet.training.data.intake import recognize
from p2pnet.training.fine_tuning import FineTuning
from p2pnet.training.quality import own_conversations, rehearsal_data
from p2pnet.training.quality.chat_format import ChatFormat
from p2pnet.training.quality.job_examples import examples_in
from p2pnet.training.runs import ResumeFile

pytestmark = [pytest.mark.runs_on("virtual asyncio"), pytest.mark.more]

DEFAULTS: dict[str, Any] = {"epochs": "auto", "rehearsal": "auto"}


@pytest.fixture(autouse=True)
def few_conversations(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rehearsal_data, "OWN_CONVERSATIONS_MAX", 2)
    monkeypatch.setattr(own_conversations, "OWN_REPLY_TOKENS", 3)


def conversations(count: int, reply: str = "at {}") -> list[dict[str, Any]]:
    return [{"messages": [user(f"tide {n}?"), assistant(reply.format(n))]} for n in range(count)]


async def rehearsed_by(network: AsyncNetwork) -> dict[str, str]:
    job, chat = begun((await network.status()).job.begin), ChatFormat.of(await network.tokenizer())
    found = await examples_in(network._network.session, chat, [job.rehearsal.dataset])
    return {each.question: chat.text(each.reply) for each in found}


async def test_only_conversations_get_the_defaults(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with imported(tmp_path) as (swarm, base):
        slow_down(swarm["a"], 100.0)
        new = await base.adapter(2, rounds="auto")
        pipeline = await base.adapter(2, name="pipeline")
        for network, data, options, expected in (
            (new, conversations(4), {}, (60, 4)),
            (new, conversations(80), {}, (160, 4)),
            (new, conversations(80, "always"), {"rehearsal": 0}, (160, None)),
            (new, conversations(20), {"epochs": 2}, (6, 4)),
            (new, conversations(501), {}, (1000, 4)),
            (new, [{"text": "a document"}], {}, (1, None)),
        ):
            caplog.clear()
            steps = await network.begin_job(data, **DEFAULTS | options)
            assert (
                f"{'with' if expected[1] else 'without'} rehearsal, in {steps:,} step"
                in caplog.text
            )
            assert ". They take " in caplog.text
            assert '"auto" does not apply' not in caplog.text
            assert (steps, (await network.job()).get("rehearsal")) == expected
            await network.stop_job()
        await new.begin_job(conversations(20), epochs="auto", validation=conversations(1, "soon"))
        assert begun((await new.status()).job.begin).validate_every == 12
        for network, options, message in (
            (new, {"rehearsal": 2}, "another job trains the network"),
            (pipeline, {"rehearsal": 2}, "adapter that trains in rounds"),
            (pipeline, {"epochs": "auto"}, "give a number of epochs"),
            (new, {"rehearsal": 2, "objective": "dpo"}, "leave out it or --objective"),
            (new, {"rehearsal": 0.5}, "0 to 1024 conversations"),
        ):
            with pytest.raises(UsageError, match=message):
                await network.train(conversations(4), **options)


async def test_an_open_swarm_uses_rounds_to_rehearse_or_says_why_not(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with imported(tmp_path) as (swarm, base):
        session, data = Owner(swarm).session, await recognize(conversations(4))
        planned = await plan_adapter(session, "tiny", FineTuning(Adaptation()), data=data)
        assert planned["small_job"].items() >= {"epochs": 60, "rehearsal": 4}.items()

        async def has_rounds(name: str, records: Any) -> bool:
            tuned = await base.fine_tune(records, name=name, detach=True, epochs=100)
            await tuned.stop_job()
            return bool((await tuned.graph()).rounds)

        assert await has_rounds("talks", conversations(4))
        assert not await has_rounds("texts", [{"text": "a document"}])
        assert "cannot rehearse" not in caplog.text
        made = await base.adapter(rounds="auto")
        assert (await base.adapter()).info.network_id == made.info.network_id


async def test_a_job_that_cannot_get_its_recipe_needs_epochs(tmp_path: Path) -> None:
    async with imported(tmp_path) as (swarm, base):
        session, data = Owner(swarm).session, conversations(4)
        options: dict[str, Any] = {"adapter": "r=2,rounds=0", "name": "split", "detach": True}
        with pytest.raises(UsageError, match=r"settings make it .* --epochs 60, which may make"):
            await base.fine_tune(data, **options)
        assert await session.look_up("split") is None
        request = FineTuning.parse("r=2,rounds=0")
        assert "error" not in await plan_adapter(
            session, "tiny", request, data=await recognize(data)
        )
        tuned = await base.fine_tune(data, epochs=100, **options)
        await tuned.stop_job()
        for again in (
            lambda: base.fine_tune(data, **options),
            lambda: tuned.fine_tune(data, rehearsal=0),
        ):
            with pytest.raises(UsageError, match="since it trains as a pipeline"):
                await again()


async def test_the_newest_reply_wins_in_data_that_was_read_before_the_adapter_had_rounds(
    tmp_path: Path,
) -> None:
    files = [written(tmp_path / f"{age}.jsonl", *conversations(1, age)) for age in ("old", "new")]
    async with imported(tmp_path) as (_, base):
        data = await recognize(list(map(str, files)))
        adapter = await base.fine_tune(data, epochs=1)
        chat = ChatFormat.of(await adapter.tokenizer())
        examples = chat.examples(samples_of(*await adapter.samples(data, lazy=True)))
        assert [chat.text(each.reply) for each in examples] == ["new", "new"]


async def test_the_loss_is_the_datas_and_earlier_examples_are_rehearsed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(audit, "ComputePool", InlineCompute)
    async with imported(tmp_path) as (swarm, base):
        await emulate_rounding(swarm)
        adapter = await base.adapter(2, lr=0.02, rounds=4)
        (row,) = await adapter.train(conversations(3), rehearsal=2)
        assert row["loss"] == pytest.approx(
            (await base.evaluate(conversations(3)))["loss"], rel=1e-3
        )
        await adapter.train(conversations(1, "never"), epochs=3, rehearsal=2)
        rehearsed = await rehearsed_by(adapter)
        assert rehearsed.items() > {"tide 1?": "at 1", "tide 2?": "at 2"}.items()
        assert "tide 0?" not in rehearsed
        found = await adapter.audit(conversations(1, "never"))
        assert (found.is_clear, found.host, found.why) == (True, "", "")


async def test_a_resumed_job_keeps_its_conversations_and_reference(tmp_path: Path) -> None:
    digests = []
    options = {"batch_size": 2, "rehearsal": 1, "resume": True, "on_notice": lambda _: None}
    for name in ("whole", "interrupted"):
        async with imported(tmp_path / name) as (swarm, base):
            adapter = await base.adapter(2, lr=0.02, rounds=2)
            if name == "interrupted":
                slow_down(swarm["a"], 1.0)
                run = asyncio.create_task(adapter.train(conversations(24), **options))
                await swarm.until(lambda: swarm["a"].host.compute.steps == 9)
                with pytest.raises(UsageError, match="another job"):
                    await adapter.begin_job(conversations(2))
                run.cancel()
                await asyncio.gather(run, return_exceptions=True)
                assert 4 < (await adapter.status()).committed_step < 12
            await adapter.train(conversations(24), **options)
            digests.append(await adapter.digest())
    assert digests[0] == digests[1]


async def test_the_reference_computes_a_pack_once_with_the_same_result(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    digests, passes = [], []
    for limit in (rehearsal.BASELINES_BYTES_MAX, 0):
        monkeypatch.setattr(rehearsal, "BASELINES_BYTES_MAX", limit)
        with mock.patch.object(rehearsal, "GradientRecorder", wraps=GradientRecorder) as recorder:
            async with imported(tmp_path / str(limit)) as (_, base):
                adapter = await base.adapter(2, lr=0.02, rounds=2)
                await adapter.train(conversations(12), batch_size=2, rehearsal=1)
                digests.append(await adapter.digest())
        passes.append(recorder.call_count)
    assert (passes, digests[0]) == ([2, 6], digests[1])


async def test_a_run_that_0_5_0_began_resumes_with_its_recipe(tmp_path: Path) -> None:
    async with imported(tmp_path) as (swarm, base):
        adapter, data = await base.adapter(2, rounds=2), conversations(80)
        slow_down(swarm["a"], 1.0)
        run = asyncio.create_task(adapter.train(data, lr=0.01, resume=True))
        await swarm.until(lambda: swarm["a"].host.compute.steps == 7)
        run.cancel()
        await asyncio.gather(run, return_exceptions=True)
        file = ResumeFile(adapter._network)
        file._path.write_text(json.dumps({key: file.read()[key] for key in ("what", "after_step")}))
        adapter._network._graph = replace(await adapter.graph(), training_version=4)  # its label
        await adapter.fine_tune(data, lr=0.01)
        assert (await adapter.status()).committed_step == 10


async def test_a_job_whose_epoch_repeats_a_dataset_is_audited_from_its_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(audit, "ComputePool", InlineCompute)
    monkeypatch.setattr(recipe, "RECIPE_STEPS_MIN", 2)
    files = [
        str(written(tmp_path / "facts.jsonl", {"question": "When is high tide?", "answer": "Now"})),
        str(written(tmp_path / "texts.jsonl", *({"text": "x" * 400} for _ in range(3)))),
    ]
    async with imported(tmp_path) as (swarm, base):
        await emulate_rounding(swarm)
        tuned = await base.fine_tune(files, rehearsal=0)  # so the tiny model need not learn it
        assert (await tuned.job()).items() >= {"epochs": 1, "steps": 5}.items()
        assert (await tuned.audit(files)).verdict == "same"


@pytest.mark.parametrize(("count", "expected"), [(19, (60, 4)), (20, (3, None))])
async def test_stored_tokens_are_repeated_unless_they_are_many(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, count: int, expected: tuple
) -> None:
    monkeypatch.setattr(small_jobs, "UNREPEATED_SAMPLES", 20)
    async with imported(tmp_path) as (swarm, base):
        await Owner(swarm).register_data("tides", conversations(count), model=base)
        job = await (await base.fine_tune("tides", detach=True)).job()
        assert (job["steps"], job.get("rehearsal")) == expected


async def test_saved_corrections_are_all_repeated_beside_other_data(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    saved = SavedExamples(tmp_path)
    for number in range(30):
        saved.save(new_example([user(f"open {number}?")], "yes"))
    faq = written(tmp_path / "faq.jsonl", *conversations(800, "no"))
    async with imported(tmp_path) as (_, base):
        tuned = await base.fine_tune([str(saved.folder), str(faq)], detach=True)
        assert (await tuned.job())["steps"] == (16 * 30 + 10 * 800) // 8
        assert caplog.text.count("800 records as") == 1


async def test_no_hint_advises_epochs_without_rehearsal(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with imported(tmp_path, trusted="a") as (_, base):
        await (await base.adapter(2)).train(conversations(4))
        assert "which repeat them with rehearsal" in caplog.text
        assert "--epochs" not in caplog.text


async def test_volunteers_rehearse_and_only_a_cheater_is_blamed(tmp_path: Path) -> None:
    async with imported(tmp_path, "awxyz", trusted="a") as (swarm, base):
        for node in swarm.nodes.values():
            slow_down(node, 0.5)
        cheat(swarm["z"], "with-standing")
        adapter = await base.adapter(2, lr=0.01, rounds=1)
        await adapter.train(conversations(48), batch_size=4, rehearsal=2)
        assert quarantined(swarm) == ["z"]
        assert set("".join(counted(swarm))) & set("wxy") == set("wxy")
