"""Verified networks: faulty hosts are found, and none of their results is committed."""

from __future__ import annotations

import random
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from corruptions import CORRUPTIONS, faulty_runner
from memory_client import MemorySession
from memory_swarm import MemorySwarm
from scale import cases, first
from small_network import batch, plain, submit, train

from p2pnet.errors import BatchError, P2PNetError
from p2pnet.training.feeder.feeder_shell import TrainingRun

pytestmark = pytest.mark.runs_on("virtual asyncio")

STEPS = 9
FAULTY_FROM = 4  # the first snapshot is after step 3


def quarantined(swarm: MemorySwarm) -> list[str]:
    return sorted(set(swarm.names([event["peer"] for event in swarm.emitted("condemned")])))


@pytest.mark.parametrize(("corruption", "check"), first(cases(CORRUPTIONS, ["auto", "all"]), 4))
@pytest.mark.medium
async def test_faulty_host_is_found_before_its_results_are_committed(
    tmp_path: Path, corruption: str, check: str
) -> None:
    async with MemorySwarm(tmp_path) as swarm:
        session = MemorySession(swarm)
        swarm["d"].host.faults.make_runner = faulty_runner(lambda: (corruption, FAULTY_FROM))
        network = await submit(session, swarm["a"].peer_id, check=check)
        assert (await train(session, network, STEPS)).digest == plain(STEPS)[0]
        # Only the receiver knows who sent NaN, so the two hosts are just separated.
        assert quarantined(swarm) == ([] if corruption == "nan" else ["d"])


@pytest.mark.parametrize(("corruption", "since"), first(cases(reversed(CORRUPTIONS), [5, 6]), 5))
@pytest.mark.medium
@pytest.mark.ci_cases("accuser-5", "state-6", "one-sample-5", "held-6", "gradients-5")
async def test_commit_with_wrong_results_is_rolled_back(
    tmp_path: Path, corruption: str, since: int
) -> None:
    """The faults start between two snapshots, perhaps after the one verified step."""
    async with MemorySwarm(tmp_path) as swarm:
        session = MemorySession(swarm)
        swarm["d"].host.faults.make_runner = faulty_runner(lambda: (corruption, since))
        network = await submit(session, swarm["a"].peer_id, check="auto")
        assert (await train(session, network, STEPS)).digest == plain(STEPS)[0]
        assert quarantined(swarm) == ([] if corruption == "nan" else ["d"])


@pytest.mark.parametrize(
    "settings",
    [
        {"check": "all"},
        {"check": "auto", "replicas": 3},
        {"check": "all", "lanes": 2, "replicas": 2},
        {"check": "all", "micro_batches": 2, "clip_norm": 0.1},
        {"check": "auto", "exchange": "int8"},
    ],
    ids=lambda settings: " ".join(f"{key}: {value}" for key, value in settings.items()),
)
@pytest.mark.medium
async def test_verification_does_not_change_the_result(
    tmp_path: Path, settings: dict[str, Any]
) -> None:
    async def digest(nodes: str, **settings: Any) -> str:
        async with MemorySwarm(tmp_path / nodes, nodes) as swarm:
            session = MemorySession(swarm)
            network = await submit(session, swarm["a"].peer_id, **settings)
            trained = await train(session, network, STEPS)
            assert not trained.recoveries
            assert not swarm.emitted("disputed")
            repeated = {event["step"] for event in swarm.emitted("repeated")}
            if settings.get("check") == "all":
                assert repeated == set(range(1, STEPS + 1))
            elif "check" in settings:  # at least one step between two snapshots
                assert {(step - 1) // 3 for step in repeated} == set(range(STEPS // 3))
            return trained.digest

    alone = {key: value for key, value in settings.items() if key not in ("check", "replicas")}
    assert await digest("abcdef", **settings) == await digest("a", **alone)


@pytest.mark.more
async def test_three_hosts_are_enough_to_settle_a_dispute(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abc") as swarm:
        session = MemorySession(swarm)
        swarm["c"].host.faults.make_runner = faulty_runner(lambda: ("larger", FAULTY_FROM))
        network = await submit(session, swarm["a"].peer_id, check="all")
        assert (await train(session, network, STEPS)).digest == plain(STEPS)[0]
        assert quarantined(swarm) == ["c"]


@pytest.mark.parametrize(("corruption", "since", "seed"), [("gradients", 4, 132), ("held", 6, 112)])
@pytest.mark.more
async def test_single_host_settles_a_dispute_without_blaming_an_honest_one(
    tmp_path: Path, corruption: str, since: int, seed: int
) -> None:
    """The third host is excluded meanwhile, so only gradient sums show who was right."""
    async with MemorySwarm(tmp_path, "abc") as swarm:
        jitter = random.Random(seed)
        swarm.latency_s = lambda call: jitter.uniform(0.0005, 0.05)
        session = MemorySession(swarm)
        swarm["c"].host.faults.make_runner = faulty_runner(lambda: (corruption, since))
        network = await submit(session, swarm["a"].peer_id, check="auto")
        assert (await train(session, network, 18)).digest == plain(18)[0]
        assert quarantined(swarm) == ["c"]


async def test_batch_with_infinity_ends_the_run_once_two_hosts_report_it(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path) as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id, check="auto")
        run = TrainingRun(session, network)
        x, y = batch(1)
        await run.step({"x": x}, y)
        with pytest.raises(BatchError, match="NaN or infinity"):
            await run.step({"x": x * np.float32(np.inf)}, y)
        await run.close()
        assert quarantined(swarm) == []


async def test_check_all_needs_two_hosts(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "a") as swarm:
        session = MemorySession(swarm)
        with pytest.raises(
            P2PNetError, match="needs two replicas on machines that can verify each other"
        ):
            await submit(session, swarm["a"].peer_id, check="all")
        network = await submit(session, swarm["a"].peer_id, check="auto")
        assert (await train(session, network, STEPS)).digest == plain(STEPS)[0]
        assert "no second host can verify" in (await session.status(network)).detail


async def test_machines_whose_replicas_would_diverge_are_not_combined(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path) as swarm:
        session = MemorySession(swarm)
        for name in "cd":  # where the network would be placed
            swarm[name].host.compute.fingerprint = name
        network = await submit(session, swarm["a"].peer_id, check="auto", hosts_min=2)
        assert (await train(session, network, STEPS)).digest == plain(STEPS)[0]
        assert not swarm.emitted("disputed")
        assert swarm.emitted("repeated")
        hosts = {location.host for location in (await session.status(network)).locations}
        assert len({swarm.nodes[host].host.compute.fingerprint for host in hosts}) == 1
