"""A job waits for whatever waiting can cure, and loses no result to an interruption."""

from __future__ import annotations

import asyncio
import errno
from pathlib import Path
from typing import Any

import pytest
from job_swarm import FedSwarm, User, data, ended, submitted
from validated_jobs import ROUNDS, VALIDATED, committed, scored, script_validation

from p2pnet.client.session import LocalNodeError
from p2pnet.errors import UnreachableError, UsageError
from p2pnet.log import compaction
from p2pnet.log.jobs import DONE, FAILED, STOPPED

pytestmark = pytest.mark.runs_on("virtual asyncio")

MODES = [{}, ROUNDS]


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize(
    "errors",
    [
        [UnreachableError("no answer")],
        [RuntimeError("now and then")],
        [MemoryError(), OSError(errno.ENOSPC, "No space"), MemoryError(), LocalNodeError("busy")],
    ],
)
@pytest.mark.medium
async def test_a_failed_validation_is_repeated(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mode: dict[str, Any], errors: list[Exception]
) -> None:
    script_validation(monkeypatch, {step: list(errors) for step in (5, 10, 15)})
    async with FedSwarm(tmp_path, "a") as swarm:
        network = await submitted(swarm, **mode)
        await network.begin_job(data(), epochs=3, **VALIDATED)
        job = await ended(network)
        assert (job["state"], scored(job)) == (DONE, [5, 10, 15])


async def test_a_job_says_what_it_waits_for_and_fails_on_unusable_data(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    errors = {5: [UnreachableError("no answer")] * 5, 10: [UsageError("too long")] * 3}
    script_validation(monkeypatch, errors)
    async with FedSwarm(tmp_path, "a") as swarm:
        network = await submitted(swarm)
        await network.begin_job(data(), epochs=3, **VALIDATED)
        await asyncio.sleep(10)
        assert (await network.job())["detail"] == "step 5 cannot be validated yet: no answer"
        job = await ended(network)
        assert (job["state"], scored(job)) == (FAILED, [5])
        assert "too long" in job["detail"]


@pytest.mark.parametrize("step", [5, 10])
async def test_an_attached_run_first_repeats_an_interrupted_validation(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: int
) -> None:
    monkeypatch.setattr(User, "runs", tmp_path / "runs", raising=False)
    script_validation(monkeypatch, {step: [UnreachableError("no answer")]})
    async with FedSwarm(tmp_path, "a") as swarm:
        network = await submitted(swarm)
        with pytest.raises(UnreachableError):
            await network.train(data(), epochs=2, resume=True, **VALIDATED)
        await network.train(data(), epochs=2, resume=True, **VALIDATED)
        assert scored(await network.job()) == [5, 10]


@pytest.mark.more
@pytest.mark.parametrize("mode", MODES)
async def test_a_takeover_during_a_validation_loses_neither_scores_nor_the_curve(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mode: dict[str, Any]
) -> None:
    script_validation(monkeypatch, {})
    async with FedSwarm(tmp_path, "abc") as swarm:
        network = await submitted(swarm, **mode)
        await network.begin_job(data(), epochs=6, validate_every=15, **VALIDATED)
        await committed(network, 15)
        swarm.kill(swarm["a"].peer_id)
        job = await ended(network)
        assert (len(job["scores"]), scored(job)[-1]) == (2, 30)
        assert sorted((await network.status()).job.loss_curve) == list(range(1, 31))


@pytest.mark.parametrize("error", [LocalNodeError("ping timeout"), UnreachableError("no answer")])
@pytest.mark.medium
async def test_train_waits_through_a_long_outage(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: Exception
) -> None:
    async def silent() -> None:
        raise error

    script_validation(monkeypatch, {})
    async with FedSwarm(tmp_path, "a") as swarm:
        network, said = await submitted(swarm, **ROUNDS), list[str]()
        training = asyncio.create_task(
            network.train(data(), epochs=3, on_notice=said.append, **VALIDATED)
        )
        await committed(network, 5)
        with monkeypatch.context() as patch:
            patch.setattr(network._network, "status", silent)
            await asyncio.sleep(700)
        assert len(await training) == 3
        assert f"waiting for the training of small: {error}" in said


@pytest.mark.parametrize(("error", "state"), [(BrokenPipeError, DONE), (ValueError, STOPPED)])
async def test_a_callback_stops_a_job_but_a_closed_terminal_does_not(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: type[Exception], state: str
) -> None:
    def fail(row: object) -> None:
        raise error

    script_validation(monkeypatch, {})
    async with FedSwarm(tmp_path, "a") as swarm:
        network = await submitted(swarm, **ROUNDS)
        with pytest.raises(error):
            await network.train(data(), epochs=3, on_epoch=fail, **VALIDATED)
        assert (await ended(network))["state"] == state


@pytest.mark.more
async def test_resuming_keeps_the_best_weights_the_curve_and_early_stopping(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(User, "runs", tmp_path / "runs", raising=False)
    monkeypatch.setattr(compaction, "ENTRIES_MAX", 4)
    script_validation(monkeypatch, {})
    options = VALIDATED | {"epochs": 20, "stop_after": 7, "resume": True}
    async with FedSwarm(tmp_path, "a") as swarm:
        network = await submitted(swarm, **ROUNDS)
        training = asyncio.create_task(network.train(data(), **options))
        await committed(network, 20)
        training.cancel()
        await asyncio.gather(training, return_exceptions=True)
        best = await network.weights(5)
        await asyncio.sleep(100)  # states are not deleted while they are new
        await network.train(data(), **options)
        job = await network.job()
        assert (job["state"], scored(job)) == (STOPPED, list(range(5, 45, 5)))
        assert (await network.weights(job["best"]["step"])).keys() == best.keys()
        log = await swarm.log_of(network.info.network_id)
        assert [step for step, _ in log.job.curve.points] == list(range(1, 41))


async def test_a_job_that_was_stopped_in_its_last_validation_does_not_start_over(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(User, "runs", tmp_path / "runs", raising=False)
    script_validation(monkeypatch, {})
    options = VALIDATED | {"epochs": 3, "resume": True}
    async with FedSwarm(tmp_path, "a") as swarm:
        network = await submitted(swarm, **ROUNDS)
        training = asyncio.create_task(network.train(data(), **options))
        await committed(network, 15)
        training.cancel()
        await asyncio.gather(training, return_exceptions=True)
        await network.train(data(), **options)
        status = await network.status()
        assert (status.committed_step, status.job.kept) == (15, [5])
