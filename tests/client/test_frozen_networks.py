"""No orchestrator can change or delete the weights of a frozen network, such as a release."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import aclosing, suppress
from pathlib import Path

import numpy as np
import pytest
from job_swarm import User
from memory_swarm import MemorySwarm, commits_of
from memory_wire import keypair_of
from small_network import batch, plain, plain_output, plain_weights, small_graph

from p2pnet import AsyncNetwork
from p2pnet.base.keys import sha256
from p2pnet.client import submission
from p2pnet.compute.state import PARAM, encode_state
from p2pnet.errors import ForgedError, UnreachableError
from p2pnet.log import restrictions
from p2pnet.log.cache import open_log
from p2pnet.log.history import check_entry
from p2pnet.log.new_entries import new_claim, new_commit
from p2pnet.log.replication import proposer
from p2pnet.orchestrator.controller_state import ControllerState
from p2pnet.storage.retention import UNNAMED_KEPT_S
from p2pnet.v1 import log_pb2, vnode_pb2
from p2pnet.v1.common_pb2 import BlobRef

pytestmark = pytest.mark.runs_on("virtual asyncio")

RIGHT, WRONG = 3, 1  # the weights after this many steps


def states_after(steps: int) -> dict[str, bytes]:
    weights = plain_weights(steps)
    return {
        vnode: encode_state(
            {PARAM + name: weights[f"{vnode}.{name}"] for name in ("bias", "weight")}, 0
        )
        for vnode in ("fc1", "fc2", "out")
    }


async def imported(swarm: MemorySwarm) -> AsyncNetwork:
    user = User(swarm)
    graph, first = small_graph(trainable=False), swarm["a"].peer_id
    info = await submission.submit(user.session, graph, user.owner(), states_after(RIGHT), first)
    return AsyncNetwork(user, info)


async def stored_wrong_states(swarm: MemorySwarm, network: AsyncNetwork) -> Mapping[str, BlobRef]:
    session, holder, refs = User(swarm, "a").session, swarm["a"].peer_id, {}
    for vnode, data in states_after(WRONG).items():
        await session.put_blob(holder, data, network_id=network.info.network_id, timeout_s=5.0)
        refs[vnode] = BlobRef(digest=sha256(data), size_bytes=len(data), holders=[holder])
    return refs


async def take_over_and_commit(swarm: MemorySwarm, network: AsyncNetwork, step: int) -> None:
    """Node "d" claims the network, which any peer may, and commits other weights."""
    info, node = network.info, swarm["d"]
    states = await stored_wrong_states(swarm, network)

    async def write() -> None:
        assert info.manifest is not None
        log = open_log(node, info.network_id, info.manifest)
        history = (await log.history()).copy()
        claim = new_claim(history, node.keypair, info.manifest, placement=history.placement)
        history.add(await log.append(history, claim))
        await log.append(history, new_commit(history, node.keypair, step, states))

    await node.run(write())


async def assert_unchanged(network: AsyncNetwork) -> None:
    assert await network.digest() == plain(RIGHT)[0]
    await assert_answers(network)


async def assert_answers(network: AsyncNetwork) -> None:
    x, _ = batch(1)
    np.testing.assert_allclose(await network(x), plain_output(RIGHT, x), atol=1e-5)


@pytest.mark.parametrize("step", [0, 1])
async def test_log_replicas_refuse_a_commit_of_other_weights(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: int
) -> None:
    async with MemorySwarm(tmp_path) as swarm:
        network = await imported(swarm)
        with pytest.raises(ForgedError, match="the network is frozen"):
            await take_over_and_commit(swarm, network, step)
        monkeypatch.setattr(proposer, "check_new_entry", check_entry)
        monkeypatch.setattr(proposer, "why_refused", lambda entry, history: "")
        with suppress(UnreachableError):  # unless a successor's claim wins the slot first
            await take_over_and_commit(swarm, network, step)
        assert (await swarm.log_of(network.info.network_id)).commit is None


@pytest.mark.parametrize("replica", "abc")
async def test_commit_that_a_minority_has_stored_does_not_block_the_log(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, replica: str
) -> None:
    """One log replica has accepted the commit, so Paxos would propose it again forever."""
    async with MemorySwarm(tmp_path, "abc") as swarm:
        network = await imported(swarm)
        history, key = await swarm.log_of(network.info.network_id), swarm["a"].keypair
        accept = log_pb2.AcceptRequest(
            network_id=history.network_id,
            slot=history.next_slot,
            ballot=log_pb2.Ballot(round=1, proposer=key.peer_id),
            entry=new_commit(history, key, 1, await stored_wrong_states(swarm, network)),
        )
        with monkeypatch.context() as earlier_version:
            earlier_version.setattr(restrictions, "_why_frozen", lambda entry, history: "")
            assert (await swarm.ask(replica, accept, by="a")).accepted
        await assert_unchanged(network)
        assert commits_of(await swarm.log_of(history.network_id)) == [0]


async def test_commit_in_a_stored_log_changes_no_weights(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with MemorySwarm(tmp_path) as swarm:
        network = await imported(swarm)
        with monkeypatch.context() as earlier_version:
            earlier_version.setattr(restrictions, "_why_frozen", lambda entry, history: "")
            await take_over_and_commit(swarm, network, 1)
        swarm.kill(swarm["d"].peer_id)
        await swarm.until(lambda: any(event["epoch"] > 2 for event in swarm.emitted("placed")))
        await assert_unchanged(network)
        swarm.add("idle")
        async with aclosing(network.serve(1)) as changes:
            (server,) = (await anext(changes)).peers
            for host in {row["peer_id"] for row in await network.locate()} - {server}:
                swarm.freeze(host)
            await assert_answers(network)


async def test_hosts_and_clients_ignore_the_weights_that_an_orchestrator_names(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with MemorySwarm(tmp_path) as swarm:
        network = await imported(swarm)
        wrong = await stored_wrong_states(swarm, network)
        monkeypatch.setattr(ControllerState, "states", wrong)
        await swarm.leave((await network.locate("fc1"))[0]["peer_id"])
        assert swarm.emitted("relocated")
        await assert_unchanged(network)
        assert await (await network.copy("copy")).digest() == plain(RIGHT)[0]


async def test_client_rejects_an_unsigned_graph_from_an_orchestrator(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "a") as swarm:
        network = await imported(swarm)
        state = swarm["a"].orchestrator._find(network.info.network_id).state
        state.graph = small_graph()
        with pytest.raises(ForgedError, match="its owner did not sign"):
            await network.weights()


async def test_an_orchestrator_cannot_have_the_weights_deleted(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "ab") as swarm:
        network = await imported(swarm)
        network_id = network.info.network_id
        await asyncio.sleep(UNNAMED_KEPT_S + 1)
        history = await swarm.log_of(network_id)
        assert history.orchestrator == keypair_of("a").peer_id
        claim = history.entry(history.claims[-1][0])
        for holder in "ab":
            keep_nothing = vnode_pb2.RetainRequest(network_id=network_id, claim=claim)
            assert not (await swarm.ask(holder, keep_nothing, by="a")).HasField("refusal")
        await assert_unchanged(network)
