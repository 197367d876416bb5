"""Status without a quorum of log replicas: the known state and the missing peers are shown."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest
from memory_client import MemorySession
from memory_swarm import MemorySwarm
from memory_wire import keypair_of
from small_network import submit, train

from p2pnet.client import ownership
from p2pnet.errors import UsageError
from p2pnet.inspection.network_json import status_json
from p2pnet.log.jobs import sign_job
from p2pnet.training import jobs
from p2pnet.v1 import log_pb2

pytestmark = pytest.mark.runs_on("virtual asyncio")


async def partly_online(
    swarm: MemorySwarm, session: MemorySession, back: int
) -> tuple[Any, list[str]]:
    """A trained network with a job, without DHT records; `back` of 5 log replicas are online."""
    network = await submit(session, swarm["a"].peer_id)
    await train(session, network, 4)
    begin = log_pb2.JobBegin(dataset="ab" * 16, epochs=1, batch_size=4, steps=10, after_step=4)
    terms = sign_job(keypair_of("owner"), network.network_id, 1, begin=begin)
    await jobs.write(MemorySession(swarm, "owner"), network, terms)
    holders = (await swarm.log_of(network.network_id)).log_replicas
    assert len(holders) == 5
    here = [holder for holder in holders if holder != swarm["a"].peer_id][:back]
    away = [holder for holder in holders if holder not in here]
    for peer_id in away:
        swarm.kill(peer_id)
    await asyncio.sleep(60)  # failures are detected, and DHT records have expired
    swarm.records.clear()
    return network, away


async def test_two_of_five_log_replicas_report_the_known_state(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abcde") as swarm:
        network, away = await partly_online(swarm, MemorySession(swarm), back=2)
        session = MemorySession(swarm)  # a new client
        began = swarm.loop.time()
        (row,) = await session.networks()
        assert (row["name"], row["network_id"]) == ("small", network.network_id)
        assert row["vnodes"] == len(network.vnodes)
        assert row["waits_for"] == away
        for name in ("small", network.network_id):
            status = status_json(await session.status(await session.find(name)))
            assert (status["state"], status["committed_step"]) == ("waiting", 4)
            assert status["waits_for"] == away
            assert "1 more of the 5 replicas of its log must come back" in status["detail"]
            assert {row["vnode"] for row in status["vnodes"]} == set(network.vnodes)
        (job,) = await jobs.all_jobs(session)
        assert (job["network"], job["state"], job["steps"]) == ("small", "waiting", 10)
        assert (job["waits_for"], job["detail"]) == (away, status["detail"])
        assert swarm.loop.time() - began < 30, "nobody waits for an orchestrator that cannot come"
        with pytest.raises(UsageError, match="exists already"):
            await submit(session, next(peer for peer in swarm.nodes if peer not in away))


async def test_no_peer_is_awaited_with_a_quorum(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abcde") as swarm:
        await partly_online(swarm, MemorySession(swarm), back=3)
        session = MemorySession(swarm)
        status = await session.status(await session.find("small"))
        assert (status.committed_step, list(status.waits_for)) == (4, [])
        assert status.state != "waiting" or "keep its log" not in status.detail
        (row,) = await session.networks()
        assert row["waits_for"] == []


async def test_cancelled_network_is_not_found(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abc") as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        await ownership.cancel(session, network, keypair_of("owner"))
        swarm.records.clear()
        assert await session.networks() == []
        assert await session.look_up("small") is None


@pytest.mark.parametrize("corruption", ["no proofs", "nothing new", "another log"])
@pytest.mark.more
async def test_faulty_log_replica_neither_hides_a_network_nor_blocks_clients(
    tmp_path: Path, corruption: str
) -> None:
    class FaultySession(MemorySession):
        """A session in which the first log replica answers falsely."""

        async def call(self, peer_id: str, request: Any, *, timeout_s: float) -> Any:
            reply = await super().call(peer_id, request, timeout_s=timeout_s)
            if peer_id == faulty and isinstance(reply, log_pb2.ListLogsReply):
                for log in reply.logs:
                    log.next_slot += 100
            if peer_id == faulty and isinstance(reply, log_pb2.ReadLogReply):
                if corruption == "no proofs":
                    del reply.proofs[:]
                elif corruption == "nothing new":
                    reply = first.setdefault(peer_id, reply)
                else:
                    del reply.entries[:], reply.proofs[:]
            return reply

    first: dict[str, Any] = {}
    async with MemorySwarm(tmp_path, "abcde") as swarm:
        _, away = await partly_online(swarm, MemorySession(swarm), back=2)
        faulty = next(peer for peer in swarm.nodes if peer not in away)
        began = swarm.loop.time()
        session = FaultySession(swarm)
        status = await session.status(await session.find("small"))
        assert (status.state, status.committed_step) == ("waiting", 4)
        assert swarm.loop.time() - began < 30
