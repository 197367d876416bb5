"""Jobs of packed networks in rounds: many peers, slow peers, failures, verification and bytes."""

from __future__ import annotations

import asyncio
import functools
from collections import Counter
from pathlib import Path
from typing import Any

import pytest
from job_swarm import FedSwarm, User, ended
from packed_rounds import (
    BATCH,
    NODES,
    ROUND,
    SAMPLES,
    Rounds,
    data,
    packed,
    positions_in,
    slow_down,
)
from packed_rounds import committed as committed
from rounding_emulation import emulate_rounding
from tiny_language import CONTEXT, SPEC, language_graph

from p2pnet.compute.state import decode_state
from p2pnet.data.token_samples import write_samples
from p2pnet.errors import UsageError
from p2pnet.graph.memory import host_bytes
from p2pnet.graph.training_mode import Packed
from p2pnet.inspection.job_json import epochs_json
from p2pnet.log.jobs import DONE, STOPPED
from p2pnet.rounds import rounds, worker
from p2pnet.rounds.algorithm.assignments import samples_of
from p2pnet.rounds.algorithm.inner_loop import InnerLoop
from p2pnet.rounds.algorithm.outer_step import peers_factor
from p2pnet.rounds.orchestrator import round_commits
from p2pnet.storage.blob_server import BlobServer
from p2pnet.training import job_feeder
from p2pnet.v1 import pnode_pb2
from p2pnet.vnode.training.local_trainer import LocalTrainer
from p2pnet.vnode.training.stage_runner import StageRunner

pytestmark = pytest.mark.runs_on("virtual asyncio")

STEPS = SAMPLES // BATCH


@pytest.mark.more
async def test_more_peers_finish_sooner(tmp_path: Path, committed: Rounds) -> None:
    seconds = []
    for names in ("a", "abc"):
        async with FedSwarm(tmp_path / names, names) as swarm:
            for node in swarm.nodes.values():
                slow_down(node, 2.0)
            network = await packed(swarm)
            committed.clear()
            assert await network.begin_job(data(), epochs=2, batch_size=BATCH) == 2 * STEPS
            job = await ended(network)
            assert (job["state"], job["step"]) == (DONE, 2 * STEPS)
            assert len(committed) == 2 * STEPS // ROUND // len(names)
            assert positions_in(committed) == list(range(2 * SAMPLES))
            one, two = epochs_json(await network.status())
            assert two["loss"] < one["loss"]
            seconds.append(SAMPLES / two["samples_per_s"])
    assert seconds == pytest.approx([2.0 * SAMPLES, 2.0 * SAMPLES / 3], rel=0.02), "no idle time"


@pytest.mark.release
async def test_64_peers_train_a_batch_each(tmp_path: Path, committed: Rounds) -> None:
    async with FedSwarm(tmp_path, "".join(map(chr, range(97, 97 + 64)))) as swarm:
        network = await packed(swarm, rounds={"steps": 2}, cut_every=2)
        await network.begin_job(data(64 * 2 * BATCH), batch_size=BATCH)
        assert (await ended(network))["state"] == DONE
        (reports,) = committed
        assert [(report.steps, report.samples) for report in reports.values()] == [(2, BATCH)] * 64


async def test_slow_peer_contributes_the_steps_that_it_has_done(
    tmp_path: Path, committed: Rounds, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rounds, "ROUND_STALL_S", 16.0)
    async with FedSwarm(tmp_path, "ab") as swarm:
        await emulate_rounding(swarm)
        slow = swarm["b"].peer_id
        slow_down(swarm["a"], 4.0)
        slow_down(swarm["b"], 10.0)  # a step takes longer than STALL_S
        network = await packed(swarm)
        await network.begin_job(data(32), batch_size=BATCH)
        await swarm.until(lambda: len(committed) == 2)
        assert not swarm.emitted("left_out")
        assert 0 < committed[0][slow].steps < ROUND
        fast, slower = (committed[1][node.peer_id] for node in swarm.nodes.values())
        assert samples_of(slower) < samples_of(fast)
        assert (await network.audit(data(32))).is_clear


