"""GRPO jobs in rounds: they learn and resume, and forged rewards or rollouts are caught."""

from __future__ import annotations

import asyncio
import contextvars
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from community_rounds import counted, quarantined, resign, rows, tamper
from objective_jobs import GRPO, earlier_rewards, imported, last_score, prompts
from packed_rounds import slow_down
from virtual_time import InlineCompute

from p2pnet.client.callbacks import Callback
from p2pnet.errors import RemoteError, UsageError
from p2pnet.language.objectives import grpo
from p2pnet.log.jobs import NO_TERMS, begun
from p2pnet.rounds import rounds as round_rules
from p2pnet.rounds.algorithm.inner_loop import InnerLoop, RoundStart
from p2pnet.rounds.algorithm.outer_step import apply_outer_step
from p2pnet.training import runs
from p2pnet.training.audit import audit
from p2pnet.training.reward_check import has_not_improved

pytestmark = pytest.mark.runs_on("virtual asyncio")


@pytest.mark.medium
@pytest.mark.parametrize(("nodes", "trusted"), [("a", ""), ("abc", ""), ("abc", "a")])
async def test_by_default_each_step_has_fresh_replies(
    tmp_path: Path, nodes: str, trusted: str
) -> None:
    async with imported(tmp_path, nodes, trusted=trusted) as (_, base):
        adapter = await base.fine_tune(prompts(range(12)), epochs=1, **GRPO)
        rounds = (await adapter.status()).job.rollouts
    assert [(each.step, each.groups) for each in rounds] == [(step, 2) for step in range(1, 7)]


@pytest.mark.medium
@pytest.mark.parametrize(
    ("count", "given", "expected"),
    [
        (2, {}, (48, 48, 10)),
        (32, {}, (3, 48, 16)),
        (94, {}, (2, 94, 47)),
        (96, {}, (1, 48, 48)),
        (32, {"epochs": 1}, (1, 16, 16)),
    ],
)
async def test_few_prompts_are_repeated(
    tmp_path: Path, count: int, given: dict[str, int], expected: tuple[int, int, int]
) -> None:
    options = {**GRPO, **given, "validation": prompts([99]), "detach": True}
    async with imported(tmp_path) as (_, base):
        adapter = await base.fine_tune(prompts(range(count)), **options)
        job = begun((await adapter.status()).job.begin)
    assert (job.epochs, job.steps, job.validate_every) == expected


@pytest.mark.medium
async def test_a_job_that_does_not_improve_the_model_says_so(tmp_path: Path) -> None:
    notices: list[str] = []
    async with imported(tmp_path) as (_, base):
        adapter = await base.adapter(2, lr=0.0, rounds="auto")
        before = await adapter.evaluate(prompts(range(4)), reward=GRPO["reward"], reply_length=2)
        await adapter.train(prompts(range(4)), **GRPO, on_notice=notices.append)
        job = await adapter.job()
    assert job["reward_gain"] == 0
    assert has_not_improved(job)
    reward = f"{before['reward']:.2f}"
    assert f"on 4 prompts was {reward} before the job, and is {reward} now" in notices[-1]


@pytest.mark.more
async def test_an_interrupted_job_resumes_and_learns(tmp_path: Path) -> None:
    options = {**GRPO, "validation": prompts(range(90, 98)), "keep": "best", "resume": True}
    digests, details = [], []
    for name in ("whole", "interrupted"):
        async with imported(tmp_path / name) as (swarm, base):
            adapter = await base.adapter(8, lr=0.005, rounds=4)
            if name == "interrupted":
                slow_down(swarm["a"], 1.0)
                run = asyncio.create_task(adapter.train(prompts(range(40)), **options))
                await swarm.until(lambda: swarm["a"].host.compute.steps == 10)
                run.cancel()
                await asyncio.gather(run, return_exceptions=True)
                assert 0 < (await adapter.status()).committed_step < 20
            await adapter.train(prompts(range(40)), **options, on_notice=lambda _: None)
            assert (await last_score(adapter))["accuracy"] == 1
            digests.append(await adapter.digest())
            details.append((await adapter.job())["detail"])
            if name == "whole":
                first, *_, last = rounds = (await adapter.status()).job.rollouts
                assert [(r.step, r.groups, r.replies) for r in rounds] == [
                    (step, 8, 32) for step in range(4, 21, 4)
                ]
                assert last.reward > 1.5 * first.reward
    assert digests[0] == digests[1]
    assert details[0] == details[1]  # a resumed job keeps the score from its start
    assert "on 8 held-out prompts has risen from" in details[0]


