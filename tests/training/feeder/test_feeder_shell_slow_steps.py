"""Slow steps: a host that is computing is not taken for failed, and no step restarts."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from memory_client import MemorySession
from memory_swarm import InlineCompute, MemorySwarm, commits_of
from small_network import batch, submit

from p2pnet.graph.compiled import CompiledGraph
from p2pnet.training.feeder.feeder_shell import TrainingRun
from p2pnet.vnode.training.step_shell import TrainingVNodes

STEP_S = 90
SLOWEST = "fc2"
STEPS = 8
SHARES = {"do_forward": 1 / 3, "do_backward": 2 / 3}
SETTINGS = {"cut_every": 6, "micro_batches": 1}

pytestmark = pytest.mark.runs_on("virtual asyncio", limit_s=3000)


@pytest.fixture
def slow(monkeypatch: pytest.MonkeyPatch) -> None:
    """A step of SLOWEST takes STEP_S, as expected for such a network. Other VNodes are fast."""
    compute = InlineCompute.run

    async def run(thread: InlineCompute, work: Callable[..., Any], *args: Any) -> Any:
        if share := SHARES.get(work.__name__):
            stage = work.__self__.stages[args[0]]  # type: ignore[attr-defined]
            await asyncio.sleep(STEP_S * share if SLOWEST in stage.nodes else 1)
        return await compute(thread, work, *args)

    monkeypatch.setattr(InlineCompute, "run", run)
    monkeypatch.setattr(CompiledGraph, "slow_step_s", STEP_S)


async def trained(swarm: MemorySwarm, learning: str) -> TrainingRun:
    """Returns a committed run whose batches were all queued at once."""
    session = MemorySession(swarm)
    network = await submit(session, swarm["a"].peer_id, learning=learning, **SETTINGS)
    run = TrainingRun(session, network)
    given = [await run.enqueue_batch({"x": x}, y) for x, y in map(batch, range(1, STEPS + 1))]
    assert [(await result).step for result in given] == list(range(1, STEPS + 1))
    await run.finish()
    assert commits_of(await swarm.log_of(network.network_id)) == [6, 8]
    return run


@pytest.mark.parametrize("hosts", ["a", "abc"])
@pytest.mark.parametrize("learning", ["chain", "local"])
@pytest.mark.more
@pytest.mark.ci_cases("chain-abc", "local-a")
async def test_slow_steps_are_committed_without_restarts(
    tmp_path: Path, slow: None, learning: str, hosts: str
) -> None:
    async with MemorySwarm(tmp_path, hosts) as swarm:
        assert not (await trained(swarm, learning)).recoveries


@pytest.mark.medium
async def test_steps_slower_than_estimated_do_not_restart(
    tmp_path: Path, slow: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(CompiledGraph, "slow_step_s", 0)
    async with MemorySwarm(tmp_path, "a") as swarm:
        assert not (await trained(swarm, "local")).recoveries


@pytest.mark.medium
async def test_timeouts_adapt_to_hosts_that_report_no_work(
    tmp_path: Path, slow: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(TrainingVNodes, "is_working", False)
    monkeypatch.setattr(CompiledGraph, "slow_step_s", STEP_S // 2)
    async with MemorySwarm(tmp_path, "a") as swarm:
        assert 1 <= len((await trained(swarm, "local")).recoveries) <= 3
