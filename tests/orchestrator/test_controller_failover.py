"""Failover between replicas, with whole nodes in one process and in virtual time.

Another replica continues in the same step; without one, the network returns to the last commit. The
result has the same bits either way.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from pathlib import Path

import pytest
from host_deaths import DEATHS, kill_once
from memory_client import MemorySession
from memory_swarm import MemorySwarm
from memory_wire import PendingCall
from scale import cases
from small_network import plain, submit, train

pytestmark = pytest.mark.runs_on("virtual asyncio")

STEPS = 8


def fed_again(swarm: MemorySwarm) -> list[int]:
    """The steps for which the feeder sent data more than once."""
    sent_calls = [call.request for call in swarm.sent_calls if call.method == "VNode/Train"]
    fed = [call.id.step for call in sent_calls if call.id.attempt and call.source in ("x", "y")]
    assert not [call for call in sent_calls if call.id.term > 1]
    return sorted(dict.fromkeys(fed))


@pytest.mark.parametrize(("death", "when"), cases(DEATHS, ["after", "before"]))
@pytest.mark.medium
async def test_failover_does_not_change_the_result(tmp_path: Path, death: str, when: str) -> None:
    async with MemorySwarm(tmp_path, "abcde") as swarm:
        killed = kill_once(swarm, getattr(swarm, when), *DEATHS[death])
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id, replicas=2, cut_every=3)
        trained = await train(session, network, STEPS)
        assert len(killed) == 1
        assert trained.digest == plain(STEPS)[0]
        assert [result.step for result in trained.results] == list(range(1, STEPS + 1))
        assert [r.loss for r in trained.results] == pytest.approx(plain(STEPS)[1], rel=1e-6)


FOLLOWED = ["in forward", "fed", "in backward", "given a gradient", "between held and decided"]


@pytest.mark.parametrize("death", FOLLOWED)
@pytest.mark.more
async def test_failover_repeats_no_decided_step(tmp_path: Path, death: str) -> None:
    """Step 5 is in progress, step 4 is decided, and step 3 is committed."""

    async with MemorySwarm(tmp_path, "abcde") as swarm:
        killed = kill_once(swarm, swarm.before, *DEATHS[death])
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id, replicas=2, cut_every=3)
        trained = await train(session, network, STEPS)
        assert len(killed) == 1
        assert trained.digest == plain(STEPS)[0]
        assert trained.recoveries == []
        assert [step for step in fed_again(swarm) if step <= 4] == []


async def test_failure_of_a_secondary_replica_delays_nothing(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abcdefg") as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id, replicas=2, cut_every=3)
        status = await session.status(network)
        hosts = [row.host for row in status.locations if not row.standby]
        only = [row.host for row in status.locations if row.standby and row.host not in hosts]
        killed: list[str] = []

        def kill(call: PendingCall) -> None:
            follows = call.method == "VNode/Follow" and call.request.id.step == 2
            if follows and call.to in only and not killed:
                killed.append(call.to)
                swarm.kill(call.to)

        swarm.before.append(kill)
        trained = await train(session, network, STEPS)
        assert killed
        assert trained.digest == plain(STEPS)[0]
        assert trained.recoveries == []


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.more
async def test_hosts_fail_one_after_another(tmp_path: Path, seed: int) -> None:
    """There may or may not be time to add new replicas between two failures."""

    rng = random.Random(seed)
    deaths = {rng.randrange(2, STEPS): None for _ in range(2)}
    killed: list[str] = []
    async with MemorySwarm(tmp_path, "abcdef") as swarm:
        where: Callable[[PendingCall], bool] = lambda call: (  # noqa: E731
            call.method in ("VNode/Train", "VNode/Follow", "Orchestrator/Report")
            and call.request.id.step in deaths
            and rng.random() < 0.3
        )

        def kill(call: PendingCall) -> None:
            peer = call.to if rng.random() < 0.5 else call.source
            if peer in swarm.nodes and peer != swarm["a"].peer_id and where(call):
                del deaths[call.request.id.step]
                killed.append(peer)
                swarm.kill(peer)

        swarm.before.append(kill)
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id, replicas=2, cut_every=3)
        trained = await train(session, network, STEPS)
        assert killed
        assert trained.digest == plain(STEPS)[0]
        assert [result.step for result in trained.results] == list(range(1, STEPS + 1))
