"""Orchestration end to end: training gives the same bits wherever a host is killed.

Whole nodes run in one process, in virtual time; see `memory_swarm`.
"""

from __future__ import annotations

import asyncio
import random
from pathlib import Path
from typing import Any

import pytest
from host_deaths import DEATHS, Where, kill_once, report, save, training
from memory_client import MemorySession
from memory_swarm import MemorySwarm, claims_of, commits_of
from memory_wire import PendingCall, keypair_of
from scale import cases, first
from small_network import Trained, batch, plain, small_graph, submit, train

from p2pnet.base.keys import MANIFEST
from p2pnet.client.session import NetworkInfo
from p2pnet.errors import RefusedError, UnreachableError, UsageError
from p2pnet.graph.memory import host_bytes
from p2pnet.log.cache import open_log
from p2pnet.log.entries import parse_entry
from p2pnet.log.history import History
from p2pnet.log.new_entries import new_claim
from p2pnet.log.stores import open_store
from p2pnet.training.feeder.feeder_shell import TrainingRun
from p2pnet.v1 import common_pb2, log_pb2, orchestrator_pb2, records_pb2, vnode_pb2

pytestmark = pytest.mark.runs_on("virtual asyncio")

STEPS = 8
GRAPH = small_graph()
# Memory per host such that three hosts just fit the network, and two do not.
MEMORY_LIMIT_BYTES = host_bytes(GRAPH) * 2 // 5


@pytest.mark.parametrize("nodes", ["abc", "abcd", "abcde"])
@pytest.mark.medium
async def test_training_matches_a_single_torch_process(tmp_path: Path, nodes: str) -> None:
    async with MemorySwarm(tmp_path, nodes) as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        trained = await train(session, network, STEPS)
        digest, losses = plain(STEPS)
        assert trained.digest == digest
        assert [result.step for result in trained.results] == list(range(1, STEPS + 1))
        assert [result.loss for result in trained.results] == pytest.approx(losses, rel=1e-6)
        assert [result.samples for result in trained.results] == [4, 4, 4, 4, 4, 4, 3, 4]
        assert trained.done.step == STEPS
        assert trained.recoveries == []
        history = await swarm.log_of(network.network_id)
        assert claims_of(history) == [1]
        assert commits_of(history) == [3, 6, 8]


async def check_trained(swarm: MemorySwarm, network: NetworkInfo, trained: Trained) -> None:
    """Checks the weights against torch, and that each step and commit happened once."""
    assert trained.digest == plain(STEPS)[0]
    assert [result.step for result in trained.results] == list(range(1, STEPS + 1))
    assert [r.loss for r in trained.results] == pytest.approx(plain(STEPS)[1], rel=1e-6)
    commits = commits_of(await swarm.log_of(network.network_id))
    assert commits[-1] == STEPS
    assert commits == sorted(set(commits)), "a step is committed once"


# Where a host dies: at which call (outgoing or incoming), and whether before or after it is
# handled.


@pytest.mark.parametrize(("death", "when"), cases(DEATHS, ["before", "after"]))
@pytest.mark.more
async def test_host_failure_does_not_change_the_result(
    tmp_path: Path, death: str, when: str
) -> None:
    async with MemorySwarm(tmp_path, "abcde") as swarm:
        killed = kill_once(swarm, getattr(swarm, when), *DEATHS[death])
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        trained = await train(session, network, STEPS)
        assert len(killed) == 1
        await check_trained(swarm, network, trained)
        status = await session.status(network)
        assert killed[0] not in [location.host for location in status.locations]


@pytest.mark.parametrize("death", ["report", "save", "accept", "learn"])
@pytest.mark.more
async def test_host_failure_in_the_last_step_does_not_change_the_result(
    tmp_path: Path, death: str
) -> None:
    """The feeder has already announced the end of its data."""
    places: dict[str, tuple[Where, str]] = {
        "report": (
            lambda call: call.method == "Orchestrator/Report" and call.request.id.step == STEPS,
            "source",
        ),
        "save": (
            lambda call: call.method == "VNode/Save" and call.request.step == STEPS,
            "to",
        ),
        "accept": (at_commit_of(STEPS), "to"),
        "learn": (
            lambda call: call.method == "LogReplica/Learn" and commit_in(call) == STEPS,
            "to",
        ),
    }

    async with MemorySwarm(tmp_path, "abcde") as swarm:
        killed = kill_once(swarm, swarm.before, *places[death])
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        trained = await train(session, network, STEPS)
        assert len(killed) == 1
        assert trained.done.step == STEPS
        await check_trained(swarm, network, trained)


