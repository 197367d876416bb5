"""Data parallelism: several replicas compute the shards of one step."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest
from memory_client import MemorySession
from memory_swarm import MemorySwarm
from memory_wire import PendingCall
from scale import Scale, first
from small_network import plain, submit
from training_runs import ahead, digest_of_run

from p2pnet.training.feeder.feeder_shell import TrainingRun

pytestmark = pytest.mark.runs_on("virtual asyncio")

STEPS = 8
SHARDS: dict[str, Any] = {"lanes": 3, "micro_batches": 3}


async def trained(
    path: Path, nodes: str, steps: int = STEPS, **settings: Any
) -> tuple[str, list[float]]:
    async with MemorySwarm(path, nodes) as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id, **SHARDS | settings)
        run = TrainingRun(session, network)
        results = await ahead(run, steps)
        hosts = {location.host for location in (await session.status(network)).locations}
        assert len(hosts) >= settings.get("replicas", 1)
        assert not run.recoveries
        return await digest_of_run(session, network, run), [result.loss for result in results]


@pytest.mark.medium
async def test_replica_count_does_not_change_results(tmp_path: Path) -> None:
    alone = await trained(tmp_path / "1", "a")
    for copies in (2, 3):
        assert await trained(tmp_path / f"{copies}", "abcd", replicas=copies) == alone


@pytest.mark.runs_on("virtual asyncio", limit_s=300)
@pytest.mark.parametrize(
    ("replicas", "how"), first([(2, "kill"), (3, "freeze"), (2, "freeze"), (3, "kill")], 2)
)
@pytest.mark.parametrize("method", ["VNode/Train", "VNode/Follow", "Orchestrator/Report"])
@pytest.mark.ci_cases(
    "VNode/Train-2-freeze",
    "VNode/Train-3-kill",
    "VNode/Follow-2-kill",
    "VNode/Follow-3-freeze",
    "Orchestrator/Report-2-kill",
    "Orchestrator/Report-3-freeze",
)
@pytest.mark.medium
async def test_replica_failure_within_a_step_needs_no_rollback(
    tmp_path: Path, method: str, replicas: int, how: str, scale: Scale
) -> None:
    """A replica dies at its first, second, ... message of step 4.

    In the short form, each message is tried with one kind of failure, and each kind with two
    messages.
    """
    fault_free = await trained(tmp_path / "calm", "a")
    variant = 2 * (replicas == 3) + (how == "freeze")
    for message in range(1, 9) if scale.as_written else (1 + variant, 8 - variant):
        async with MemorySwarm(tmp_path / f"{message}", "abcdef") as swarm:
            session = MemorySession(swarm)
            settings = SHARDS | {"replicas": replicas, "cut_every": 1000}
            network = await submit(session, swarm["a"].peer_id, **settings)
            run = TrainingRun(session, network)
            await run.start()
            rows = (await session.status(network)).locations
            others = [row for row in rows if row.host != swarm["a"].peer_id]
            victim = next(row.host for row in others if row.standby == (message % 2 == 0))
            death = Death(swarm, victim, how, method, message)
            results = await ahead(run, STEPS)
            assert len(swarm.emitted("copy_lost")) == (death.seen >= message)
            assert len(swarm.emitted("claimed")) == 1
            assert not run.recoveries
            assert [result.loss for result in results] == fault_free[1]
            assert await digest_of_run(session, network, run) == fault_free[0]


@pytest.mark.medium
async def test_stale_weights_do_not_depend_on_the_replica_count(
    tmp_path: Path,
) -> None:
    one_shard = await trained(tmp_path / "plain", "ab", staleness=2, lanes=1, micro_batches=1)
    digest, losses = plain(STEPS, age=2)
    assert one_shard[0] == digest
    assert one_shard[1] == pytest.approx(losses, rel=1e-6)
    assert one_shard[1] != pytest.approx(plain(STEPS)[1], rel=1e-6)
    alone = await trained(tmp_path / "1", "a", staleness=2)
    for copies in (2, 3):
        path = tmp_path / f"{copies}"
        assert await trained(path, "abcd", staleness=2, replicas=copies) == alone


@pytest.mark.more
async def test_quantized_gradients_do_not_depend_on_the_replica_count(tmp_path: Path) -> None:
    exact = await trained(tmp_path / "exact", "a")
    for exchange in ("fp16", "int8"):
        alone = await trained(tmp_path / exchange, "a", exchange=exchange)
        assert alone != exact
        assert alone[1] == pytest.approx(exact[1], rel=0.05)
        for copies in (2, 3):
            path = tmp_path / f"{exchange}{copies}"
            assert await trained(path, "abcd", exchange=exchange, replicas=copies) == alone


SETTINGS: dict[str, dict[str, Any]] = {
    "one lane": {"lanes": 1},
    "one lane, clipped": {"lanes": 1, "micro_batches": 1, "clip_norm": 0.5},
    "clipped": {"clip_norm": 0.5},
    "with old weights": {"staleness": 2},
    "compressed": {"codec": "int8", "exchange": "int8"},
}


@pytest.mark.runs_on("virtual asyncio", limit_s=300)
@pytest.mark.parametrize("settings", SETTINGS.values(), ids=list(SETTINGS))
@pytest.mark.more
async def test_replica_failure_keeps_results_bit_identical(
    tmp_path: Path, settings: dict[str, Any]
) -> None:
    fault_free = await trained(tmp_path / "calm", "a", **settings)
    async with MemorySwarm(tmp_path / "not calm", "abcde") as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id, **SHARDS | settings | {"replicas": 2})
        run = TrainingRun(session, network)
        await run.start()
        rows = (await session.status(network)).locations
        victim = next(row.host for row in rows if row.host != swarm["a"].peer_id)
        Death(swarm, victim, "kill", "VNode/Train", 2)
        results = await ahead(run, STEPS)
        assert not run.recoveries
        assert [result.loss for result in results] == fault_free[1]
        assert await digest_of_run(session, network, run) == fault_free[0]


@pytest.mark.more
async def test_slow_replica_gets_fewer_shards(tmp_path: Path) -> None:
    shards = {"lanes": 3, "micro_batches": 3, "replicas": 2, "cut_every": 1000}
    async with MemorySwarm(tmp_path, "abc") as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id, **shards)
        rows = (await session.status(network)).locations
        slow = next(row.host for row in rows if list(row.shards) == [0, 1])
        compute: Any = swarm.nodes[slow].host.compute
        run = compute.run

        async def slowly(fn: Any, *args: Any) -> Any:
            await asyncio.sleep(0.1 if fn.__name__ == "do_backward" else 0.0)
            return await run(fn, *args)

        compute.run = slowly
        training = TrainingRun(session, network)
        await ahead(training, 60)

        rows = (await session.status(network)).locations
        assert {tuple(row.shards) for row in rows if row.host == slow} == {(0,)}
        assert not training.recoveries
        assert len(swarm.emitted("lanes_moved")) == 1
        digest = await digest_of_run(session, network, training)
    assert digest == (await trained(tmp_path / "calm", "a", 60))[0]


class Death:
    """Fails a host when its n-th message of step 4 is in transit."""

    def __init__(self, swarm: MemorySwarm, victim: str, how: str, method: str, at: int) -> None:
        self.seen = 0

        def hook(call: PendingCall) -> None:
            about = call.method == method and call.request.id.step == 4
            if about and victim in (call.source, call.to):
                self.seen += 1
                if self.seen == at:
                    getattr(swarm, how)(victim)

        swarm.before.append(hook)
