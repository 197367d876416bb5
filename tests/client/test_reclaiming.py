"""Disk space of cancelled networks and unfinished uploads is freed; shared weights stay."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from memory_client import MemorySession
from memory_swarm import NOTICE_S, MemorySwarm, Node
from memory_wire import PendingCall, keypair_of
from small_network import SNAPSHOT_EVERY, submit, train

from p2pnet.base.keys import sha256
from p2pnet.client import ownership, submission
from p2pnet.client.log_reading import history_of
from p2pnet.client.session import NetworkInfo
from p2pnet.compute.state import encode_state
from p2pnet.errors import UnreachableError, UsageError
from p2pnet.graph.spec import load_spec
from p2pnet.orchestrator.controller import RETAIN_AGAIN_S
from p2pnet.records.manifest import Terms
from p2pnet.storage.garbage_collector import CHECK_EVERY_S_MAX, FIRST_CHECK_S
from p2pnet.storage.retention import UNNAMED_KEPT_S, UPLOAD_KEPT_S, BlobRetention
from p2pnet.v1 import vnode_pb2

pytestmark = pytest.mark.runs_on("virtual asyncio", limit_s=10 * UPLOAD_KEPT_S)

OWNER = keypair_of("owner")
WIDTH = 400  # a state is longer than a chunk
LINEAR = {"type": "Linear", "config": {"in_features": WIDTH, "out_features": WIDTH}}
GRAPH = load_spec(
    {
        "name": "base",
        "inputs": {"x": {"shape": [WIDTH]}},
        "nodes": [{"id": vnode, **LINEAR} for vnode in "uvw"],
        "loss": {"id": "loss", "type": "MSELoss"},
        "optimizer": {"type": "SGD"},
        "trainable": False,
    }
)


def state_of(value: float) -> bytes:
    weight, bias = np.full((WIDTH, WIDTH), value, np.float32), np.zeros(WIDTH, np.float32)
    return encode_state({"param.weight": weight, "param.bias": bias}, 0)


STATES = {vnode: state_of(number) for number, vnode in enumerate("uvw")}
DIGESTS = {sha256(state).hex() for state in STATES.values()}


def stored(node: Node) -> set[str]:
    return set(node.store.written_at())


def stored_anywhere(swarm: MemorySwarm) -> set[str]:
    return {digest for node in swarm.nodes.values() for digest in stored(node)}


async def switch_off(swarm: MemorySwarm, name: str) -> None:
    await swarm[name].run(swarm[name].blobs.reclaimer.close())
    swarm.kill(swarm[name].peer_id)
    await asyncio.sleep(NOTICE_S + 1)


async def switch_on(swarm: MemorySwarm, name: str) -> None:
    """Restarts a node, and waits for its first garbage collection."""
    node = swarm[name]
    node.machine.restart()
    swarm.thaw(node.peer_id)
    node.loop.enter(node.blobs.reclaimer.start)
    await asyncio.sleep(FIRST_CHECK_S + 5)


async def submit_base(
    session: MemorySession, swarm: MemorySwarm, name: str = "base"
) -> NetworkInfo:
    return await submission.submit(
        session, replace(GRAPH, name=name), OWNER, STATES, swarm["a"].peer_id
    )


async def derive(session: MemorySession, swarm: MemorySwarm, base: NetworkInfo) -> NetworkInfo:
    """Refers to two of the base's states, as adapters and releases do."""
    kept = {vnode: (await session.snapshot(base))[vnode] for vnode in "uv"}
    graph, new = replace(GRAPH, name="derived"), {"w": state_of(9)}
    return await submission.submit(session, graph, OWNER, new, swarm["a"].peer_id, kept=kept)


@pytest.mark.more
async def test_cancel_deletes_every_state_of_a_trained_network(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path) as swarm:
        session = MemorySession(swarm)
        other = await submit_base(session, swarm)
        network = await submit(session, swarm["a"].peer_id)
        await train(session, network, 3 * SNAPSHOT_EVERY)
        assert stored_anywhere(swarm) > DIGESTS
        await ownership.cancel(session, network, OWNER)
        assert stored_anywhere(swarm) == DIGESTS
        await ownership.cancel(session, other, OWNER)
        assert not stored_anywhere(swarm)


@pytest.mark.more
async def test_superseded_states_are_deleted_after_training(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path) as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        await train(session, network, 6 * SNAPSHOT_EVERY)
        history = await history_of(session, network)
        refs = [ref for commit in history.commits.commits for ref in commit.states.values()]
        needed = {ref.digest.hex() for ref in (*refs, *history.journals)}
        assert stored_anywhere(swarm) > needed, "the others are too new to be deleted"
        await asyncio.sleep(RETAIN_AGAIN_S + 1)
        assert stored_anywhere(swarm) == needed


