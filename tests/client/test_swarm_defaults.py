"""What a new network gets by default: only its owner trains it, and among strangers exports it."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest
from job_swarm import BATCH, FedSwarm, data, ended
from memory_wire import keypair_of
from node_users import public_swarm, user_of
from restricted_requests import requests
from small_network import SMALL, SNAPSHOT_EVERY, batch, plain, small_graph, train

from p2pnet.client import submission
from p2pnet.compute.state import model_digest
from p2pnet.errors import P2PNetError, RefusedError, SpecError
from p2pnet.hops.refusals import NO_ACCESS, NOT_GRANTED
from p2pnet.hops.tensors import encode
from p2pnet.v1 import data_pb2, vnode_pb2

pytestmark = [pytest.mark.runs_on("virtual asyncio"), pytest.mark.medium]

STEPS = 2 * SNAPSHOT_EVERY
ANYONE = {"train": "anyone", "infer": "anyone", "export": "anyone"}


def swarm_of(directory: Path, nodes: str, *, is_public: bool) -> FedSwarm:
    return public_swarm(directory, nodes) if is_public else FedSwarm(directory, nodes)


@pytest.mark.parametrize("is_public", [False, True])
async def test_only_the_owner_changes_a_new_network(tmp_path: Path, is_public: bool) -> None:
    async with swarm_of(tmp_path, "ae", is_public=is_public) as swarm:
        ann, eve = user_of(swarm, "a"), user_of(swarm, "e")
        mine = await ann.submit(SMALL, orchestrator=swarm["e"].peer_id)
        await train(ann.session, mine.info, STEPS)
        theirs, advice = (
            await eve.network("small"),
            "ask the owner for `p2pnet access small --train",
        )
        with pytest.raises(P2PNetError, match=f"{advice} {swarm['e'].peer_id}`"):
            await theirs.train(data(), batch_size=BATCH)
        with pytest.raises(P2PNetError, match=f"{advice} {eve.owner().peer_id}`"):
            await theirs.begin_job(data(), batch_size=BATCH)
        with pytest.raises(P2PNetError, match="only its owner"):
            await theirs.revert()
        host = swarm.names([(await swarm.log_of(mine.info.network_id)).placement["fc1"]])[0]
        for request in requests(mine.info.network_id, "fc1")["train"]:
            assert (await swarm.ask_hop(host, request))[0].refusal.code == NO_ACCESS
        assert await mine.digest() == plain(STEPS)[0]

        await mine.begin_job(data(), epochs=1000, batch_size=BATCH)
        with pytest.raises(P2PNetError, match="only"):
            await theirs.stop_job()
        await mine.stop_job()
        await mine.access(train=[swarm["e"].peer_id])
        await theirs.begin_job(data(), batch_size=BATCH)
        assert (await ended(theirs))["state"] == "done"


async def test_members_export_and_results_are_trusted_in_a_private_swarm(tmp_path: Path) -> None:
    async with FedSwarm(tmp_path, "ab") as swarm:
        ann, bob = user_of(swarm, "a"), user_of(swarm, "b")
        mine = await ann.submit(SMALL, access={"train": "anyone"})
        theirs = await bob.network("small")
        await train(bob.session, theirs.info, STEPS)
        assert model_digest(await theirs.weights()) == plain(STEPS)[0]
        assert (await mine.graph()).check_mode == "off"
        assert await (await theirs.copy("bobs")).access() == ANYONE | {"train": "owner"}


async def test_stranger_gets_no_weights_although_their_node_has_them(tmp_path: Path) -> None:
    async with public_swarm(tmp_path, "ae") as swarm:
        ann, eve = user_of(swarm, "a"), user_of(swarm, "e")
        mine = await ann.submit(SMALL, orchestrator=swarm["e"].peer_id)
        await train(ann.session, mine.info, STEPS)
        theirs = await eve.network("small")
        for attempt in (theirs.weights(), theirs.weights(STEPS), theirs.copy("eves")):
            with pytest.raises(RefusedError, match="only the owner of small may have its weights"):
                await attempt
        assert (await theirs(batch(1)[0]) == await mine(batch(1)[0])).all()


async def test_stranger_cannot_read_a_layer_by_choosing_its_input(tmp_path: Path) -> None:
    async with public_swarm(tmp_path, "a") as swarm:
        network_id = (await user_of(swarm, "a").submit(SMALL)).info.network_id
        head, payload = encode(batch(1)[0])
        to_last_layer = vnode_pb2.ForwardRequest(
            network_id=network_id, term=1, request_id=bytes(16), vnode="out", source="skip",
            tensor=head, collect=True,
        )  # fmt: skip
        part = vnode_pb2.SubgraphRequest(network_id=network_id, term=1, part="fc1", tensors=[head])
        assert (await swarm.ask_hop("a", to_last_layer, payload))[0].refusal.code == NOT_GRANTED
        assert (await swarm.ask_hop("a", part, payload))[0].refusal.code == NO_ACCESS


async def test_stranger_cannot_have_a_permitted_node_store_a_state_openly(tmp_path: Path) -> None:
    async with public_swarm(tmp_path, "aeh") as swarm:
        ann, eve = user_of(swarm, "a"), user_of(swarm, "e")
        swarm["h"].advertised_bytes = 0
        mine = await ann.submit(SMALL, orchestrator=swarm["h"].peer_id)
        states = (await train(ann.session, mine.info, STEPS)).done.states
        ref, orchestrator = states["fc1"], swarm["h"]
        await orchestrator.run(orchestrator.blobs.discard(mine.info.network_id))
        network_id = mine.info.network_id
        assert not await eve.session.has_blob(orchestrator.peer_id, ref, network_id=network_id)
        await swarm.ask("h", data_pb2.StoreStatesRequest(network_id=network_id, states=[ref]))
        await asyncio.sleep(5)
        with pytest.raises(RefusedError, match="only the owner of small may have its weights"):
            await eve.session.fetch(ref, "")


@pytest.mark.parametrize("is_public", [False, True])
async def test_stored_network_keeps_its_terms(tmp_path: Path, is_public: bool) -> None:
    """Graphs of earlier releases omit open access lists, and their owners have signed them so."""
    async with swarm_of(tmp_path, "ab", is_public=is_public) as swarm:
        ann, graph = user_of(swarm, "a"), small_graph(micro_batches=1)
        assert b"may_train" not in graph.to_json()
        stored = await submission.submit(ann.session, graph, keypair_of("owner"), {})
        found = await ann.submit(SMALL | {"micro_batches": 1}, exist_ok=True)
        assert (found.info.network_id, await found.access()) == (stored.network_id, ANYONE)
        assert (await train(ann.session, stored, STEPS)).digest == plain(STEPS)[0]


@pytest.mark.parametrize("setting", [{"staleness": 1}, {"replicas": 1}, {"learning": "local"}])
async def test_what_cannot_be_verified_needs_check_off_in_public(
    tmp_path: Path, setting: dict[str, Any]
) -> None:
    async with public_swarm(tmp_path, "a") as swarm:
        ann, spec = user_of(swarm, "a"), SMALL | {"nodes": SMALL["nodes"][:1]} | setting
        with pytest.raises(SpecError, match="accept unverified results with check: off"):
            await ann.submit(spec)
        assert (await (await ann.submit(spec | {"check": "off"})).graph()).check_mode == "off"