def commit_in(call: PendingCall) -> int:
    """The step of the commit that is sent to a log replica, or 0."""
    entries = [call.request.entry] if call.method == "LogReplica/Accept" else call.request.entries
    return max(
        (log_pb2.LogEntry.FromString(entry.payload).commit.step for entry in entries), default=0
    )


def at_commit_of(step: int) -> Where:
    return lambda call: call.method == "LogReplica/Accept" and commit_in(call) == step


@pytest.mark.parametrize("seed", first(range(4)))
async def test_duplicated_and_delayed_messages_are_harmless(tmp_path: Path, seed: int) -> None:
    async with MemorySwarm(tmp_path, "abcd") as swarm:
        rng = random.Random(seed)
        hot = ("VNode/Train", "Orchestrator/Report")
        swarm.latency_s = lambda call: (
            rng.choice((0.0, 0.001, 0.02, 0.4)) if call.method in hot else 0
        )
        swarm.copies = lambda call: rng.choice((1, 2, 3)) if call.method in hot else 1
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        trained = await train(session, network, STEPS)
        assert trained.recoveries == []
        await check_trained(swarm, network, trained)
        assert (await session.status(network)).steps_decided == STEPS


@pytest.mark.parametrize("seed", first(range(4)))
@pytest.mark.medium
async def test_lost_messages_do_not_change_the_result(tmp_path: Path, seed: int) -> None:
    async with MemorySwarm(tmp_path, "abcd") as swarm:
        rng = random.Random(seed)
        lost: list[PendingCall] = []

        def lose(call: PendingCall) -> None:
            if call.method != "Orchestrator/Submit" and rng.random() < 0.01:
                lost.append(call)
                raise UnreachableError("lost")

        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        swarm.before.append(lose)
        swarm.after.append(lose)
        trained = await train(session, network, STEPS)
        assert lost
        del swarm.before[:], swarm.after[:]
        await check_trained(swarm, network, trained)


