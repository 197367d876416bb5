"""Verified DiLoCo: workers with wrong pseudo-gradients are found and quarantined."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from corruptions import faulty_runner
from job_swarm import FedSwarm, ended
from round_jobs import ROUND, STEPS, assert_job_succeeds, data, start_job
from rounding_emulation import emulate_rounding
from virtual_time import InlineCompute

from p2pnet.errors import UsageError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.log import new_entries
from p2pnet.rounds.algorithm import outer_step
from p2pnet.rounds.swarm.verification import RoundVerification
from p2pnet.rounds.swarm.worker import OpenSwarmWorker
from p2pnet.training.audit import round_replayer
from p2pnet.v1.pnode_pb2 import RoundReply
from p2pnet.vnode.training.stage_runner import StageRunner

pytestmark = pytest.mark.runs_on("virtual asyncio")

CORRUPTION = ("state", 1)


def quarantined(swarm: FedSwarm) -> list[str]:
    return swarm.names([event["peer"] for event in swarm.emitted("condemned")])


def counted(swarm: FedSwarm) -> list[list[str]]:
    """For each commit, the peers whose updates it includes."""
    return [sorted(swarm.names(event["counted"])) for event in swarm.emitted("round_over")]


@pytest.mark.more
async def test_wrong_update_of_a_newcomer_is_never_committed(tmp_path: Path) -> None:
    async with FedSwarm(tmp_path) as swarm:
        swarm["d"].host.faults.make_runner = faulty_runner(lambda: CORRUPTION)
        await assert_job_succeeds(swarm, await start_job(swarm, check="auto"))
        assert quarantined(swarm) == ["d"]
        assert not any("d" in names for names in counted(swarm))


@pytest.mark.more
async def test_wrong_update_in_the_last_round_is_found_afterwards(tmp_path: Path) -> None:
    async with FedSwarm(tmp_path) as swarm:
        for node in swarm.nodes.values():
            node.orchestrator._draw = lambda: 0.0  # every update is verified eventually
        swarm["d"].host.faults.make_runner = faulty_runner(lambda: ("state", STEPS - 2))
        network = await start_job(swarm, check="auto")
        await ended(network)
        await swarm.until(lambda: quarantined(swarm) == ["d"])


@pytest.mark.more
async def test_false_accuser_is_quarantined(tmp_path: Path) -> None:
    async with FedSwarm(tmp_path) as swarm:
        faulty, honest = swarm["d"], StageRunner

        def make(graph: CompiledGraph, vnodes: Any, device: str) -> StageRunner:
            own = {
                outer_step.local_graph(graph, faulty.peer_id, step).seed for step in range(STEPS)
            }
            return (honest if graph.seed in own else faulty_runner(lambda: CORRUPTION))(
                graph, vnodes, device
            )

        faulty.host.faults.make_runner = make
        await assert_job_succeeds(swarm, await start_job(swarm, check="all"))
        assert quarantined(swarm) == ["d"]


@pytest.mark.more
async def test_machines_that_round_differently_are_not_accused(tmp_path: Path) -> None:
    async with FedSwarm(tmp_path) as swarm:
        await emulate_rounding(swarm, c="exact", d="bfloat16")
        await assert_job_succeeds(swarm, await start_job(swarm, check="auto"))
        assert quarantined(swarm) == []
        assert {name for names in counted(swarm) for name in names} == set("abcd")
        assert not any(event["reason"] for event in swarm.emitted("repeated"))


@pytest.mark.more
async def test_peer_with_a_unique_fingerprint_is_verified_too(tmp_path: Path) -> None:
    async with FedSwarm(tmp_path) as swarm:
        await emulate_rounding(swarm, d="exact")
        swarm["d"].host.faults.make_runner = faulty_runner(lambda: CORRUPTION)
        await assert_job_succeeds(swarm, await start_job(swarm, check="auto"))
        assert quarantined(swarm) == ["d"]
        assert not any("d" in names for names in counted(swarm))


@pytest.mark.more
async def test_audit_names_the_first_wrong_update(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("p2pnet.training.audit.audit.ComputePool", InlineCompute)
    async with FedSwarm(tmp_path, "abc") as swarm:
        await emulate_rounding(swarm)
        swarm["c"].host.faults.make_runner = faulty_runner(lambda: ("state", STEPS - 2))
        network = await start_job(swarm)
        await ended(network)
        last = STEPS - STEPS % ROUND
        assert (await network.audit(data(), commits=(last - ROUND, last))).verdict == "same"
        found = await network.audit(data())
        assert (found.verdict, found.wrong_steps) == ("different", (last + 1, STEPS))
        assert found.host == swarm["c"].peer_id
        x, y = data()
        found = await network.audit((x + 1, y))
        assert (found.host, found.why) == ("", round_replayer.OTHER_DATA)


@pytest.mark.parametrize("check", ["off", "all"])
@pytest.mark.parametrize("slow_at", ["_begin", "_train_own", "_outer_step"])
@pytest.mark.medium
async def test_two_fast_peers_cannot_commit_weights_of_their_choice(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, check: str, slow_at: str
) -> None:
    async with FedSwarm(tmp_path) as swarm:
        colluders = {swarm[name].peer_id for name in "cd"}
        apply_outer_step = OpenSwarmWorker._outer_step

        async def untrained(self: OpenSwarmWorker, part: Any, start: Any, asked: Any) -> None:
            await apply_outer_step(self, part, start, asked)
            if self._swarm.keypair.peer_id in colluders:
                part.result = RoundReply(states=start.refs)

        monkeypatch.setattr(OpenSwarmWorker, "_outer_step", untrained)
        usual = getattr(OpenSwarmWorker, slow_at)

        async def slow(self: OpenSwarmWorker, *given: Any) -> None:
            if self._swarm.keypair.peer_id not in colluders:
                await asyncio.sleep(40)  # in virtual time
            await usual(self, *given)

        monkeypatch.setattr(OpenSwarmWorker, slow_at, slow)
        network = await start_job(swarm, check=check)
        before = await network.digest()
        await swarm.until(
            lambda: any(event["step"] >= ROUND for event in swarm.emitted("committed"))
        )
        assert await network.digest() != before


@pytest.mark.medium
async def test_first_two_ready_peers_do_not_only_verify_each_other(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with FedSwarm(tmp_path) as swarm:
        first, begin = {swarm[name].peer_id for name in "cd"}, OpenSwarmWorker._begin

        async def slow(self: OpenSwarmWorker, *given: Any) -> None:
            if self._swarm.keypair.peer_id not in first:
                await asyncio.sleep(40)  # in virtual time
            await begin(self, *given)

        pools: list[list[str]] = []
        drawn = RoundVerification._drawn

        def noted(self: RoundVerification, made: Any, peers: Any) -> str:
            pools.append(sorted(swarm.names(list(peers))))
            return drawn(self, made, peers)

        monkeypatch.setattr(OpenSwarmWorker, "_begin", slow)
        monkeypatch.setattr(RoundVerification, "_drawn", noted)
        await start_job(swarm, check="all")
        await swarm.until(lambda: bool(swarm.emitted("round_over")))
        assert set(swarm.emitted("round_begun")[0]["hosts"]) == first
        assert pools[0] == list("abcd")
        assert counted(swarm)[0]
        assert quarantined(swarm) == []


@pytest.mark.more
async def test_audit_replays_only_the_commits_of_todays_rules(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("p2pnet.training.audit.audit.ComputePool", InlineCompute)
    async with FedSwarm(tmp_path, "ab") as swarm:
        await emulate_rounding(swarm)
        with monkeypatch.context() as patch:
            patch.setattr(new_entries, "PROTOCOL_VERSION", 0)  # as before 0.7.0
            network = await start_job(swarm)
            await ended(network)
        with pytest.raises(UsageError, match=rf"rules up to step {STEPS},.*p2pnet 0\.6\.0 can"):
            await network.audit(data())
        with monkeypatch.context() as patch:
            patch.setattr(
                network._network, "_graph", replace(await network.graph(), training_version=5)
            )
            assert (await network.audit(data())).verdict == "same"

        await network.begin_job(data(), batch_size=16)
        last = STEPS + (await ended(network))["steps"]
        assert (await network.audit(data())).verdict == "same"
        with pytest.raises(UsageError, match=f"pass --commits {STEPS}:{last}"):
            await network.audit(data(), commits=(0, last))
