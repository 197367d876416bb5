"""An owner exports the last commit on their own disk, without a quorum or an orchestrator."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from job_swarm import FedSwarm
from memory_swarm import NOTICE_S
from node_users import user_of
from small_network import SMALL, SNAPSHOT_EVERY, plain, train

from p2pnet import AsyncClient, AsyncNetwork
from p2pnet.compute.state import model_digest
from p2pnet.errors import NotFoundError, UnreachableError

pytestmark = [pytest.mark.runs_on("virtual asyncio"), pytest.mark.medium]

STEPS = 2 * SNAPSHOT_EVERY
AT_ONCE_S = 5.0
OTHERS = "bcdefg"


async def trained_elsewhere(swarm: FedSwarm, ann: AsyncClient, **access: str) -> AsyncNetwork:
    """A network that "a" neither hosts, orchestrates nor votes on."""
    others = [node.peer_id for node in swarm.nodes.values() if node.name != "a"]
    swarm["a"].advertised_bytes = 0
    network = await ann.submit(SMALL, allow=others[:5], access=access)
    await train(ann.session, network.info, STEPS)
    log = await swarm.log_of(network.info.network_id)
    assert swarm["a"].peer_id not in (*log.placement.values(), log.orchestrator)
    assert (swarm["a"].peer_id in log.log_replicas) == (len(swarm.nodes) % 2 == 1)
    return network


async def go_home(swarm: FedSwarm) -> None:
    """Restarts "a" where it reaches no other node."""
    await asyncio.sleep(1)
    for peer_id in swarm.nodes:
        swarm.kill(peer_id)
    await asyncio.sleep(2 * NOTICE_S)
    swarm.records.clear()
    swarm.restart(swarm["a"].peer_id)
    await asyncio.sleep(1)


@pytest.mark.parametrize("export", ["anyone", "owner"])
@pytest.mark.parametrize("others", [1, 2, 5])
async def test_owner_exports_at_once_when_all_others_are_gone(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, others: int, export: str
) -> None:
    async with FedSwarm(tmp_path, "a" + OTHERS[:others]) as swarm:
        await trained_elsewhere(swarm, user_of(swarm, "a"), export=export)
        await go_home(swarm)
        async with asyncio.timeout(AT_ONCE_S):
            network = await user_of(swarm, "a").network("small")
            assert model_digest(await network.weights()) == plain(STEPS)[0]
            earlier = await network.weights(SNAPSHOT_EVERY)
        assert model_digest(earlier) == plain(SNAPSHOT_EVERY)[0]
        assert f"after step {STEPS}, the last commit" in caplog.text
        assert "Newer commits may exist" in caplog.text


async def test_owner_gets_an_earlier_commit_if_the_last_was_made_without_their_node(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with FedSwarm(tmp_path, "abcd") as swarm:
        ann = user_of(swarm, "a")
        network = await trained_elsewhere(swarm, ann)
        await asyncio.sleep(1)
        swarm.kill(swarm["a"].peer_id)
        await train(ann.session, network.info, 3 * STEPS, first=STEPS + 1)
        swarm.restart(swarm["a"].peer_id)
        await network.access(infer="owner")  # her node learns the commits that it has missed
        await go_home(swarm)
        assert model_digest(await network.weights()) == plain(STEPS)[0]
        assert f"after step {STEPS}, the last commit" in caplog.text
        with pytest.raises((NotFoundError, UnreachableError)):
            await network.weights(3 * STEPS)


async def test_owner_exports_at_once_from_a_lone_node_that_is_paused(tmp_path: Path) -> None:
    async with FedSwarm(tmp_path, "a") as swarm:
        ann, node = user_of(swarm, "a"), swarm["a"]
        await train(ann.session, (await ann.submit(SMALL)).info, STEPS)
        node._hosting = False
        await go_home(swarm)
        async with asyncio.timeout(AT_ONCE_S):
            network = await ann.network("small")
            assert "all online nodes are paused" in (await network.status()).detail
            assert model_digest(await network.weights()) == plain(STEPS)[0]


async def test_reverted_commit_is_not_exported(tmp_path: Path) -> None:
    async with FedSwarm(tmp_path, "abcd") as swarm:
        network = await trained_elsewhere(swarm, user_of(swarm, "a"))
        assert await network.revert() == SNAPSHOT_EVERY
        await go_home(swarm)
        assert model_digest(await network.weights()) == plain(SNAPSHOT_EVERY)[0]


async def test_running_network_is_exported_without_a_warning(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with FedSwarm(tmp_path, "abc") as swarm:
        network = await trained_elsewhere(swarm, user_of(swarm, "a"))
        assert model_digest(await network.weights()) == plain(STEPS)[0]
        assert "Newer commits" not in caplog.text