@pytest.mark.more
async def test_lost_report_is_detected_and_the_step_repeated(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abcd") as swarm:
        lost: list[PendingCall] = []

        def lose(call: PendingCall) -> None:
            if report(call) and not lost:
                lost.append(call)
                raise UnreachableError("lost")

        swarm.before.append(lose)
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        trained = await train(session, network, STEPS)
        await check_trained(swarm, network, trained)
        reason = "step 5 has stalled: no report from " + ", ".join(
            vnode for vnode in small_graph().vnodes() if vnode in lost[0].request.vnodes
        )
        assert trained.recoveries == [reason]


# Feeders


async def test_second_feeder_is_refused_until_the_first_is_done(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abc") as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        first = TrainingRun(session, network)
        await first.step(*fed(1))
        second = TrainingRun(MemorySession(swarm, "other"), network)
        with pytest.raises(RefusedError, match="wait until that is done") as refused:
            await second.start()
        assert refused.value.code == common_pb2.REFUSAL_CODE_BUSY
        await first.step(*fed(2))
        await first.finish()
        trained = await train(session, network, 4, first=3)
        assert trained.digest == plain(4)[0]


def fed(step: int) -> tuple[dict[str, Any], Any]:
    x, y = batch(step)
    return {"x": x}, y


@pytest.mark.parametrize("direction", ["FORWARD", "BACKWARD"])
@pytest.mark.medium
async def test_partial_step_of_a_vanished_feeder_has_no_effect(
    tmp_path: Path, direction: str
) -> None:
    here = training(getattr(vnode_pb2, f"DIRECTION_{direction}"))

    async with MemorySwarm(tmp_path, "abcd") as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        run = TrainingRun(session, network)
        for step in range(1, 5):
            await run.step(*fed(step))
        step5 = asyncio.ensure_future(run.step(*fed(99)))  # a batch that must leave no trace
        await swarm.until(lambda: any(map(here, swarm.sent_calls)))
        await run.close()
        await asyncio.gather(step5, return_exceptions=True)
        trained = await train(session, network, STEPS, first=5)
        assert [result.step for result in trained.results] == [5, 6, 7, 8]
        assert trained.digest == plain(STEPS)[0]
        history = await swarm.log_of(network.network_id)
        assert commits_of(history) == [3, 4, 6, 8]


async def test_invalid_batch_ends_only_the_run(
    tmp_path: Path,
) -> None:
    async with MemorySwarm(tmp_path, "abc") as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        run = TrainingRun(session, network)
        await run.step(*fed(1))
        x, y = fed(2)
        with pytest.raises(UsageError, match=r"small: .*class"):
            await run.step(x, y + 7)  # there are three classes
        await run.close()
        trained = await train(session, network, 4, first=2)
        assert trained.digest == plain(4)[0]


# Too little memory, and logs without a quorum


async def test_submission_to_a_too_small_swarm_fails_immediately(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "") as swarm:
        for name in "ab":
            swarm.add(name, memory_limit_bytes=MEMORY_LIMIT_BYTES)
        session = MemorySession(swarm)
        with pytest.raises(UsageError, match="the swarm is too small") as error:
            await submit(session, swarm["a"].peer_id)
        assert "\n" not in str(error.value)
        assert not [call for call in swarm.sent_calls if call.method == "LogReplica/Prepare"]
        swarm.add("c", memory_limit_bytes=MEMORY_LIMIT_BYTES)
        network = await submit(session, swarm["a"].peer_id)  # the failure left nothing behind
        assert (await train(session, network, 3)).digest == plain(3)[0]


async def test_a_network_that_no_longer_fits_waits_for_a_peer(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "") as swarm:
        for name in "abc":
            swarm.add(name, memory_limit_bytes=MEMORY_LIMIT_BYTES)
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        run = TrainingRun(session, network)
        for step in range(1, 5):
            await run.step(*fed(step))
        swarm.kill(swarm["c"].peer_id)
        step5 = asyncio.ensure_future(run.step(*fed(5)))
        status = await status_showing(session, network, "waiting")
        assert "the swarm is too small" in status.detail
        await asyncio.sleep(30)
        assert not step5.done()
        swarm.add("d", memory_limit_bytes=MEMORY_LIMIT_BYTES)
        assert (await step5).step == 5
        for step in range(6, STEPS + 1):
            await run.step(*fed(step))
        done = await run.finish()
        assert done.step == STEPS
        status = await session.status(network)
        assert (status.state, status.detail) == ("ready", "")
        again = await train(session, network, STEPS + 1, first=STEPS + 1)
        assert again.digest == plain(STEPS + 1)[0]


async def status_showing(
    session: MemorySession, network: NetworkInfo, state: str, *, term: int = 0
) -> orchestrator_pb2.StatusReply:
    """Waits for a status that matches, and returns it."""
    async with asyncio.timeout(120):
        while True:
            status = await session.status(network)
            if status.state == state and status.term >= term:
                return status
            await asyncio.sleep(0.1)


@pytest.mark.parametrize("lost", ["requests", "answers"])
@pytest.mark.medium
async def test_without_a_quorum_steps_continue_and_are_committed_later(
    tmp_path: Path, lost: str
) -> None:
    """If only replies are lost, a commit is decided unnoticed, and the next must follow it."""

    async with MemorySwarm(tmp_path, "abcd") as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        hooks = swarm.before if lost == "requests" else swarm.after

        def lose(call: PendingCall) -> None:
            if call.method == "LogReplica/Accept" and call.to != swarm["a"].peer_id:
                raise UnreachableError("lost")

        hooks.append(lose)
        running = asyncio.ensure_future(train(session, network, STEPS))
        status = await status_showing(session, network, "uncommitted")
        assert "steps after 0 are not committed" in status.detail
        assert "2 of 3 replicas" in status.detail
        await swarm.until(lambda: decided_by(swarm) == STEPS)  # steps do not wait for the log
        assert (await session.status(network)).committed_step == 0
        assert not running.done()  # but the end of the run does
        hooks.remove(lose)
        trained = await running
        await check_trained(swarm, network, trained)
        assert trained.recoveries == []
        assert (await session.status(network)).state == "ready"
        assert [e["step"] for e in swarm.emitted("uncommitted")] == [0]


def decided_by(swarm: MemorySwarm) -> int:
    return max((fields["step"] for fields in swarm.emitted("decided")), default=0)


@pytest.mark.medium
async def test_host_failure_rolls_back_uncommitted_steps(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abcde") as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        hosts = {location.host for location in (await session.status(network)).locations}

        def lose(call: PendingCall) -> None:
            if call.method in ("LogReplica/Accept", "LogReplica/Prepare"):
                raise UnreachableError("lost")

        run = TrainingRun(session, network)
        for step in range(1, 5):
            await run.step(*fed(step))
        await swarm.until(lambda: [e["step"] for e in swarm.emitted("committed")] == [3])
        swarm.before.append(lose)
        for step in range(5, 8):
            await run.step(*fed(step))
        await status_showing(session, network, "uncommitted")
        swarm.kill(max(hosts - {swarm["a"].peer_id}))
        status = await status_showing(session, network, "waiting")
        assert status.committed_step == 3
        swarm.before.remove(lose)
        step8 = await run.step(*fed(8))
        assert step8.step == 8
        done = await run.finish()
        assert (await train(session, network, 9, first=9)).digest == plain(9)[0]
        assert done.step == STEPS


async def test_submission_fails_without_a_quorum(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abc") as swarm:

        def lose(call: PendingCall) -> None:
            if call.method.startswith("LogReplica/") and call.to != swarm["a"].peer_id:
                raise UnreachableError("lost")

        swarm.before.append(lose)
        session = MemorySession(swarm)
        with pytest.raises(UsageError, match="log cannot be reached"):
            await submit(session, swarm["a"].peer_id)
        swarm.before.remove(lose)
        network = await submit(session, swarm["a"].peer_id)
        assert (await train(session, network, 3)).digest == plain(3)[0]


# Hosts that refuse or leave


async def test_host_that_refuses_for_lack_of_memory_is_replaced(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abc") as swarm:
        boaster = swarm.add("d", memory_limit_bytes=1, advertised_bytes=1 << 34).peer_id
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        asked = [pending for pending in swarm.sent_calls if pending.method == "PNode/Allocate"]
        assert boaster in [call.to for call in asked]
        status = await session.status(network)
        assert boaster not in [location.host for location in status.locations]
        assert (await train(session, network, 3)).digest == plain(3)[0]


@pytest.mark.parametrize("feeding", [True, False])
@pytest.mark.medium
async def test_leaving_host_hands_over_its_vnodes(tmp_path: Path, feeding: bool) -> None:
    async with MemorySwarm(tmp_path, "abcd") as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        run = TrainingRun(session, network)
        for step in range(1, 6):
            await run.step(*fed(step))
        if not feeding:
            await run.finish()
        status = await session.status(network)
        going = status.locations[0].host
        if going == swarm["a"].peer_id:
            going = next(location.host for location in status.locations if location.host != going)
        moved = [location.vnode for location in status.locations if location.host == going]
        await swarm.leave(going)
        status = await session.status(network)
        assert going not in [location.host for location in status.locations]
        assert sorted(location.vnode for location in status.relocations) == sorted(moved)
        assert {location.from_host for location in status.relocations} == {going}
        assert "is leaving" in status.relocations[0].reason
        swarm.kill(going)
        if feeding:
            for step in range(6, STEPS + 1):
                await run.step(*fed(step))
            done = await run.finish()
            assert done.step == STEPS
            trained = await train(session, network, STEPS + 1, first=STEPS + 1)
            assert trained.digest == plain(STEPS + 1)[0]
        else:
            trained = await train(session, network, STEPS, first=6)
            assert trained.digest == plain(STEPS)[0]
            assert trained.recoveries == []


async def test_relocation_is_recorded_and_the_former_host_released(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abcd") as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        before = {
            location.vnode: location.host for location in (await session.status(network)).locations
        }
        slow = next(host for host in before.values() if host != swarm["a"].peer_id)
        await train(session, network, 4)
        swarm.freeze(slow, noticed=True)
        status = await status_showing(session, network, "ready", term=2)
        moved = {location.vnode: location for location in status.relocations}
        assert sorted(moved) == sorted(v for v, host in before.items() if host == slow)
        after = {location.vnode: location.host for location in status.locations}
        for vnode, relocation in moved.items():
            assert relocation.from_host == slow
            assert relocation.to_host == after[vnode] != slow
            assert relocation.term == 2
            assert 0 < relocation.seconds < 10
            assert "misses heartbeats" in relocation.reason or "failed" in relocation.reason
        assert swarm.nodes[slow].host.usage.vnodes > 0
        swarm.thaw(slow)
        await swarm.until(lambda: swarm.nodes[slow].host.usage.vnodes == 0)
        trained = await train(session, network, STEPS, first=5)
        assert trained.digest == plain(STEPS)[0]


# Invalid calls


async def test_report_from_a_peer_that_does_not_host_the_vnode_is_refused(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abc") as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        run = TrainingRun(session, network)
        await run.start()
        status = await session.status(network)
        hosts = {location.vnode: location.host for location in status.locations}
        for vnode in hosts:
            for node in swarm.nodes.values():
                if node.peer_id == hosts[vnode]:
                    continue
                reply = await swarm.ask("a", held(network, vnode, term=1, step=1), by=node.name)
                assert reply.refusal.code == common_pb2.REFUSAL_CODE_STALE_TERM
                assert reply.refusal.term == 1
        for vnode, host in hosts.items():  # hosts' reports for other terms are ignored
            for term in (0, 2):
                await swarm.ask(
                    "a", held(network, vnode, term=term, step=1), by=swarm.nodes[host].name
                )
                trouble = held(network, vnode, term=term, step=1)
                trouble.failure.reason = "it was long ago"
                await swarm.ask("a", trouble, by=swarm.nodes[host].name)
        await asyncio.sleep(5)
        status = await session.status(network)
        assert (status.steps_decided, status.term, status.state) == (0, 1, "training")
        await run.close()


def held(network: NetworkInfo, vnode: str, *, term: int, step: int) -> Any:
    return orchestrator_pb2.ReportRequest(
        id=vnode_pb2.StepId(network_id=network.network_id, term=term, step=step),
        vnode=vnode,
        held=orchestrator_pb2.GradientsHeld(loss=1.0, samples=4),
    )


async def test_calls_for_an_unknown_network_are_refused(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abc") as swarm:
        pb = orchestrator_pb2
        calls: tuple[tuple[str, Any, Any], ...] = (
            pb.StatusRequest(network_id="f" * 32),
            pb.ResolveRequest(network_id="f" * 32),
            pb.CommitRequest(network_id="f" * 32),
            pb.ReportRequest(vnode="fc1"),
        )
        for request in calls:
            reply = await swarm.ask("a", request)
            assert reply.refusal.code == common_pb2.REFUSAL_CODE_UNKNOWN_NETWORK
        network = NetworkInfo("f" * 32, "small", swarm["a"].peer_id, (), 1, "")
        with pytest.raises(UnreachableError, match="does not orchestrate"):
            await TrainingRun(MemorySession(swarm), network).start()


@pytest.mark.parametrize("wrong", ["graph", "grant", "signature"])
async def test_invalid_submission_is_refused(tmp_path: Path, wrong: str) -> None:
    graph, owner = small_graph(), keypair_of("owner")
    body = records_pb2.Manifest(
        owner=owner.public_key,
        name=graph.name,
        spec_digest=graph.digest,
        any_orchestrator=wrong != "grant",
        orchestrators=[keypair_of("b").peer_id],
    ).SerializeToString(deterministic=True)
    manifest = owner.sign(MANIFEST, body)
    if wrong == "signature":
        manifest.signature = bytes(64)
    other = small_graph(seed=1) if wrong == "graph" else graph

    async with MemorySwarm(tmp_path, "abc") as swarm:
        request = orchestrator_pb2.SubmitRequest(manifest=manifest, graph=other.to_json())
        reply = await swarm.ask("a", request)
        expected = {"graph": "BAD_REQUEST", "grant": "NOT_GRANTED", "signature": "FAILED"}
        code = common_pb2.RefusalCode.Value(f"REFUSAL_CODE_{expected[wrong]}")
        assert reply.refusal.code == code
        assert not [call for call in swarm.sent_calls if call.method == "PNode/Allocate"]


async def test_submission_is_idempotent(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abc") as swarm:
        session = MemorySession(swarm)
        await submit(session, swarm["a"].peer_id)
        request = next(
            call.request for call in swarm.sent_calls if call.method == "Orchestrator/Submit"
        )
        asked = len([call for call in swarm.sent_calls if call.method == "PNode/Allocate"])
        reply = await swarm.ask("a", request)
        assert reply.term == 1
        assert len(reply.locations) == 6
        assert len([call for call in swarm.sent_calls if call.method == "PNode/Allocate"]) == asked
        with pytest.raises(UsageError, match="exists already"):
            await submit(session, swarm["a"].peer_id)


async def test_second_orchestrator_learns_who_has_the_network(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abc") as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        request = next(
            call.request for call in swarm.sent_calls if call.method == "Orchestrator/Submit"
        )
        reply = await swarm.ask("b", request)
        assert "has taken the network" in reply.refusal.detail
        trained = await train(session, network, STEPS)
        await check_trained(swarm, network, trained)
        assert trained.recoveries == []


async def test_superseded_orchestrator_commits_nothing(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abc") as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        run = TrainingRun(session, network)
        await run.step(*fed(1))
        history = await swarm.log_of(network.network_id)
        assert history.manifest is not None
        log = open_log(swarm["b"], network.network_id, history.manifest)
        claim = new_claim(
            history,
            swarm["b"].keypair,
            history.manifest,
            placement=history.placement,
            log_replicas=history.log_replicas,
            reason="I want it",
        )
        assert await log.append(history, claim) == claim
        await log.close()  # and abandons it
        for step in range(2, STEPS + 1):
            await run.step(*fed(step))
        await run.finish()
        reasons = [fields["reason"] for fields in swarm.emitted("over")]
        assert any("has taken the network" in reason for reason in reasons)
        history = await swarm.log_of(network.network_id)
        assert claims_of(history) == [1, 2, 3]  # b abandons term 2; a successor claims 3
        commits = [parse_entry(entry).commit for entry in history.entries]
        assert {commit.term for commit in commits if commit.states} == {3}
        trained = await train(session, network, STEPS + 1, first=STEPS + 1)
        assert trained.digest == plain(STEPS + 1)[0]


# Snapshots


async def test_requesting_the_weights_takes_a_snapshot(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abc") as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        states = await session.snapshot(network)
        assert sorted(states) == ["act", "fc1", "fc2", "loss", "out", "skip"]
        assert commits_of(await swarm.log_of(network.network_id)) == [0]
        assert dict(await session.snapshot(network)) == dict(states)
        run = TrainingRun(session, network)
        for step in range(1, 3):
            await run.step(*fed(step))
        await run.close()  # decided steps are committed even without `finish`
        await status_showing(session, network, "ready")
        assert dict(await session.snapshot(network)) != dict(states)
        assert commits_of(await swarm.log_of(network.network_id)) == [0, 2]


async def test_state_directory_holds_the_log_and_states_instead_of_peers(
    tmp_path: Path,
) -> None:
    shared = tmp_path / "shared"

    async with MemorySwarm(tmp_path, "abcd", state_url=f"file://{shared}") as swarm:
        killed = kill_once(swarm, swarm.before, save, "to")
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        network = await session.find(network.network_id)  # the record names the state store
        trained = await train(session, network, STEPS)
        assert len(killed) == 1
        assert trained.digest == plain(STEPS)[0]
        asked = "LogReplica/ListLogs"  # used for networks that are not in the DHT
        sent = [call.method for call in swarm.sent_calls if call.method != asked]
        assert not [method for method in sent if method.startswith(("LogReplica/", "Blob/Put"))]
        history = History(network.network_id)
        for entry in open_store(f"file://{shared}").read(network.network_id):
            assert history.add(entry) == ""
        commits = commits_of(history)
        assert commits == sorted(set(commits))
        assert commits[-1] == STEPS
        assert all((shared / ref.digest.hex()).exists() for ref in trained.done.states.values())


async def test_orchestrator_traffic_does_not_grow_with_the_batch(tmp_path: Path) -> None:
    async def bytes_per_step(directory: Path, samples: int) -> tuple[float, int]:
        async with MemorySwarm(directory, "abc") as swarm:
            session = MemorySession(swarm)
            network = await submit(session, swarm["a"].peer_id)
            await train(session, network, 6, samples=samples)
            status = await session.status(network)
            sent = [
                len(call.request.SerializeToString())
                for call in swarm.sent_calls
                if call.method == "Orchestrator/Report"
            ]
            assert status.steps_decided == 6
            assert status.step_bytes == sum(sent)
            return status.step_bytes / status.steps_decided, sum(
                len(call.payload or b"")
                for call in swarm.sent_calls
                if call.method == "VNode/Train"
            )

    small, small_hops = await bytes_per_step(tmp_path / "small", 4)
    large, large_hops = await bytes_per_step(tmp_path / "large", 256)
    assert large_hops > 10 * small_hops
    assert large <= small + 8  # a larger sample count takes one more byte
    assert small < 6 * 200
