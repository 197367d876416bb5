"""Steps may take hours. Only a host that stops working is replaced."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import small_network
from memory_client import MemorySession
from memory_swarm import InlineCompute, MemorySwarm, commits_of
from packed_network import batch, packed_graph, reference_digest, submit, train

from p2pnet.graph import training_mode
from p2pnet.orchestrator.training import commits
from p2pnet.training.feeder import feeder
from p2pnet.training.feeder.feeder_shell import TrainingRun

pytestmark = pytest.mark.runs_on("virtual asyncio", limit_s=5000)

# Every fixed timeout is shorter than a pass: 30 s to store states, 60 s for a busy host.
PASS_S = 70.0


def slow_down(monkeypatch: pytest.MonkeyPatch, seconds: Callable[..., float]) -> None:
    """Makes each computation take `seconds(its name, its arguments)`."""
    compute = InlineCompute.run

    async def run(thread: InlineCompute, work: Callable[..., Any], *args: Any) -> Any:
        await asyncio.sleep(seconds(getattr(work, "__name__", ""), args))
        return await compute(thread, work, *args)

    monkeypatch.setattr(InlineCompute, "run", run)


@pytest.fixture
def heavy(monkeypatch: pytest.MonkeyPatch) -> None:
    """By its FLOPs, a full pack takes a slow machine about two passes."""
    flops = sum(node.flops_forward + node.flops_backward for node in packed_graph().nodes)
    monkeypatch.setattr(training_mode, "SLOW_FLOPS", flops / (2 * PASS_S))
    monkeypatch.setattr(feeder, "WORKING_S", PASS_S)


@pytest.mark.parametrize(
    ("hosts", "settings"),
    [("ab", {}), pytest.param("ab", {"lanes": 2, "check": "all"}, marks=pytest.mark.more)],
    ids=["pipeline", "verified"],
)
@pytest.mark.more
async def test_long_steps_are_committed_by_age_without_restarts(
    tmp_path: Path, heavy: None, monkeypatch: pytest.MonkeyPatch, hosts: str, settings: Any
) -> None:
    def seconds(name: str, args: Any) -> float:
        if name == "do_make":
            return PASS_S * (args[0] == "out")
        is_slow = name == "do_backward" and (args[1] == 1 or args[1:3] in ((3, 0), (3, 1)))
        return PASS_S * is_slow  # in step 3, later packs are refused as busy meanwhile

    slow_down(monkeypatch, seconds)
    monkeypatch.setattr(training_mode.Packed, "snapshot_age_max_s", 1.5 * PASS_S)
    async with MemorySwarm(tmp_path, hosts) as swarm:
        session, spread = MemorySession(swarm), 1 if settings else 2
        network = await submit(session, swarm["a"].peer_id, spread, cut_every=20, **settings)
        trained = await train(session, network, 4)
        assert not trained.recoveries
        assert commits_of(await swarm.log_of(network.network_id)) == [1, 3, 4]
        assert trained.digest == reference_digest(4, lanes=settings.get("lanes", 1))


@pytest.mark.medium
async def test_small_network_on_very_slow_hosts_is_not_restarted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Nothing in its FLOPs tells that a step takes minutes."""
    slow_down(monkeypatch, lambda name, _: PASS_S * (name == "do_backward"))
    async with MemorySwarm(tmp_path, "ab") as swarm:
        session = MemorySession(swarm)
        network = await small_network.submit(session, swarm["a"].peer_id)
        assert not (await small_network.train(session, network, 3)).recoveries


async def test_stopped_host_is_replaced_within_seconds(
    tmp_path: Path, heavy: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with MemorySwarm(tmp_path, "ab") as swarm:
        session, loop = MemorySession(swarm), asyncio.get_running_loop()
        slow_down(monkeypatch, lambda name, _: PASS_S * (name == "do_backward" and not stopped))
        network = await submit(session, swarm["a"].peer_id, 2)
        swarm.add("c")
        stopped, training = 0.0, asyncio.ensure_future(train(session, network, 1))
        await asyncio.sleep(PASS_S / 2)
        swarm.freeze(swarm["b"].peer_id)
        stopped = loop.time()
        assert (await training).digest == reference_digest(1)
        assert loop.time() - stopped < 30


async def test_computation_that_never_ends_is_restarted(
    tmp_path: Path, heavy: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    hangs = [1e6]
    slow_down(monkeypatch, lambda name, _: hangs.pop() if name == "do_forward" and hangs else 0)
    async with MemorySwarm(tmp_path, "a") as swarm:
        session = MemorySession(swarm)
        trained = await train(session, await submit(session, swarm["a"].peer_id, 1), 1)
        [reason] = trained.recoveries
        assert reason.startswith("nothing was decided for")


async def test_host_that_always_claims_to_work_is_replaced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(feeder, "WORKING_S", 5.0)
    async with MemorySwarm(tmp_path, "ab") as swarm:
        session, compute = MemorySession(swarm), swarm["b"].host.compute
        network, run = await submit(session, swarm["a"].peer_id, 2), compute.run

        async def hangs(work: Callable[..., Any], *args: Any) -> Any:
            await asyncio.sleep(1e6 * (getattr(work, "__name__", "") == "do_forward"))
            return await run(work, *args)

        monkeypatch.setattr(compute, "run", hangs)
        swarm.add("c")
        trained = await train(session, network, 1)
        assert len(trained.recoveries) == 2
        assert trained.digest == reference_digest(1)


async def test_limit_grows_for_hosts_that_are_slower_than_estimated(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(feeder, "WORKING_S", 5.0)
    slow_down(monkeypatch, lambda name, args: 50 * (name == "do_forward" and args[2] == 0))
    async with MemorySwarm(tmp_path, "a") as swarm:
        session = MemorySession(swarm)
        trained = await train(session, await submit(session, swarm["a"].peer_id, 1), 1)
        assert 1 <= len(trained.recoveries) <= 4


@pytest.mark.parametrize(("working_s", "restarts"), [(600.0, 0), (60.0, 1)])
async def test_snapshot_that_is_slower_than_estimated_is_committed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, working_s: float, restarts: int
) -> None:
    monkeypatch.setattr(commits, "WORKING_S", working_s)
    slow_down(monkeypatch, lambda name, _: 90 * (name == "do_save"))
    async with MemorySwarm(tmp_path, "a") as swarm:
        session = MemorySession(swarm)
        trained = await train(session, await submit(session, swarm["a"].peer_id, 1), 1)
        assert len(trained.recoveries) == restarts
        assert trained.digest == reference_digest(1)


async def test_run_closes_at_once_during_a_long_step(
    tmp_path: Path, heavy: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    slow_down(monkeypatch, lambda name, _: PASS_S * (name == "do_forward"))
    async with MemorySwarm(tmp_path, "a") as swarm:
        session, loop = MemorySession(swarm), asyncio.get_running_loop()
        run = TrainingRun(session, await submit(session, swarm["a"].peer_id, 1))
        await run.enqueue_batch(*batch(3))
        await asyncio.sleep(5)
        began = loop.time()
        await run.close()
        assert loop.time() - began < 1
