"""Trusted nodes repeat an outer step from the mean of its updates, and need disk for that."""

from __future__ import annotations

from collections import Counter
from pathlib import Path
from typing import Any

import pytest
from community_rounds import Reply, Request, community, tamper
from job_swarm import FedSwarm, ended, submitted
from round_jobs import BATCH, EPOCHS, ROUNDS, data

from p2pnet import AsyncNetwork
from p2pnet.client import auto_settings
from p2pnet.errors import RefusedError, UnreachableError, UsageError
from p2pnet.graph.round_needs import trusted_needs
from p2pnet.hops.refusals import DRAINING, NO_MEMORY
from p2pnet.log.jobs import DONE
from p2pnet.rounds.community.member.aggregator import Aggregator

pytestmark = pytest.mark.runs_on("virtual asyncio")


@pytest.fixture
def uploads(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """How often each peer is sent all states of a round."""
    found, upload = Counter[str](), Aggregator._upload

    async def counted(self: Aggregator, made: Any, request: Request) -> Any:
        found.update(request.copy_to)
        return await upload(self, made, request)

    monkeypatch.setattr(Aggregator, "_upload", counted)
    return found


async def holders_after_a_job(swarm: FedSwarm, network: AsyncNetwork) -> str:
    """The nodes that the last commit names, all of which must have its states."""
    await network.begin_job(data(), epochs=EPOCHS, batch_size=BATCH)
    assert (await ended(network))["state"] == DONE
    states = (await network._client.session.commit(network.info)).states.values()
    (names,) = {"".join(sorted(swarm.names(list(ref.holders)))) for ref in states}
    for name in names:
        for ref in states:
            assert swarm[name].store.has(ref.digest.hex())
    return names


@pytest.mark.medium
async def test_states_are_not_uploaded_to_nodes_that_train(
    tmp_path: Path, uploads: Counter[str]
) -> None:
    async with community(tmp_path, "abc", "") as swarm:
        network = await submitted(swarm, **ROUNDS, hosts_min=1)
        assert await holders_after_a_job(swarm, network) == "abc"
        assert not uploads


@pytest.mark.more
@pytest.mark.parametrize(
    ("code", "holders", "receivers"), [(NO_MEMORY, "abc", ["c"]), (DRAINING, "ab", [])]
)
async def test_only_a_node_that_cannot_train_gets_uploads(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    uploads: Counter[str],
    code: int,
    holders: str,
    receivers: list[str],
) -> None:
    def refuse(request: Request, reply: Reply) -> None:
        raise RefusedError("not now", code=code)

    async with community(tmp_path, "abc", "") as swarm:
        tamper(monkeypatch, swarm["c"], refuse)
        network = await submitted(swarm, **ROUNDS, hosts_min=1)
        assert await holders_after_a_job(swarm, network) == holders
        assert swarm.names(list(uploads)) == receivers


@pytest.mark.more
async def test_commits_go_on_without_a_node_that_cannot_fetch_the_mean(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail(*args: object) -> None:
        raise UnreachableError("the transfer has stalled")

    async with community(tmp_path, "abc", "") as swarm:
        monkeypatch.setattr(swarm["c"].blobs, "open", fail)
        network = await submitted(swarm, **ROUNDS, hosts_min=1)
        assert await holders_after_a_job(swarm, network) == "ab"


async def test_a_job_that_cannot_fit_on_a_disk_is_refused(tmp_path: Path) -> None:
    async with community(tmp_path, "ab", "") as swarm:
        network = await submitted(swarm, **ROUNDS, hosts_min=1)
        graph = await network.graph()
        swarm["b"].disk_bytes = trusted_needs(graph, trainers=0).disk_bytes
        plan = await auto_settings.plan(network._client.session, graph, BATCH)
        assert swarm["b"].peer_id[-8:] in plan["disk_error"]
        with pytest.raises(UsageError, match="more --disk"):
            await network.begin_job(data(), epochs=EPOCHS, batch_size=BATCH)
        swarm["b"].disk_bytes = plan["rounds"]["needs"]["trusted"]["disk_bytes"]
        await network.begin_job(data(), epochs=EPOCHS, batch_size=BATCH)


async def test_other_data_counts_against_the_disk_and_its_own_does_not(tmp_path: Path) -> None:
    async with community(tmp_path, "a", "") as swarm:
        network = await submitted(swarm, **ROUNDS, hosts_min=1)
        node, other = swarm["a"], "ab" * 16
        node.disk_bytes = node.store.bytes_max = 1 << 20
        await network.register_data(data())
        filler = bytes(node.disk_bytes - node.store.used_bytes() - 100)
        ref = await node.run(node.blobs.store(filler, other, (), ""))
        await node.run(node.blobs.shards.keep_all(other, [ref.digest], ()))
        with pytest.raises(UsageError, match="make room with `p2pnet cancel`"):
            await network.begin_job(data(), epochs=EPOCHS, batch_size=BATCH)
        await node.run(node.blobs.adopt(ref, network.info.network_id))
        await network.begin_job(data(), epochs=EPOCHS, batch_size=BATCH)
