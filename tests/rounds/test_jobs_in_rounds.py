"""DiLoCo jobs, while peers join, leave or are partitioned."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest
from job_swarm import FedSwarm, User, ended, submitted
from memory_client import MemorySession
from round_jobs import (
    BATCH,
    EPOCHS,
    ROUND,
    ROUNDS,
    SAMPLES,
    STEPS,
    assert_job_succeeds,
    data,
    start_job,
)
from small_network import SMALL

from p2pnet import AsyncNetwork
from p2pnet.base.keys import peer_id_of
from p2pnet.errors import RefusedError, UsageError
from p2pnet.inspection.job_json import epochs_json
from p2pnet.log.jobs import DONE, STOPPED
from p2pnet.rounds import worker
from p2pnet.rounds.host.round_trainer import RoundTrainer
from p2pnet.v1.orchestrator_pb2 import StepJournal
from p2pnet.v1.pnode_pb2 import RoundRequest
from p2pnet.vnode.training.stage_runner import StageRunner

pytestmark = pytest.mark.runs_on("virtual asyncio")


@pytest.mark.medium
async def test_all_peers_contribute_pseudo_gradients_to_each_commit(tmp_path: Path) -> None:
    async with FedSwarm(tmp_path) as swarm:
        network = await start_job(swarm)
        await assert_job_succeeds(swarm, network)
        everybody = sorted(node.peer_id for node in swarm.nodes.values())
        assert [event["hosts"] for event in swarm.emitted("round_begun")] == [everybody] * 5
        assert [sorted(event["counted"]) for event in swarm.emitted("round_over")] == [
            everybody
        ] * 5
        status = await network.status()
        assert sum(trainer.samples for trainer in status.round.trainers) == BATCH
        commit = (await swarm.log_of(network.info.network_id)).commit
        assert commit is not None
        signed = await MemorySession(swarm, "owner").fetch(commit.journal, "")
        reports = StepJournal.FromString(signed).reports
        assert sorted(peer_id_of(report.public_key) for report in reports) == everybody
        rows = epochs_json(status)
        assert [row["epoch"] for row in rows] == [1, 2, 3, 4]
        assert rows[-1]["loss"] < rows[0]["loss"]


@pytest.mark.medium
async def test_rounds_are_reproducible_bit_for_bit(tmp_path: Path) -> None:
    digests = []
    for name in ("one", "two"):
        async with FedSwarm(tmp_path / name, "a") as swarm:
            digests.append((await ended(await start_job(swarm)))["model_digest"])
    assert digests[0] == digests[1]


@pytest.mark.medium
async def test_next_round_starts_before_the_commit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fetched, start = [], RoundTrainer.with_states

    async def noted(self: RoundTrainer, *given: Any) -> Any:
        fetched.append(self)
        return await start(self, *given)

    monkeypatch.setattr(RoundTrainer, "with_states", noted)
    async with FedSwarm(tmp_path) as swarm:
        await assert_job_succeeds(swarm, await start_job(swarm))
        assert len(swarm.emitted("round_over")) == 5
    assert len(fetched) == 2 * 4  # and the last one, which is shorter


@pytest.mark.parametrize("event", ["round_begun", "round_over", "committed"])
@pytest.mark.parametrize("who", ["orchestrator", "trainer"])
@pytest.mark.medium
async def test_peer_failure_loses_only_its_own_contribution(
    tmp_path: Path, event: str, who: str
) -> None:
    async with FedSwarm(tmp_path) as swarm:
        network = await start_job(swarm)
        await swarm.until(lambda: any(emitted["step"] >= ROUND for emitted in swarm.emitted(event)))
        swarm.kill(swarm["a" if who == "orchestrator" else "d"].peer_id)
        await assert_job_succeeds(swarm, network)


@pytest.mark.medium
async def test_non_orchestrator_cannot_cancel_a_round(tmp_path: Path) -> None:
    async with FedSwarm(tmp_path) as swarm:
        network = await start_job(swarm)
        await swarm.until(lambda: bool(swarm.emitted("round_begun")))
        history = await swarm.log_of(network.info.network_id)
        request = RoundRequest(
            manifest=history.manifest, log_replicas=history.log_replicas, after_step=999, steps=1
        )
        for _ in range(9):
            reply = await swarm.ask("d", request, by="stranger")
            assert "does not orchestrate" in reply.refusal.detail
            await asyncio.sleep(0.1)
        await assert_job_succeeds(swarm, network)
        assert not swarm.emitted("left_out")


@pytest.mark.medium
async def test_partitioned_peer_rejoins(tmp_path: Path) -> None:
    async with FedSwarm(tmp_path) as swarm:
        network = await start_job(swarm)
        away = swarm["d"].peer_id
        await swarm.until(lambda: bool(swarm.emitted("round_over")))
        swarm.freeze(away)
        await swarm.until(lambda: any(event["host"] == away for event in swarm.emitted("left_out")))
        swarm.thaw(away)
        await assert_job_succeeds(swarm, network)


@pytest.mark.more
async def test_a_newcomer_takes_part_from_the_next_round_on(tmp_path: Path) -> None:
    async with FedSwarm(tmp_path) as swarm:
        late = swarm["d"].peer_id
        swarm.freeze(late, noticed=True)
        network = await start_job(swarm)
        await swarm.until(lambda: bool(swarm.emitted("round_over")))
        swarm.thaw(late)
        await assert_job_succeeds(swarm, network)
        took_part = [late in event["hosts"] for event in swarm.emitted("round_begun")]
        assert took_part[0] is False
        assert took_part[-1] is True


@pytest.mark.medium
async def test_validation_runs_between_rounds(tmp_path: Path) -> None:
    async with FedSwarm(tmp_path, "ab") as swarm:
        network = await start_job(swarm, validation=data(), validate_every=10)
        job = await ended(network)
        assert [score["step"] for score in job["scores"]] == [10, 20, STEPS]


async def test_step_by_step_training_is_refused(tmp_path: Path) -> None:
    async with FedSwarm(tmp_path, "a") as swarm:
        network = await submitted(swarm, **ROUNDS)
        x, y = data()
        with pytest.raises(RefusedError, match="cannot be fed step by step"):
            await network.train_step(x[:4], y[:4])


async def test_job_waits_for_peers_and_reports_it(tmp_path: Path) -> None:
    async with FedSwarm(tmp_path, "ab") as swarm:
        for node in swarm.nodes.values():
            node.host.compute.paused = True
        network = await start_job(swarm)
        await asyncio.sleep(5)
        status = await network.status()
        assert status.detail == "no peer is training it yet: this peer has paused"
        for node in swarm.nodes.values():
            node.host.compute.paused = False
        await assert_job_succeeds(swarm, network)


async def test_attached_training_reports_to_callbacks(tmp_path: Path) -> None:
    async with FedSwarm(tmp_path, "ab") as swarm:
        network = await submitted(swarm, **ROUNDS)
        received: list[int] = []
        with pytest.raises(UsageError, match="pass all samples and targets"):
            await network.train(lambda epoch: [data()])
        rows = await network.train(
            data(), epochs=EPOCHS, batch_size=BATCH, on_step=lambda step, _: received.append(step)
        )
        assert [row["epoch"] for row in rows] == [1, 2, 3, 4]
        assert rows[-1]["accuracy"] > 0.8 > rows[0]["accuracy"]
        assert received[-1] == STEPS
        assert (await ended(network))["state"] == DONE


async def test_attached_training_stops_with_its_program(tmp_path: Path) -> None:
    async with FedSwarm(tmp_path, "ab") as swarm:
        network = await submitted(swarm, **ROUNDS)
        run = asyncio.create_task(network.train(data(), epochs=100, batch_size=BATCH))
        await swarm.until(
            lambda: any(event["step"] >= 2 * ROUND for event in swarm.emitted("committed"))
        )
        run.cancel()
        await asyncio.gather(run, return_exceptions=True)
        assert (await ended(network))["state"] == STOPPED
        assert (await network.status()).committed_step >= 2 * ROUND


async def test_finished_network_is_evicted_before_its_lease_ends(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(worker, "TRAINED_MAX", 1)
    async with FedSwarm(tmp_path, "a") as swarm:
        for name in ("first", "second"):
            network = await submitted(swarm, **ROUNDS, name=name)
            async with asyncio.timeout(worker.EVICTABLE_S):
                await network.train(data(), batch_size=BATCH)
            await asyncio.sleep(worker.EVICTABLE_S)


async def interrupted(swarm: FedSwarm, network: AsyncNetwork, **options: Any) -> None:
    """Trains, and simulates Ctrl-C in the second epoch."""
    run = asyncio.create_task(network.train(data(), resume=True, **options))
    await swarm.until(
        lambda: any(event["step"] >= 2 * ROUND for event in swarm.emitted("committed"))
    )
    run.cancel()
    await asyncio.gather(run, return_exceptions=True)


@pytest.mark.parametrize("how", ["stopped", "crashed", "scheduled"])
async def test_interrupted_run_resumes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, how: str
) -> None:
    monkeypatch.setattr(User, "runs", tmp_path / "runs", raising=False)
    options: dict[str, Any] = {"epochs": EPOCHS, "batch_size": BATCH}
    options["schedule"] = "cosine" if how == "scheduled" else "constant"
    async with FedSwarm(tmp_path, "a") as swarm:
        network = await submitted(swarm, **ROUNDS)
        with monkeypatch.context() as patch:
            if how == "crashed":  # so nobody stops the job
                patch.setattr(network, "stop_job", lambda: asyncio.sleep(0))
            await interrupted(swarm, network, **options)
        if how == "scheduled":
            with pytest.raises(UsageError, match=r"cannot resume the schedule .* --again"):
                await network.train(data(), resume=True, **options)
            return
        messages: list[str] = []
        rows = await network.train(data(), resume=True, on_notice=messages.append, **options)
        assert "interrupted" in messages[0]
        assert [row["epoch"] for row in rows] == [1, 2, 3, 4][how == "stopped" :]
        repeated = 2 * ROUND % (SAMPLES // BATCH) if how == "stopped" else 0
        assert (await network.status()).committed_step == STEPS + repeated


async def test_frozen_weights_stay_and_are_not_sent(tmp_path: Path) -> None:
    nodes = [{**node, "trainable": node["id"] != "fc1"} for node in SMALL["nodes"]]
    loaded = []

    class Noting(StageRunner):
        def do_make(self, vnode: str, state: bytes | None) -> int:
            loaded.append(vnode)
            return super().do_make(vnode, state)

    async with FedSwarm(tmp_path, "ab") as swarm:
        swarm["b"].host.faults.make_runner = Noting
        network = await submitted(swarm, **ROUNDS, nodes=nodes)
        before = await network.weights()
        await network.begin_job(data(), epochs=1, batch_size=BATCH)
        assert (await ended(network))["state"] == DONE
        changed = [
            name
            for name, array in (await network.weights()).items()
            if (array != before[name]).any()
        ]
        assert {name.partition(".")[0] for name in changed} == {"fc2", "out"}
        assert loaded.count("fc2") > loaded.count("fc1") == 1


@pytest.mark.medium
async def test_adapters_learn_in_rounds(tmp_path: Path) -> None:
    async with FedSwarm(tmp_path, "ab") as swarm:
        network = await submitted(swarm)
        adapter = await network.adapter(2, lr=0.01, rounds=ROUND)
        await adapter.begin_job(data(), epochs=EPOCHS, batch_size=BATCH)
        assert (await ended(adapter))["state"] == DONE
        rows = epochs_json(await adapter.status())
        assert rows[-1]["loss"] < rows[0]["loss"]
        before, after = await network.weights(), await adapter.weights()
        assert all((after[name] == array).all() for name, array in before.items())


@pytest.mark.more
async def test_job_resumes_after_all_machines_were_offline(tmp_path: Path) -> None:
    async with FedSwarm(tmp_path) as swarm:
        network = await start_job(swarm)
        await swarm.until(lambda: bool(swarm.emitted("round_over")))
        for node in swarm.nodes.values():
            swarm.freeze(node.peer_id)
        await asyncio.sleep(100)
        for node in swarm.nodes.values():
            swarm.thaw(node.peer_id)
        await assert_job_succeeds(swarm, network)