@pytest.mark.parametrize("second", ["derived", "imported again"])
@pytest.mark.more
async def test_shared_states_are_deleted_with_their_last_network(
    tmp_path: Path, second: str
) -> None:
    async with MemorySwarm(tmp_path, "abc") as swarm:
        session = MemorySession(swarm)
        base = await submit_base(session, swarm)
        if second == "derived":
            network = await derive(session, swarm, base)
        else:
            network = await submit_base(session, swarm, "again")
        needed = {
            ref.digest.hex()
            for ref in (await session.snapshot(network)).values()
            if ref.size_bytes > WIDTH
        }
        await ownership.cancel(session, base, OWNER)
        for node in swarm.nodes.values():
            assert stored(node) & (DIGESTS | needed) == needed
        await ownership.cancel(session, network, OWNER)
        assert not stored_anywhere(swarm)


@pytest.mark.parametrize("owners_file", ["saved", "missing", "damaged"])
@pytest.mark.more
async def test_node_that_was_off_deletes_only_what_no_open_network_needs(
    tmp_path: Path, owners_file: str
) -> None:
    """The node missed the derived network too. Earlier versions did not record blobs' owners."""
    async with MemorySwarm(tmp_path, "abc") as swarm:
        session = MemorySession(swarm)
        base = await submit_base(session, swarm)
        await switch_off(swarm, "c")
        file = swarm["c"].directory / "blob_owners"
        if owners_file == "missing":
            file.unlink()
        elif owners_file == "damaged":
            file.write_bytes(file.read_bytes()[:-1])
        derived = await derive(session, swarm, base)
        await ownership.cancel(session, base, OWNER)
        assert stored(swarm["c"]) >= DIGESTS
        await switch_on(swarm, "c")
        assert stored(swarm["c"]) & DIGESTS == {sha256(STATES[vnode]).hex() for vnode in "uv"}
        await ownership.cancel(session, derived, OWNER)
        assert not stored(swarm["c"]) & DIGESTS


async def test_nothing_is_deleted_while_an_open_log_cannot_be_read(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abc") as swarm:
        session = MemorySession(swarm)
        base = await submit_base(session, swarm)
        await switch_off(swarm, "c")
        derived = await derive(session, swarm, base)
        await ownership.cancel(session, base, OWNER)

        def disconnect(call: PendingCall) -> None:
            if call.method == "LogReplica/ReadLog" and derived.network_id in str(call.request):
                raise UnreachableError("the connection broke")

        swarm.before.append(disconnect)
        await switch_on(swarm, "c")
        assert stored(swarm["c"]) >= DIGESTS
        swarm.before.remove(disconnect)
        await asyncio.sleep(5 * FIRST_CHECK_S)
        assert len(stored(swarm["c"]) & DIGESTS) == 2


async def test_hint_about_an_open_network_deletes_nothing(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abc") as swarm:
        session = MemorySession(swarm)
        base = await submit_base(session, swarm)
        await ownership.reclaim(session, base.network_id)  # from its uploader
        reply = await swarm.ask("b", vnode_pb2.ReclaimRequest(network_id=base.network_id))
        assert "just checked" in reply.refusal.detail
        assert all(stored(node) >= DIGESTS for node in swarm.nodes.values())


async def test_nothing_is_uploaded_to_a_swarm_that_is_too_small(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "") as swarm:
        swarm.add("a", memory_limit_bytes=1 << 19)
        with pytest.raises(UsageError, match=r"room for base: .* the swarm is too small"):
            await submit_base(MemorySession(swarm), swarm)
        assert not [call for call in swarm.sent_calls if call.method == "Blob/Put"]


async def test_upload_is_deleted_when_the_orchestrator_refuses_the_network(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "ab") as swarm:
        with pytest.raises(UsageError, match="at least 3 hosts"):
            await submission.submit(
                MemorySession(swarm), GRAPH, OWNER, STATES, terms=Terms(hosts_min=3)
            )
        assert [call for call in swarm.sent_calls if call.method == "Blob/Put"]
        assert not stored_anywhere(swarm)


async def test_upload_is_deleted_when_disks_are_full(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "ab") as swarm:
        for node in swarm.nodes.values():
            node.store.bytes_max = 2 * len(STATES["w"])
        with pytest.raises(UnreachableError, match="no space"):
            await submit_base(MemorySession(swarm), swarm)
        assert not stored_anywhere(swarm)


def test_slow_upload_does_not_evict_its_own_states() -> None:
    ages, later = BlobRetention({}, 0.0), 2 * UNNAMED_KEPT_S
    ages.put("upload", b"first", 0.0, uploader="peer")
    assert ages.least_needed(later, "upload") is None
    assert ages.least_needed(later, "another") == b"first"


async def test_interrupted_upload_is_kept_for_an_hour_also_across_a_restart(
    tmp_path: Path,
) -> None:
    async def interrupt(*args: Any) -> None:
        raise KeyboardInterrupt

    async with MemorySwarm(tmp_path, "a") as swarm:
        with pytest.raises(KeyboardInterrupt):
            await submission.submit(
                MemorySession(swarm), GRAPH, OWNER, STATES, after_upload=interrupt
            )
        await switch_off(swarm, "a")
        await switch_on(swarm, "a")
        await swarm["a"].run(swarm["a"].orchestrator.close())  # its timers slow down virtual hours
        await asyncio.sleep(UPLOAD_KEPT_S - 60)
        assert stored(swarm["a"]) == DIGESTS
        await asyncio.sleep(CHECK_EVERY_S_MAX + 60)
        assert not stored(swarm["a"])
