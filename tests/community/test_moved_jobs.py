"""A job keeps its scores, commits, reference and loss curve when the trusted nodes change."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from community_club import Club, founded
from job_swarm import FedSwarm, data, ended
from objective_jobs import pairs, write_model
from small_network import SMALL
from validated_jobs import ROUNDS, VALIDATED, committed, scored, script_validation

from p2pnet.log import compaction
from p2pnet.log.jobs import DONE

pytestmark = [pytest.mark.runs_on("virtual asyncio"), pytest.mark.more]


@pytest.mark.release
async def test_train_follows_its_job_and_the_best_weights_outlast_two_moves(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(compaction, "ENTRIES_MAX", 4)
    script_validation(monkeypatch, {})
    async with FedSwarm(tmp_path, "az") as swarm:
        club = Club(swarm, "a")
        network = await club.founder.submit(SMALL | ROUNDS)
        training = asyncio.create_task(network.train(data(), epochs=12, **VALIDATED))
        await committed(network, 30)
        before = await network.job()
        step = before["best"]["step"]
        weights = await network.weights(step)
        assert (await club.replace(add="z", remove="a"))["small"]["resumed"]
        await training
        job = await network.job()
        assert (job["state"], scored(job)[-1]) == (DONE, 60)
        assert job["scores"][: len(before["scores"])] == before["scores"]

        await club.replace(add="a", remove="z")
        await club.kill("z")
        moved = await club.founder.network("small")
        assert (await moved.job())["scores"] == job["scores"]
        assert sorted((await moved.status()).job.loss_curve) == list(range(1, 61))
        for name, values in (await moved.weights(step)).items():
            assert (values == weights[name]).all()
        row = await club.founder.propose(release=step, of="small")
        assert row["changes"]["release"]["would_be"]["score"]["loss"] == job["best"]["loss"]


async def test_a_dpo_job_takes_its_reference_along(tmp_path: Path) -> None:
    async with FedSwarm(tmp_path / "swarm", "az") as swarm:
        club = Club(swarm, "a")
        base = await club.founder.import_model(write_model(tmp_path / "model"), name="tiny")
        adapter = await base.adapter(2, lr=0.02, rounds=2, name="tuned")
        await adapter.begin_job(
            pairs(range(32)),
            objective="dpo",
            batch_size=2,
            validation=pairs(range(90, 92)),
            validate_every=2,
        )
        await committed(adapter, 6)
        reference = await adapter.weights(0)
        assert (await club.replace(add="z", remove="a"))["tuned"]["resumed"]
        await club.kill("a")
        moved = await club.founder.network("tuned")
        assert (await ended(moved))["state"] == DONE
        for name, values in (await moved.weights(0)).items():
            assert (values == reference[name]).all()


async def test_lost_best_weights_do_not_hold_up_a_move(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    script_validation(monkeypatch, {})
    async with founded(tmp_path, "a") as club:
        await club.network.train(data(), epochs=3, **VALIDATED)
        log = await club.swarm.log_of(club.network.info.network_id)
        club.swarm["a"].store.drop(log.restorable[5].states["out"].digest.hex())
        assert (await club.replace(add="x"))["small"]["step"] == 15
        job = await (await club.founder.network("small")).job()
        assert (scored(job), job["kept"]) == ([5, 10, 15], [])
