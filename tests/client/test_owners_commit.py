"""In a public swarm the owner keeps their last commit, and gets a stranger's only by choice."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from job_swarm import FedSwarm
from memory_swarm import NOTICE_S
from node_users import public_swarm, user_of
from small_network import SMALL, SNAPSHOT_EVERY, plain, train

from p2pnet import AsyncNetwork
from p2pnet.compute.state import model_digest
from p2pnet.errors import UsageError
from p2pnet.log.history import History
from p2pnet.storage.retention import UNNAMED_KEPT_S

pytestmark = [pytest.mark.runs_on("virtual asyncio"), pytest.mark.more]

OWN, LATEST = SNAPSHOT_EVERY, 5 * SNAPSHOT_EVERY


async def taken_over(swarm: FedSwarm) -> AsyncNetwork:
    """A network of "a", which strangers have orchestrated for two runs since step `OWN`."""
    ann, node = user_of(swarm, "a"), swarm["a"].peer_id
    network = await ann.submit(SMALL)
    await train(ann.session, network.info, OWN)
    assert model_digest(await network.weights()) == plain(OWN)[0]
    swarm.kill(node)
    await train(ann.session, network.info, 2 * OWN, first=OWN + 1)
    swarm.restart(node)
    await asyncio.sleep(NOTICE_S + UNNAMED_KEPT_S)
    await train(ann.session, network.info, LATEST, first=2 * OWN + 1)
    return network


async def test_the_owner_chooses_between_their_commit_and_a_strangers(tmp_path: Path) -> None:
    async with public_swarm(tmp_path, "aem") as swarm:
        network = await taken_over(swarm)
        for take in (network.weights, lambda: network.copy("other")):
            with pytest.raises(UsageError, match=f"{OWN} is your own node's last, and {LATEST} is"):
                await take()
        for step in (OWN, LATEST):
            assert model_digest(await network.weights(step)) == plain(step)[0]
        await network.revert(OWN)
        await swarm.until(lambda: swarm.emitted("rolled_back"))
        assert model_digest(await network.weights()) == plain(OWN)[0]


async def test_the_owners_node_does_not_vouch_for_what_it_takes_over(tmp_path: Path) -> None:
    async with public_swarm(tmp_path, "aem") as swarm:
        network, session = await taken_over(swarm), user_of(swarm, "a").session
        while (leader := (await network.status()).orchestrator) != swarm["a"].peer_id:
            swarm.kill(leader)
            await asyncio.sleep(2 * NOTICE_S)
            await network.status()
            swarm.restart(leader)
            await asyncio.sleep(NOTICE_S)
        await train(session, network.info, LATEST + 2 * OWN, first=LATEST + 1)
        with pytest.raises(UsageError, match=f"{OWN} is your own node's last"):
            await network.weights()


async def test_no_orchestrator_can_have_the_owners_commit_deleted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(History, "kept", ())  # so orchestrators do not name its states
    async with public_swarm(tmp_path, "aem") as swarm:
        network = await taken_over(swarm)
        own = (await swarm.log_of(network.info.network_id)).commits.owners
        assert own is not None
        assert all(swarm["a"].store.has(ref.digest.hex()) for ref in own.states.values())
