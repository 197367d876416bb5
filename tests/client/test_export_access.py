"""The owner decides who may download the weights; orchestrators and holders enforce it."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from memory_client import MemorySession
from memory_swarm import MemorySwarm
from memory_wire import keypair_of
from small_network import SNAPSHOT_EVERY, batch, plain, submit, train

from p2pnet.api.network_weights import fetch_weights
from p2pnet.client import ownership
from p2pnet.compute.state import model_digest
from p2pnet.errors import RefusedError
from p2pnet.training.feeder.feeder_shell import TrainingRun
from p2pnet.v1 import common_pb2

pytestmark = pytest.mark.runs_on("virtual asyncio")

STEPS = 2 * SNAPSHOT_EVERY
FRIEND = keypair_of("friend").peer_id
ONLY_OWNER = "only the owner of small may have its weights"


async def states_of(swarm: MemorySwarm, network_id: str) -> Any:
    """The latest commit's states, which anyone can read in the log."""
    commit = (await swarm.log_of(network_id)).commit
    assert commit is not None
    return commit.states


async def weights(session: Any, network: Any, states: Any) -> str:
    return model_digest(await fetch_weights(session, network, states))


@pytest.mark.medium
async def test_only_the_owner_and_the_hosts_get_the_weights(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path) as swarm:
        owner, friend = MemorySession(swarm, "owner"), MemorySession(swarm, "friend")
        network = await submit(owner, swarm["a"].peer_id, access={"export": "owner"})
        run = TrainingRun(friend, network)  # anyone may train it
        for step in range(1, STEPS + 1):
            x, y = batch(step)
            await run.step({"x": x}, y)
        done = await run.finish()
        await run.close()
        assert await weights(owner, network, done.states) == plain(STEPS)[0]
        assert (await owner.commit(network)).step == STEPS
        for ask in (friend.commit(network), weights(friend, network, done.states)):
            with pytest.raises(RefusedError, match=ONLY_OWNER):
                await ask
        # Among the nodes, only the orchestrator and the VNode's host get its state.
        placement = (await swarm.log_of(network.network_id)).placement
        for node in swarm.nodes.values():
            asked = MemorySession(swarm, node.name).fetch(done.states["fc1"], "")
            if node.peer_id in (placement["fc1"], network.orchestrator):
                assert await asked
            else:
                with pytest.raises(RefusedError, match=ONLY_OWNER):
                    await asked
        # A new host gets the states of the latest commit.
        old = next(row.peer_id for row in await owner.where_is(network, ["fc1"]))
        swarm.kill(old)
        again = await train(owner, network, 2 * STEPS, first=STEPS + 1)
        assert again.digest == plain(2 * STEPS)[0]
        new = next(row.peer_id for row in await owner.where_is(network, ["fc1"]))
        assert new != old

        await ownership.change_access(owner, network, keypair_of("owner"), {"export": [FRIEND]})
        assert await weights(friend, network, again.done.states) == again.digest
        with pytest.raises(RefusedError, match="and peers that the owner named, may have its"):
            await weights(MemorySession(swarm), network, again.done.states)


async def test_holder_still_guards_states_after_a_restart(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path) as swarm:
        owner, stranger = MemorySession(swarm, "owner"), MemorySession(swarm)
        network = await submit(owner, swarm["a"].peer_id, access={"export": "owner"})
        await train(owner, network, STEPS)
        ref = (await states_of(swarm, network.network_id))["fc1"]
        for holder in ref.holders:
            swarm.nodes[holder].machine.restart()
        with pytest.raises(RefusedError, match=ONLY_OWNER):
            await stranger.fetch(ref, "")
        assert await owner.fetch(ref, "")
        damaged = swarm.nodes[ref.holders[0]]
        guards = swarm.directory / damaged.name / "guards"
        (guards / ref.digest.hex()).write_bytes(b"?")
        damaged.machine.restart()
        only = common_pb2.BlobRef(digest=ref.digest, holders=ref.holders[:1])
        with pytest.raises(RefusedError, match="belongs to another network"):
            await owner.fetch(only, "")  # other peers have it


async def test_states_are_fetched_from_the_local_node_first(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with MemorySwarm(tmp_path) as swarm:
        network = await submit(MemorySession(swarm), swarm["a"].peer_id)
        await train(MemorySession(swarm), network, STEPS)
        ref = (await states_of(swarm, network.network_id))["fc1"]
        assert len(ref.holders) > 1
        asked = []
        download = MemorySession.download_blob

        async def seen(self: MemorySession, peer: str, *given: Any, **options: float) -> None:
            asked.append(peer)
            await download(self, peer, *given, **options)

        monkeypatch.setattr(MemorySession, "download_blob", seen)
        for holder in ref.holders:
            await MemorySession(swarm, swarm.nodes[holder].name).fetch(ref, "")
        assert asked == [*ref.holders]


async def test_host_does_not_fetch_guarded_states_for_another_network(tmp_path: Path) -> None:
    """An unauthorized user submits a network, or a dataset, that refers to those states."""
    async with MemorySwarm(tmp_path, "ab") as swarm:
        owner, thief = MemorySession(swarm, "owner"), MemorySession(swarm, "thief")
        network = await submit(owner, swarm["a"].peer_id, access={"export": "owner"})
        await train(owner, network, STEPS)
        states = await states_of(swarm, network.network_id)
        for name in "ab":  # both host VNodes or hold states, so they could get all of them
            node = swarm[name]
            for ref in states.values():
                with pytest.raises(RefusedError, match="belongs to another network"):
                    await node.blobs.fetch(ref, "0" * 32, "")
                with pytest.raises(RefusedError, match=ONLY_OWNER):
                    await thief.fetch(ref, "")