@pytest.mark.more
async def test_a_job_of_an_earlier_release_resumes_with_its_one_epoch(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    data, options = prompts(range(16)), {**GRPO, "group_size": 4, "schedule": "wsd"}
    async with imported(tmp_path) as (swarm, base):
        slow_down(swarm["a"], 1.0)
        with monkeypatch.context() as earlier:
            earlier.setattr(runs, "VERSION", "0.6.0")
            run = asyncio.create_task(base.fine_tune(data, epochs=1, **options))
            await swarm.until(lambda: swarm["a"].host.compute.steps == 4)
        run.cancel()
        await asyncio.gather(run, return_exceptions=True)

        status = await (await base.fine_tune(data, **options)).status()
    assert begun(status.job.begin).done
    assert status.committed_step == 8


@pytest.mark.more
@pytest.mark.parametrize(
    ("version_line", "has_earlier_rules"),
    [
        ("", True),
        ("version:2 (needs p2pnet 0.4.0)\n", True),
        ("version:3 (needs p2pnet 0.5.0)\n", False),
    ],
)
async def test_a_job_of_an_earlier_release_resumes_with_todays_rewards(
    tmp_path: Path, version_line: str, has_earlier_rules: bool
) -> None:
    options, data, notices = {**GRPO, "resume": True}, prompts(range(16)), []
    async with imported(tmp_path) as (swarm, base):
        adapter = await base.adapter(2, rounds=2)
        slow_down(swarm["a"], 1.0)
        with earlier_rewards(version_line):
            run = asyncio.create_task(adapter.train(data, **options))
            await swarm.until(lambda: swarm["a"].host.compute.steps == 6)
        run.cancel()
        await asyncio.gather(run, return_exceptions=True)
        stored = begun((await adapter.status()).job.begin).objective
        assert (stored.reward, stored.has_earlier_rules) == (GRPO["reward"], has_earlier_rules)

        await adapter.train(data, **options, on_notice=notices.append)
        job = begun((await adapter.status()).job.begin)
        assert job.done
        assert (job.objective.reward, job.objective.has_earlier_rules) == (GRPO["reward"], False)
        assert any("not comparable" in notice for notice in notices) == has_earlier_rules


@pytest.mark.more
@pytest.mark.parametrize("version_line", ["", "version:3 (needs p2pnet 0.5.0)\n"])
async def test_audit_refuses_only_commits_by_earlier_rewards(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, version_line: str
) -> None:
    monkeypatch.setattr("p2pnet.log.new_entries.PROTOCOL_VERSION", 0)  # as before 0.7.0
    monkeypatch.setattr("p2pnet.training.audit.round_replayer._LAST_LABEL", 0)
    monkeypatch.setattr(audit, "ComputePool", InlineCompute)
    monkeypatch.setattr(InlineCompute, "fingerprint_of", lambda self, device: "alike")
    async with imported(tmp_path) as (_, base):
        adapter, data = await base.adapter(2, rounds=2), prompts(range(4))
        with earlier_rewards(version_line):
            await adapter.train(data, **GRPO)
        if version_line:
            assert (await adapter.audit(data)).verdict == "same"
        else:
            with pytest.raises(UsageError, match=r"earlier rules.*p2pnet 0\.6\.0 can"):
                await adapter.audit(data)


@pytest.mark.more
@pytest.mark.parametrize("forged", ["rewards", "rollouts", "totals"])
async def test_a_forger_is_quarantined(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, forged: str
) -> None:
    """Rewards in another order, and other tokens, leave the stated totals as they are."""
    async with imported(tmp_path, "axz", trusted="a") as (swarm, base):
        is_forging = contextvars.ContextVar("is_forging", default=False)
        train, weighted = InnerLoop.train, grpo.Grpo.weighted

        async def train_as(self: InnerLoop, *given: Any) -> Any:
            is_trial = given[3].samples == 1 and given[3].span == 1
            is_forging.set(self._compute is swarm["z"].host.compute and not is_trial)
            return await train(self, *given)

        def forge(self: grpo.Grpo, graph: Any, groups: list[grpo.Group]) -> Any:
            if is_forging.get() and forged == "rewards":
                groups = [each._replace(rewards=each.rewards[::-1]) for each in groups]
            for group in groups if is_forging.get() and forged == "rollouts" else ():
                group.replies[group.rewards.index(max(group.rewards))].tokens[0] = 7
            return weighted(self, graph, groups)

        def boast(report: Any) -> None:
            report.rollouts.groups_without_signal += (
                forged == "totals" and report.assignment.span > 1
            )

        monkeypatch.setattr(InnerLoop, "train", train_as)
        monkeypatch.setattr(grpo.Grpo, "weighted", forge)
        tamper(monkeypatch, swarm["z"], lambda _, reply: resign(swarm["z"], reply.report, boast))
        for node in swarm.nodes.values():
            slow_down(node, 0.5)
        adapter = await base.adapter(2, lr=0.005, rounds=4)
        await adapter.train(prompts(range(48)), **{**GRPO, "batch_size": 3})
        assert quarantined(swarm) == ["z"]
        assert "x" in "".join(counted(swarm))


@pytest.mark.more
async def test_a_machine_that_cannot_sample_is_left_out_without_blame(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It has trained the job before."""
    async with imported(tmp_path, "axy", trusted="a") as (swarm, base):
        unable = [swarm["y"].host.compute]

        async def check_as(self: InnerLoop, objective: Any) -> None:
            with monkeypatch.context() as patch:
                if self._compute in unable:
                    patch.setattr(grpo, "why_not_here", lambda _: "it is a GPU")
                objective.check_machine(self._frozen)

        monkeypatch.setattr(InnerLoop, "check", check_as)
        for node in swarm.nodes.values():
            slow_down(node, 0.5)
        adapter = await base.adapter(2, rounds=2)
        await adapter.train([{"text": f"{n} is a number"} for n in range(36)], batch_size=3)
        before = len(counted(swarm))
        assert "y" in "".join(counted(swarm))
        await adapter.train(prompts(range(16)), **GRPO)
        assert set("".join(counted(swarm)[before:])) <= {"a", "x"}
        found = await rows(swarm, adapter)
        assert (found["y"]["standing"], quarantined(swarm)) == ("standing", [])
        assert "it cannot sample replies for grpo: it is a GPU" in found["y"]["why"]
        assert not [each for each in swarm.emitted("left_out") if "GPU" in each["reason"]]

        unable.append(swarm["a"].host.compute)
        steps = swarm["x"].host.compute.steps
        with pytest.raises(RemoteError, match="cannot sample replies for grpo"):
            await adapter.train(prompts(range(16)), **GRPO)
        assert swarm["x"].host.compute.steps == steps


async def test_invalid_settings_are_refused(tmp_path: Path) -> None:
    async with imported(tmp_path) as (_, base):
        adapter = await base.adapter(2, rounds=2)
        for options, message in (
            ({"reward": None}, "grpo needs --reward: give number"),
            ({"reward": "length"}, "is not a reward"),
            ({"group_size": 1}, "a group size of 2 to"),
            ({"temperature": 0}, "a temperature of 0.01 to"),
            ({"reply_length": -1}, "must be positive numbers"),
            ({"objective": None}, "--reward needs --objective grpo"),
        ):
            with pytest.raises(UsageError, match=message):
                await adapter.train(prompts(range(4)), **{**GRPO, **options})
        assert await adapter.job() is None


@pytest.mark.more
async def test_rollouts_depend_only_on_the_rounds_weights(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Not on the inner steps, which CPUs round differently, nor on a stability test's weights."""
    train, totals = InnerLoop.train, []

    async def repeated(self: InnerLoop, start: RoundStart, *given: Any) -> Any:
        update, report = await train(self, start, *given[:3])
        others = (await train(self, replace(start, terms=NO_TERMS), *given[:3]))[1]
        moved = apply_outer_step(start.graph, start.states, {"": (1, update)}, 1)[0]
        for unperturbed in (start.states, None):
            changed = replace(start, states=moved, unperturbed=unperturbed)
            totals.append((await train(self, changed, *given[:3]))[1].rollouts == report.rollouts)
        totals.append(others.rollouts == report.rollouts)
        return update, report

    monkeypatch.setattr(InnerLoop, "train", repeated)
    async with imported(tmp_path) as (_, base):
        await (await base.adapter(2, rounds=6)).train(prompts(range(12)), lr=0.1, **GRPO)
    assert totals == [True, False, True]


@pytest.mark.more
@pytest.mark.parametrize("trusted", ["", "a"], ids=["open swarm", "community"])
async def test_a_long_step_shows_progress_and_does_not_stall(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, trusted: str
) -> None:
    """Sampling has many more passes than the step has prompts."""
    shown: list[float] = []

    class Watching(Callback):
        def on_progress(self, done: float, tokens: float) -> None:
            shown.append(done)

    monkeypatch.setattr(round_rules, "ROUND_STALL_S", 40.0)
    async with imported(tmp_path, "a", trusted=trusted) as (swarm, base):
        adapter = await base.adapter(2, rounds=1)
        compute = swarm["a"].host.compute
        run_for = compute.run_for

        async def slowly(*given: Any) -> Any:
            await asyncio.sleep(12.0)
            return await run_for(*given)

        monkeypatch.setattr(compute, "run_for", slowly)
        options = {**GRPO, "reply_length": 10}
        await adapter.train(prompts(range(2)), **options, callbacks=[Watching()])
        assert not swarm.emitted("left_out")
        assert len({done for done in shown if 0 < done < 1}) > 3
