"""Orchestrators die at any point, freeze, race and leave; the result keeps the same bits.

Whole nodes run in one process, in virtual time; see `memory_swarm`. Each test checks the digest
against plain torch, that every step is reported once and in order, and that every commit in the log
is valid.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path

import pytest
from memory_client import MemorySession
from memory_swarm import MemorySwarm, claims_of, commits_of
from memory_wire import PendingCall, keypair_of
from scale import cases
from small_network import Trained, batch, plain, small_graph, submit, train

from p2pnet.client import submission
from p2pnet.client.session import NetworkInfo
from p2pnet.errors import P2PNetError, UnreachableError
from p2pnet.log.entries import parse_entry
from p2pnet.log.new_entries import new_cancellation
from p2pnet.records.manifest import Terms
from p2pnet.training.feeder.feeder_shell import TrainingRun
from p2pnet.v1 import orchestrator_pb2 as pb

pytestmark = pytest.mark.runs_on("virtual asyncio")

STEPS = 8

Where = Callable[[PendingCall], bool]


def of(method: str, step: int = 0) -> Where:
    def matches(call: PendingCall) -> bool:
        if call.method != method:
            return False
        request = call.request
        if step and method == "VNode/Save":
            return bool(request.step == step)
        if step and method == "Orchestrator/Report":
            return bool(request.id.step == step)
        if step and method == "LogReplica/Accept":
            return bool(parse_entry(request.entry).commit.step == step)
        return True

    return matches


# The call at which the orchestrator dies: outgoing, or incoming with "to".
DEATHS: dict[str, tuple[Where, str]] = {
    "a step is reported": (of("Orchestrator/Report", 5), "to"),
    "it saves": (of("VNode/Save", 6), "source"),
    "it asks keepers to promise": (of("LogReplica/Prepare"), "source"),
    "it commits": (of("LogReplica/Accept", 6), "source"),
    "it tells what is decided": (of("LogReplica/Learn"), "source"),
    "it lets states go": (of("Blob/Retain"), "source"),
    "it renews leases": (of("PNode/Heartbeat"), "source"),
}


def fed(step: int) -> tuple[dict[str, object], object]:
    x, y = batch(step)
    return {"x": x}, y


async def check(swarm: MemorySwarm, network: NetworkInfo, trained: Trained) -> None:
    assert trained.digest == plain(STEPS)[0]
    assert [result.step for result in trained.results] == list(range(1, STEPS + 1))
    assert [r.loss for r in trained.results] == pytest.approx(plain(STEPS)[1], rel=1e-6)
    history = await swarm.log_of(network.network_id)  # validates every entry
    commits = commits_of(history)
    assert commits == sorted(set(commits))
    assert commits[-1] == STEPS
    assert claims_of(history) == list(range(1, len(claims_of(history)) + 1))


@pytest.mark.parametrize(("death", "moment"), cases(DEATHS, ["before", "after"]))
@pytest.mark.more
async def test_dead_orchestrator_is_replaced(tmp_path: Path, death: str, moment: str) -> None:
    where, who = DEATHS[death]

    async with MemorySwarm(tmp_path, "abcdef") as swarm:
        session = MemorySession(swarm)
        a = swarm["a"].peer_id
        network = await submit(session, a)
        killed: list[float] = []

        def kill(call: PendingCall) -> None:
            if not killed and getattr(call, who) == a and where(call):
                killed.append(swarm.loop.time())
                swarm.kill(a)

        (swarm.before if moment == "before" else swarm.after).append(kill)
        trained = await train(session, network, STEPS, pause_s=0.2)
        assert killed
        await check(swarm, network, trained)
        again = await session.find(network.network_id)
        assert again.orchestrator != a
        assert (await session.status(again)).taken_over


@pytest.mark.parametrize("point", ["PNode/Allocate", "LogReplica/Prepare", "LogReplica/Accept"])
@pytest.mark.more
async def test_successor_that_dies_during_takeover_is_replaced(tmp_path: Path, point: str) -> None:
    async with MemorySwarm(tmp_path, "abcdefg") as swarm:
        session = MemorySession(swarm)
        a = swarm["a"].peer_id
        network = await submit(session, a)
        second: list[str] = []

        def kill(call: PendingCall) -> None:
            if call.method == point and call.source != a and not second:
                second.append(call.source)
                swarm.kill(call.source)

        swarm.before.append(kill)
        run = TrainingRun(session, network)
        results = [await run.step(*fed(step)) for step in range(1, 5)]
        swarm.kill(a)
        results += [await run.step(*fed(step)) for step in range(5, STEPS + 1)]
        await run.finish()
        assert len(second) == 1
        assert [result.step for result in results] == list(range(1, STEPS + 1))
        last = await train(session, network, STEPS + 1, first=STEPS + 1)
        assert last.digest == plain(STEPS + 1)[0]


@pytest.mark.medium
async def test_frozen_orchestrator_steps_down_when_it_wakes(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abcdef") as swarm:
        session = MemorySession(swarm)
        a = swarm["a"].peer_id
        network = await submit(session, a)
        running = asyncio.ensure_future(train(session, network, STEPS))
        await swarm.until(lambda: 4 in [e["step"] for e in swarm.emitted("decided")])
        swarm.freeze(a, noticed=True)
        trained = await running
        swarm.thaw(a)
        await check(swarm, network, trained)
        now = await session.find(network.network_id)
        assert now.orchestrator != a
        await swarm.until(lambda: not swarm["a"].orchestrator.names())
        history = await swarm.log_of(network.network_id)
        assert a not in [c.orchestrator for _, c in history.claims[1:]]


async def test_unresponsive_orchestrator_is_replaced_although_its_node_lives(
    tmp_path: Path,
) -> None:
    async with MemorySwarm(tmp_path, "abcd") as swarm:
        session = MemorySession(swarm)
        a = swarm["a"].peer_id
        network = await submit(session, a)

        def mute(call: PendingCall) -> None:
            if call.to == a and call.method.startswith("Orchestrator/"):
                raise UnreachableError("lost")

        running = asyncio.ensure_future(train(session, network, STEPS))
        await swarm.until(lambda: 4 in [e["step"] for e in swarm.emitted("decided")])
        swarm.before.append(mute)
        await check(swarm, network, await running)
        assert (await session.find(network.network_id)).orchestrator != a


@pytest.mark.medium
async def test_network_survives_losing_all_but_one_of_its_peers(tmp_path: Path) -> None:
    """No claim is possible without a quorum; training resumes when one is back."""

    async with MemorySwarm(tmp_path, "abcdef") as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        run = TrainingRun(session, network)
        for step in range(1, 5):
            await run.step(*fed(step))
        await swarm.until(lambda: bool(swarm.emitted("committed")))
        history = await swarm.log_of(network.network_id)
        frozen = [peer for peer in history.log_replicas if peer != swarm["a"].peer_id][:2]
        for peer in frozen:
            swarm.freeze(peer, noticed=True)
        swarm.kill(swarm["a"].peer_id)
        step5 = asyncio.ensure_future(run.step(*fed(5)))
        await asyncio.sleep(60)
        thawed = step5.done()
        for peer in frozen:
            swarm.thaw(peer)
        assert (await step5).step == 5
        assert not thawed or len(history.log_replicas) > 4
        for step in range(6, STEPS + 1):
            await run.step(*fed(step))
        await run.finish()
        last = await train(session, network, STEPS + 1, first=STEPS + 1)
        assert last.digest == plain(STEPS + 1)[0]


@pytest.mark.medium
async def test_leaving_orchestrator_hands_over_its_networks(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abcd") as swarm:
        session = MemorySession(swarm)
        a = swarm["a"]
        network = await submit(session, a.peer_id)
        run = TrainingRun(session, network)
        results = [await run.step(*fed(step)) for step in range(1, 5)]
        began = swarm.loop.time()
        assert await a.orchestrator.resign() == []
        assert swarm.loop.time() - began < 5.0
        assert a.orchestrator.names() == []
        history = await swarm.log_of(network.network_id)
        assert commits_of(history) == [3, 4]  # no decided step is repeated
        assert claims_of(history) == [1, 2]
        results += [await run.step(*fed(step)) for step in range(5, STEPS + 1)]
        await run.finish()
        assert [result.step for result in results] == list(range(1, STEPS + 1))
        last = await train(session, network, STEPS + 1, first=STEPS + 1)
        assert last.digest == plain(STEPS + 1)[0]


@pytest.mark.medium
async def test_only_a_granted_peer_takes_over(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abcdefghij") as swarm:
        session = MemorySession(swarm)
        a = swarm["a"].peer_id
        allowed = (a, swarm["b"].peer_id, swarm["c"].peer_id)
        network = await submission.submit(
            session, small_graph(), keypair_of("owner"), {}, a, Terms(allow=allowed)
        )
        running = asyncio.ensure_future(train(session, network, STEPS, pause_s=1.0))
        await swarm.until(lambda: 4 in [e["step"] for e in swarm.emitted("decided")])
        swarm.kill(a)
        await check(swarm, network, await running)
        history = await swarm.log_of(network.network_id)
        assert {claim.orchestrator for _, claim in history.claims} < {*allowed}


@pytest.mark.more
async def test_idle_network_replaces_lost_log_replicas(tmp_path: Path) -> None:
    """Even without new entries, the log outlives all of its initial replicas."""

    async with MemorySwarm(tmp_path, "abcdefghijklmnopq") as swarm:
        session = MemorySession(swarm)
        a = swarm["a"].peer_id
        network = await submit(session, a)
        await train(session, network, 3)
        first = (await swarm.log_of(network.network_id)).log_replicas
        hosts = {location.host for location in (await session.status(network)).locations}
        for log_replica in [peer for peer in first if peer not in hosts and peer != a]:
            swarm.kill(log_replica)
            await asyncio.sleep(120)
        history = await swarm.log_of(network.network_id)
        alive = [peer for peer, node in swarm.nodes.items() if not node.dead]
        assert all(peer in alive for peer in history.log_replicas)
        swarm.kill(a)
        trained = await train(session, network, STEPS, first=4)
        assert trained.digest == plain(STEPS)[0]


@pytest.mark.parametrize("feeding", [True, False])
@pytest.mark.medium
async def test_leaving_log_replica_is_replaced_first(tmp_path: Path, feeding: bool) -> None:
    async with MemorySwarm(tmp_path, "abcdefghij") as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        run = TrainingRun(session, network)
        for step in range(1, 5):
            await run.step(*fed(step))
        if not feeding:
            await run.finish()
        history = await swarm.log_of(network.network_id)
        hosts = {location.host for location in (await session.status(network)).locations}
        going = next(peer for peer in history.log_replicas if peer not in hosts)
        leaving = swarm.leave(going)
        if feeding:
            _, step5 = await asyncio.gather(leaving, run.step(*fed(5)))
            assert step5.step == 5
        else:
            await leaving
        history = await swarm.log_of(network.network_id)
        assert going not in history.log_replicas
        assert len(claims_of(history)) == (1 if feeding else 2)


async def test_concurrent_duplicate_submissions_create_one_network(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abc") as swarm:
        session = MemorySession(swarm)
        twice: list[asyncio.Task[object]] = []

        def again(call: PendingCall) -> None:
            if call.method == "Orchestrator/Submit" and not twice:
                ask = swarm.ask("a", call.request)
                twice.append(asyncio.ensure_future(ask))

        swarm.before.append(again)
        network = await submit(session, swarm["a"].peer_id)
        await asyncio.gather(*twice)
        assert claims_of(await swarm.log_of(network.network_id)) == [1]
        assert (await train(session, network, 3)).digest == plain(3)[0]


@pytest.mark.parametrize("by", ["owner", "stranger"])
@pytest.mark.medium
async def test_only_the_owner_can_close_a_network(tmp_path: Path, by: str) -> None:
    async with MemorySwarm(tmp_path, "abcd") as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        await train(session, network, 3)
        signed = new_cancellation(keypair_of(by), network.network_id, "enough", 1)
        reply = await swarm.ask("a", pb.CancelRequest(cancellation=signed))
        history = await swarm.log_of(network.network_id)
        if by == "stranger":
            assert "owner" in reply.refusal.detail
            assert history.closing is None
            trained = await train(session, network, STEPS, first=4)
            assert trained.digest == plain(STEPS)[0]
            return
        assert not reply.HasField("refusal")
        assert history.closing is not None
        await swarm.until(lambda: not any(node.host.usage.vnodes for node in swarm.nodes.values()))
        with pytest.raises(P2PNetError, match="enough"):
            await train(session, network, STEPS, first=4)
        await asyncio.sleep(120)
        assert (await swarm.log_of(network.network_id)).entries == history.entries