@pytest.mark.parametrize("who", ["orchestrator", "trainer", "suspended"])
@pytest.mark.more
async def test_failure_loses_no_other_peers_work(
    tmp_path: Path, committed: Rounds, who: str
) -> None:
    async with FedSwarm(tmp_path) as swarm:
        for node in swarm.nodes.values():
            slow_down(node, 3.0)
        network = await packed(swarm)
        await network.begin_job(data(72), batch_size=BATCH)
        await swarm.until(lambda: swarm["b"].host.compute.steps == ROUND + 1)
        failed = swarm["a" if who == "orchestrator" else "d"].peer_id
        (swarm.freeze if who == "suspended" else swarm.kill)(failed)
        assert (await ended(network))["state"] == DONE
        assert positions_in(committed) == list(range(72))
        own = [reports[swarm["b"].peer_id].steps for reports in committed]
        assert swarm["b"].host.compute.steps == sum(own)


@pytest.mark.medium
async def test_rounds_are_verified_and_audited(tmp_path: Path, committed: Rounds) -> None:
    async with FedSwarm(tmp_path, "abc") as swarm:
        await emulate_rounding(swarm)
        network = await packed(swarm, check="all")
        await network.begin_job(data(), batch_size=BATCH, schedule="cosine", seed=5)
        assert (await ended(network))["state"] == DONE
        assert {event["reason"] for event in swarm.emitted("repeated")} == {""}
        assert (await network.audit(data())).is_clear


async def test_user_is_told_that_a_short_job_divides_its_batch(tmp_path: Path) -> None:
    notices: list[str] = []
    async with FedSwarm(tmp_path, "ab") as swarm:
        for node in swarm.nodes.values():
            slow_down(node, 1.0)
        network = await packed(swarm)
        await network.train(data(16), batch_size=BATCH, on_notice=notices.append)
    assert notices == ["the job is short, so the peers share 2 samples per step"]


