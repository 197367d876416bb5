"""Snapshots: where states are stored before a commit, and when they may be deleted."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from memory_client import MemorySession
from memory_swarm import MemorySwarm, commits_of
from memory_wire import PendingCall
from small_network import batch, plain, submit, train

from p2pnet.errors import UnreachableError
from p2pnet.orchestrator.training.snapshots import BLOB_COPIES, Snapshots, States
from p2pnet.orchestrator.training.step_ledger import Decide
from p2pnet.training.feeder.feeder_shell import TrainingRun
from p2pnet.v1 import common_pb2

pytestmark = pytest.mark.runs_on("virtual asyncio")

PLACEMENT = {"a": "h1", "b": "h1", "c": "h2"}
RESULT = Decide(20, 0.5, 3, 8)


def ref(tag: str, *holders: str) -> common_pb2.BlobRef:
    return common_pb2.BlobRef(digest=tag.encode().ljust(32), holders=holders)


def stored(host: str, *vnodes: str, step: int = 20, term: int = 1) -> tuple[str, int, int, States]:
    return host, term, step, {vnode: ref(f"{vnode}{step}", host) for vnode in vnodes}


def test_snapshot_is_complete_when_every_host_has_stored_its_states() -> None:
    snapshots = Snapshots()
    assert snapshots.begin(PLACEMENT, 1, 20, RESULT) == {"h1": ("a", "b"), "h2": ("c",)}
    assert snapshots.busy
    assert snapshots.host_stored(*stored("h1", "a", "b")) is None
    assert snapshots.host_stored(*stored("h1", "a", "b")) is None  # twice
    for late in (stored("h2", "c", step=19), stored("h2", "c", term=2), stored("h3", "c")):
        assert snapshots.host_stored(*late) is None
    snapshot = snapshots.host_stored(*stored("h2", "c"))
    assert snapshot is not None
    assert (snapshot.term, snapshot.step, snapshot.result) == (1, 20, RESULT)
    assert list(snapshot.states) == ["a", "b", "c"]
    assert snapshots.stored == snapshot
    snapshots.forget_stored()
    assert not snapshots.busy


def test_states_of_unrequested_vnodes_are_rejected() -> None:
    snapshots = Snapshots()
    snapshots.begin(PLACEMENT, 1, 20, None)
    with pytest.raises(ValueError, match="other VNodes"):
        snapshots.host_stored(*stored("h1", "a"))
    assert snapshots.is_for(1, 20)


def test_newest_stored_snapshot_waits_for_the_log() -> None:
    snapshots = Snapshots()
    for step in (20, 40):
        snapshots.begin({"a": "h1"}, 1, step, None)
        snapshots.host_stored(*stored("h1", "a", step=step))
    assert snapshots.stored is not None
    assert snapshots.stored.step == 40


def test_waiting_snapshot_is_retained() -> None:
    snapshots = Snapshots()
    snapshots.begin({"a": "h1"}, 1, 60, None)
    snapshots.host_stored(*stored("h1", "a", step=60))
    to_notify, digests, _ = snapshots.to_retain(
        {"a": ref("a20", "h0")}, {"a": ref("a40", "h1", "h2")}
    )
    assert to_notify == ("h0", "h1", "h2")
    assert [digest.strip() for digest in digests] == [b"a20", b"a40", b"a60"]
    to_notify, _, _ = snapshots.to_retain({"a": ref("a40", "h1")}, {"a": ref("a60", "h1")})
    assert to_notify == ("h0", "h1", "h2")  # includes holders of states that are no longer needed


async def test_snapshot_is_stored_on_several_healthy_peers(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abcdefgh") as swarm:
        swarm.add("client", hosting=False)
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        states = (await train(session, network, 3)).done.states
        hosts = {
            location.vnode: location.host for location in (await session.status(network)).locations
        }
        assert sorted(states) == sorted(hosts)
        for vnode, state in states.items():
            assert state.holders[0] == hosts[vnode]
            # small states get twice the copies
            assert len(set(state.holders)) == 1 + 2 * BLOB_COPIES
            assert swarm["client"].peer_id not in state.holders
            for holder in state.holders:
                assert swarm.nodes[holder].store.has(state.digest.hex())


@pytest.mark.medium
async def test_failed_host_gets_no_copies(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abcdef") as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        run = TrainingRun(session, network)
        for step in range(1, 4):
            x, y = batch(step)
            await run.step({"x": x}, y)
        frozen = next(
            location.host
            for location in (await session.status(network)).locations
            if location.host != swarm["a"].peer_id
        )
        swarm.freeze(frozen)  # the membership still lists it as alive
        for step in range(4, 9):
            x, y = batch(step)
            await run.step({"x": x}, y)
        done = await run.finish()
        assert frozen not in [peer for state in done.states.values() for peer in state.holders]
        assert (await train(session, network, 9, first=9)).digest == plain(9)[0]


@pytest.mark.more
async def test_last_two_snapshots_are_retained_and_older_ones_deleted(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abc") as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        run = TrainingRun(session, network)
        snapshots: list[set[str]] = []
        for step in range(1, 13):
            x, y = batch(step)
            await run.step({"x": x}, y)
            await asyncio.sleep(40)  # an unreferenced blob is kept for a minute
            if step % 3 == 0:
                states = (await session.status(network)).states
                snapshots.append({state.digest.hex() for state in states.values()})
        await run.finish()
        held = [
            {
                digest
                for node in swarm.nodes.values()
                for digest in snapshot
                if node.store.has(digest)
            }
            for snapshot in snapshots
        ]
        # An unchanged state, such as an activation's, may be in several snapshots.
        lasting = snapshots[2] | snapshots[3]
        assert held[3] == snapshots[3]
        assert held[2] == snapshots[2]
        assert held[0] <= lasting
        assert held[1] <= lasting
        assert not snapshots[0] <= lasting


async def test_steps_do_not_wait_for_copies_on_a_slow_link(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "ab") as swarm:

        async def crawl(call: PendingCall) -> None:
            if call.method == "Blob/Put":
                await asyncio.sleep(20)

        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id, cut_every=5)
        swarm.before.append(crawl)
        run, began = TrainingRun(session, network), asyncio.get_running_loop().time()
        for step in range(1, 10):
            x, y = batch(step)
            await run.step({"x": x}, y)
        assert asyncio.get_running_loop().time() - began < 20
        await run.finish()
        assert commits_of(await swarm.log_of(network.network_id)) == [5, 9]


async def test_lost_retain_request_is_harmless(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abc") as swarm:

        def lose(call: PendingCall) -> None:
            if call.method == "Blob/Retain":
                raise UnreachableError("lost")

        swarm.before.append(lose)
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        trained = await train(session, network, 6)
        assert trained.recoveries == []
        assert trained.digest == plain(6)[0]
        assert commits_of(await swarm.log_of(network.network_id)) == [3, 6]


@pytest.mark.medium
async def test_holders_of_an_idle_network_are_told_to_retain_its_states(
    tmp_path: Path,
) -> None:
    """After a holder's restart, and the orchestrator's; else holders would delete them."""
    async with MemorySwarm(tmp_path, "abcd") as swarm:
        to_notify: dict[str, int] = {}

        def note(call: PendingCall) -> None:
            if call.method == "Blob/Retain":
                to_notify[call.to] = len({*call.request.digests} & digests)

        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        states = (await train(session, network, 3)).done.states
        digests = {state.digest for state in states.values()}
        holders = {holder for state in states.values() for holder in state.holders}
        swarm.before.append(note)
        swarm.kill(swarm["a"].peer_id)
        left = holders - {swarm["a"].peer_id}
        await swarm.until(lambda: left <= to_notify.keys())
        assert {*to_notify.values()} == {len(digests)}
        to_notify.clear()
        leads = (await session.find(network.network_id)).orchestrator
        back = next(peer for peer in sorted(left) if peer != leads)
        swarm.freeze(back, noticed=True)
        await asyncio.sleep(5)
        swarm.thaw(back)
        to_notify.clear()
        await swarm.until(lambda: back in to_notify)


@pytest.mark.medium
async def test_snapshot_survives_on_a_single_copy(
    tmp_path: Path,
) -> None:
    async with MemorySwarm(tmp_path, "abcdefghi") as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        trained = await train(session, network, 4)
        state = trained.done.states["fc1"]
        gone = [holder for holder in state.holders if holder != swarm["a"].peer_id]
        for holder in gone[: len(state.holders) - 1]:
            swarm.kill(holder)
        again = await train(session, network, 8, first=5)
        assert again.digest == plain(8)[0]
