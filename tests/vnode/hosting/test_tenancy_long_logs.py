"""A host that has yet to read a log with thousands of entries."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest
from claims import Log
from hosting import GRANTED, LOG_REPLICA, ORCHESTRATOR, ORDER, allocation, manifest_of
from memory_swarm import MemorySwarm
from small_network import small_graph

from p2pnet.log.replication.replica import BATCH_ENTRIES
from p2pnet.log.timings import ALLOCATE_WAIT_S
from p2pnet.v1 import common_pb2, log_pb2, pnode_pb2
from p2pnet.vnode.hosting.tenancy import Tenancy
from p2pnet.vnode.hosting.tenancy_events import LogRead
from p2pnet.vnode.hosting.tenancy_shell import PART_ENTRIES

pytestmark = pytest.mark.runs_on("virtual asyncio")

GRAPH = small_graph()
ENTRIES = 1_500
BUSY = common_pb2.REFUSAL_CODE_BUSY
PIECES = -(-ENTRIES // BATCH_ENTRIES)


@pytest.fixture(scope="module")
def long_log() -> tuple[Log, list[log_pb2.Proof]]:
    log = Log(GRAPH, GRANTED, log_replicas=[LOG_REPLICA])
    log.claim(ORCHESTRATOR, dict.fromkeys(ORDER, LOG_REPLICA))
    for step in range(1, ENTRIES - 1):
        log.commit(ORCHESTRATOR, step)
    log.claim(ORCHESTRATOR, dict.fromkeys(ORDER, "b"))
    return log, log.proofs


class Chunks:
    """Records the chunks that reach the core, and that other tasks run in between."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.sizes: list[int] = []
        self._had_a_turn = True
        handle = Tenancy.handle

        def seen(core: Tenancy, event: Any, now: float) -> Any:
            if isinstance(event, LogRead):
                assert self._had_a_turn, "two parts in one turn of the loop"
                self._had_a_turn = False
                self.sizes.append(len(event.entries))
                asyncio.get_running_loop().call_soon(self._turn)
            return handle(core, event, now)

        monkeypatch.setattr(Tenancy, "handle", seen)

    def _turn(self) -> None:
        self._had_a_turn = True


async def start_slow_replica(
    swarm: MemorySwarm, log: Log, proofs: list[log_pb2.Proof], page_s: float
) -> None:
    """Gives the log replica the log, which it then serves slowly."""
    for node in swarm.nodes.values():
        await node.run(node.orchestrator.close())
    for at in range(0, ENTRIES, BATCH_ENTRIES):
        request = log_pb2.LearnRequest(
            network_id=log.network_id,
            entries=log.entries[at : at + BATCH_ENTRIES],
            proofs=proofs[at : at + BATCH_ENTRIES],
        )
        await swarm.ask(LOG_REPLICA, request, by=ORCHESTRATOR)
    swarm.latency_s = lambda call: page_s if call.method == "LogReplica/ReadLog" else 0.001
    swarm.sent_calls.clear()


def pages(swarm: MemorySwarm) -> int:
    return sum(call.method == "LogReplica/ReadLog" for call in swarm.sent_calls)


@pytest.mark.more
async def test_host_is_busy_during_a_long_read_and_reads_each_entry_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, long_log: tuple[Log, list[log_pb2.Proof]]
) -> None:
    log, proofs = long_log
    parts = Chunks(monkeypatch)
    request = allocation(GRAPH, ORDER, log.entries[-1], term=2)

    async with MemorySwarm(tmp_path, "ab") as swarm:
        await start_slow_replica(swarm, log, proofs, page_s=0.2)
        answers = []

        async def ask() -> pnode_pb2.AllocateReply:
            asked_at = swarm.loop.time()
            reply = await swarm.ask("b", request, by=ORCHESTRATOR)
            assert swarm.loop.time() - asked_at < ALLOCATE_WAIT_S + 0.1
            answers.append(reply.refusal.code)
            return reply

        await ask()
        assert 5 < pages(swarm) < PIECES / 2, "nowhere near the end"
        swarm.freeze(swarm[LOG_REPLICA].peer_id)  # the read fails, and resumes later
        for _ in range(5):
            await ask()
        swarm.thaw(swarm[LOG_REPLICA].peer_id)
        while answers[-1] == BUSY:
            reply = await ask()
        assert len(reply.acceptances) == len(ORDER), reply.refusal
        assert answers[:-1] == [BUSY] * (len(answers) - 1)
        assert len(answers) > 7
        assert pages(swarm) <= PIECES + 2 * len(answers) + 20
        assert sum(parts.sizes) == ENTRIES
        assert max(parts.sizes) <= PART_ENTRIES

        # Afterwards it reads only new entries.
        swarm.sent_calls.clear()
        assert (await ask()).acceptances == reply.acceptances
        await asyncio.sleep(5)  # without heartbeats, it checks the log
        assert 1 <= pages(swarm) <= 3
        assert sum(parts.sizes) == ENTRIES


@pytest.mark.medium
async def test_ready_request_reads_the_log_before_the_claim_arrives(
    tmp_path: Path, long_log: tuple[Log, list[log_pb2.Proof]]
) -> None:
    log, proofs = long_log

    async with MemorySwarm(tmp_path, "ab") as swarm:
        await start_slow_replica(swarm, log, proofs, page_s=0.05)
        ready = pnode_pb2.ReadyRequest(
            network_id=log.network_id,
            manifest=manifest_of(GRAPH),
            graph=GRAPH.to_json(),
            vnodes=ORDER,
        )
        reply = await swarm.ask("b", ready, by=ORCHESTRATOR)
        assert not reply.HasField("refusal"), reply.refusal
        read = pages(swarm)
        assert read >= PIECES
        request = allocation(GRAPH, ORDER, log.entries[-1], term=2)
        allocated = await swarm.ask("b", request, by=ORCHESTRATOR)
        assert allocated.acceptances, allocated.refusal
        assert pages(swarm) <= read + 2