@pytest.mark.more
async def test_pause_takes_effect_after_a_pack(tmp_path: Path) -> None:
    async with FedSwarm(tmp_path, "a") as swarm:
        host, network = swarm["a"].host, await packed(swarm)
        slow_down(swarm["a"], 1.0)
        await network.begin_job(data(), batch_size=SAMPLES // 2)
        await swarm.until(lambda: bool(swarm.emitted("round_begun")))
        await asyncio.sleep(3)
        swarm["a"].loop.enter(host.pause)
        await asyncio.sleep(SAMPLES)
        assert host.compute.steps == 0


async def test_peers_stop_computing_when_the_job_is_stopped(tmp_path: Path) -> None:
    async with FedSwarm(tmp_path, "a") as swarm:
        compute = swarm["a"].host.compute
        network = await packed(swarm, rounds={"steps": STEPS}, cut_every=STEPS)
        slow_down(swarm["a"], 2.0)
        await network.begin_job(data(), batch_size=BATCH)
        await swarm.until(lambda: compute.steps == 1)
        await network.stop_job()
        await asyncio.sleep(worker.POLL_LEASE_S)
        assert compute.steps <= 2


async def test_outer_step_is_repeated_for_another_step(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As if an earlier orchestrator had asked for the same units, but counted fewer steps."""
    answer = worker.DilocoWorker.round

    @functools.wraps(answer)
    async def twice(self: worker.DilocoWorker, request: Any, caller: str) -> Any:
        if request.over:
            earlier = pnode_pb2.RoundRequest.FromString(request.SerializeToString())
            earlier.new_step -= 1
            await answer(self, earlier, caller)
        return await answer(self, request, caller)

    monkeypatch.setattr(worker.DilocoWorker, "round", twice)
    async with FedSwarm(tmp_path, "a") as swarm:
        network = await packed(swarm)
        await network.begin_job(data(ROUND * BATCH), batch_size=BATCH)
        await ended(network)
        commit = (await swarm.log_of(network.info.network_id)).commit
        assert commit is not None
        state = await User(swarm).session.fetch(commit.states["embed"], "")
        assert decode_state(state)[1] == commit.step == ROUND


async def test_commit_of_many_states_names_fewer_holders(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Packed, "holder_names_max", 2 * len(NODES))
    monkeypatch.setattr(round_commits, "HOLDERS_MIN", 2)
    async with FedSwarm(tmp_path, "abc") as swarm:
        network = await packed(swarm)
        await network.begin_job(data(6), batch_size=3)
        assert (await ended(network))["state"] == DONE
        commit = (await swarm.log_of(network.info.network_id)).commit
        assert commit is not None
        assert len(commit.states["embed"].holders) == 2


@pytest.mark.parametrize("batch_size", [BATCH, 100 * SAMPLES])
@pytest.mark.medium
async def test_job_stops_early_and_keeps_its_best_commit(tmp_path: Path, batch_size: int) -> None:
    async with FedSwarm(tmp_path, "ab") as swarm:
        network = await packed(swarm)
        options: dict[str, Any] = {"validation": data(2), "stop_after": 1, "keep": "best"}
        await network.begin_job(data(8), epochs=20, batch_size=batch_size, lr=0.0, **options)
        job = await ended(network)
        assert (job["state"], job["step"], job["kept"]) == (STOPPED, 2 * ROUND, [ROUND])


@pytest.mark.medium
async def test_schedule_follows_the_batches_of_all_peers(
    tmp_path: Path, committed: Rounds, monkeypatch: pytest.MonkeyPatch
) -> None:
    rates, passes = Counter[float](), LocalTrainer.passes

    def noted(self: LocalTrainer, micro_batches: Any, terms: Any, *more: Any, **how: Any) -> Any:
        rates[terms.optimizer({"lr": 1.0}, 1)["lr"] / peers_factor(3)] += 1
        return passes(self, micro_batches, terms, *more, **how)

    monkeypatch.setattr(LocalTrainer, "passes", noted)
    async with FedSwarm(tmp_path, "abc") as swarm:
        for node in swarm.nodes.values():
            slow_down(node, 1.0)
        network = await packed(swarm, rounds={"steps": ROUND, "warmup": 0})
        await network.begin_job(data(), batch_size=BATCH, schedule="step:6:0.5")
        await ended(network)
    assert rates == {1.0: 6, 0.5: 6, 0.25: 6, 0.125: 6}


async def test_peers_train_on_while_the_job_is_validated(
    tmp_path: Path, committed: Rounds, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(worker, "POLL_LEASE_S", 8.0)
    validate = job_feeder._validate

    async def slowly(*given: Any) -> Any:
        await asyncio.sleep(2 * worker.POLL_LEASE_S)
        return await validate(*given)

    monkeypatch.setattr(job_feeder, "_validate", slowly)
    async with FedSwarm(tmp_path, "ab") as swarm:
        for node in swarm.nodes.values():
            slow_down(node, 1.0)
        network, whole = await packed(swarm), write_samples([(range(CONTEXT + 1), None)], 256)
        await network.begin_job(
            data(), batch_size=BATCH, validation=(whole.x, whole.y), validate_every=5
        )
        job = await ended(network)
        assert job["state"] == DONE, job["detail"]
        assert [score["step"] for score in job["scores"]] == [8, 16, 24]
        assert swarm["b"].host.compute.steps == 3 * ROUND, "no step was lost"


@pytest.mark.more
async def test_only_adapters_travel_once_a_peer_has_the_base(
    tmp_path: Path, committed: Rounds, monkeypatch: pytest.MonkeyPatch
) -> None:
    sent, loaded = Counter[tuple[str, bytes]](), Counter[InnerLoop]()
    get, load_frozen = BlobServer._get, InnerLoop.load_frozen

    @functools.wraps(get)
    async def counted(self: BlobServer, request: Any, caller: Any) -> Any:
        async for chunk in get(self, request, caller):
            sent[caller.peer_id, request.digest] += len(chunk.data)
            yield chunk

    async def noted(self: InnerLoop, *given: Any) -> None:
        loaded[self] += self._frozen is None
        await load_frozen(self, *given)

    monkeypatch.setattr(worker, "POLL_LEASE_S", 8.0)
    monkeypatch.setattr(BlobServer, "_get", counted)
    monkeypatch.setattr(InnerLoop, "load_frozen", noted)
    async with FedSwarm(tmp_path, "a") as swarm:
        base = await packed(swarm, nodes=SPEC["nodes"])
        await base.train(data(2), batch_size=BATCH)
        adapter = await base.adapter(1, rounds=ROUND)
        await adapter.train(data(2), batch_size=BATCH)
        peer = swarm.add("b").peer_id
        for job in range(3):
            if job == 1:
                await asyncio.sleep(2 * worker.POLL_LEASE_S)
            elif job == 2:
                swarm["b"].machine.restart()
            await adapter.train(data(32), batch_size=BATCH)
            assert peer in committed[-1]
        commit = (await swarm.log_of(adapter.info.network_id)).commit
        assert commit is not None
        frozen = [ref for vnode, ref in commit.states.items() if "adapter" not in vnode]
        assert all(sent[peer, ref.digest] <= ref.size_bytes for ref in frozen)
        assert sum(sent[peer, ref.digest] for ref in frozen) > 0
        assert set(loaded.values()) == {1}


@pytest.mark.more
async def test_base_stays_loaded_after_commits_and_a_takeover(
    tmp_path: Path, committed: Rounds, monkeypatch: pytest.MonkeyPatch
) -> None:
    made, make = list[str](), StageRunner.do_make

    def noted(self: StageRunner, vnode: str, state: bytes | None) -> int:
        made.extend([vnode] * self.graph.is_frozen(vnode))
        return make(self, vnode, state)

    async with FedSwarm(tmp_path, "abc") as swarm:
        base = await packed(swarm, nodes=SPEC["nodes"])
        await base.train(data(2), batch_size=BATCH)
        adapter = await base.adapter(1, rounds=2)
        for node in swarm.nodes.values():
            slow_down(node, 3.0)
        committed.clear()
        await adapter.begin_job(data(), batch_size=BATCH)
        await swarm.until(lambda: len(committed) == 1)
        monkeypatch.setattr(StageRunner, "do_make", noted)
        await swarm.until(lambda: len(committed) == 2)
        swarm.kill((await adapter.status()).orchestrator)
        assert (await ended(adapter))["state"] == DONE
        assert len(committed) > 3
        assert not made


async def test_network_that_fits_no_machine_is_refused(tmp_path: Path) -> None:
    graph = language_graph(max_length=CONTEXT, rounds={"steps": ROUND})
    swarm = FedSwarm(tmp_path, "")
    for name in "ab":
        swarm.add(name, memory_limit_bytes=host_bytes(graph) - 1)
    async with swarm:
        with pytest.raises(UsageError, match="without rounds, as a pipeline"):
            await packed(swarm, nodes=SPEC["nodes"])


@pytest.mark.medium
async def test_interrupted_run_resumes_after_its_last_round(
    tmp_path: Path, committed: Rounds, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(User, "runs", tmp_path / "runs", raising=False)
    options: dict[str, Any] = {"batch_size": BATCH, "schedule": "cosine", "resume": True}
    digests = []
    for name in ("whole", "interrupted"):
        async with FedSwarm(tmp_path / name, "a") as swarm:
            slow_down(swarm["a"], 1.0)
            network = await packed(swarm)
            if name == "interrupted":
                run = asyncio.create_task(network.train(data(), **options))
                await swarm.until(lambda: swarm["a"].host.compute.steps == 2 * ROUND + 2)
                run.cancel()
                await asyncio.gather(run, return_exceptions=True)
            await network.train(data(), **options, on_notice=lambda _: None)
            digests.append(await network.digest())
    assert digests[0] == digests[1]
