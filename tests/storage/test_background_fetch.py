"""A large model's weights cross the submitter's uplink once; other peers copy them later."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from pathlib import Path

import pytest
from memory_client import MemorySession
from memory_swarm import MemorySwarm
from memory_wire import PendingCall, keypair_of
from small_network import small_graph

from p2pnet.client import submission
from p2pnet.client.session import NetworkInfo
from p2pnet.compute.state import encode_state
from p2pnet.errors import UnreachableError
from p2pnet.storage.dataset_service import DatasetService
from p2pnet.storage.transfers import BLOB_BYTES_MAX
from p2pnet.v1 import common_pb2, data_pb2
from p2pnet.vnode.training.component_factory import make_component

pytestmark = pytest.mark.runs_on("virtual asyncio")


@pytest.fixture(autouse=True)
def _all_are_large(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(submission, "SMALL_MODEL_BYTES", 0)


async def submit(swarm: MemorySwarm) -> tuple[NetworkInfo, Sequence[common_pb2.BlobRef]]:
    graph = small_graph()
    states = {
        vnode: encode_state(make_component(graph, vnode).state(), 0)
        for vnode in graph.vnodes()
        if graph.node(vnode).param_shapes
    }
    own = MemorySession(swarm)
    network = await submission.submit(own, graph, keypair_of("owner"), states, swarm["a"].peer_id)
    genesis = (await swarm.log_of(network.network_id)).genesis
    assert genesis is not None
    return network, [genesis.states[vnode] for vnode in states]


async def until_kept(swarm: MemorySwarm, refs: Sequence[common_pb2.BlobRef]) -> None:
    """Waits until every listed holder has the states."""
    places = [
        (swarm.nodes[holder].store, ref.digest.hex()) for ref in refs for holder in ref.holders
    ]
    for _ in range(600):
        if all(store.has(digest) for store, digest in places):
            return
        await asyncio.sleep(0.1)
    pytest.fail("somebody lacks a state after a minute")


def sent(swarm: MemorySwarm, method: str) -> list[PendingCall]:
    return [call for call in swarm.sent_calls if call.method == method]


async def test_one_peer_gets_the_weights_and_the_others_fetch_them(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abcd") as swarm:
        _, refs = await submit(swarm)
        first, second, third = refs[0].holders
        assert all(list(ref.holders) == [first, second, third] for ref in refs)
        assert [call.to for call in sent(swarm, "Blob/Put")] == [first] * len(refs)
        await until_kept(swarm, refs)
        fetched = {(call.source, call.to) for call in sent(swarm, "Blob/Get")}
        assert fetched == {(second, first), (third, second)}


async def test_pending_fetch_survives_a_restart_and_offline_holders(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abcd") as swarm:
        cut_off: list[str] = []

        def refuse(call: PendingCall) -> None:
            if call.method == "Blob/Get" and call.source in cut_off:
                raise UnreachableError("the line is down")

        swarm.before.append(refuse)
        cut_off += [swarm[name].peer_id for name in "abcd"]
        _, refs = await submit(swarm)
        node = swarm.nodes[refs[0].holders[1]]
        await asyncio.sleep(30)
        assert not any(node.store.has(ref.digest.hex()) for ref in refs)

        async def restart() -> None:
            await node.datasets.close()
            node.datasets = DatasetService(node, node.blobs, node.directory / "datasets")
            node.datasets.start()

        cut_off.clear()
        await node.run(restart())
        await until_kept(swarm, refs)


async def test_weights_are_uploaded_directly_if_no_peer_will_fetch_them(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abcd") as swarm:

        def refuse(call: PendingCall) -> None:
            if call.method == "Data/StoreStates":
                raise UnreachableError("no answer")

        swarm.before.append(refuse)
        _, refs = await submit(swarm)
        assert len(sent(swarm, "Blob/Put")) == submission.INITIAL_COPIES * len(refs)
        assert all(len(ref.holders) == submission.INITIAL_COPIES for ref in refs)


@pytest.mark.parametrize(
    ("ref", "why"),
    [
        (common_pb2.BlobRef(digest=b"short"), "not named by its SHA-256"),
        (common_pb2.BlobRef(digest=bytes(32), size_bytes=BLOB_BYTES_MAX + 1), "too large"),
    ],
)
async def test_invalid_state_is_not_promised(
    tmp_path: Path, ref: common_pb2.BlobRef, why: str
) -> None:
    async with MemorySwarm(tmp_path, "a") as swarm:
        reply = await swarm.ask("a", data_pb2.StoreStatesRequest(network_id="0" * 32, states=[ref]))
        assert why in reply.refusal.detail


async def test_next_peer_is_asked_if_one_is_unreachable(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abcd") as swarm:
        ref = await swarm["a"].run(swarm["a"].blobs.store(b"state", "0" * 32, (), ""))
        swarm.kill(swarm["c"].peer_id)
        chain = [swarm[name].peer_id for name in "cd"]
        request = data_pb2.StoreStatesRequest(network_id="0" * 32, states=[ref], next=chain)
        await swarm.ask("b", request)
        await asyncio.sleep(60)
        assert [swarm[name].store.has(ref.digest.hex()) for name in "bcd"] == [True, False, True]
