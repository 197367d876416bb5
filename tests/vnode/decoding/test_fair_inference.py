"""A subnet that opens 1,000 sessions under many keys does not evict another's, on any stage."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from memory_client import MemorySession
from memory_swarm import MemorySwarm
from memory_wire import PendingCall, keypair_of

from p2pnet.client import submission
from p2pnet.client.inference.routing import InferenceRouter, TokenChunk, TransientError
from p2pnet.graph.spec import load_spec
from p2pnet.records.manifest import Terms
from p2pnet.vnode.hosting import hop_handlers

pytestmark = pytest.mark.runs_on("virtual asyncio")

EMBED = {"type": "Embedding", "config": {"num_embeddings": 8, "embedding_dim": 4}}
ATTEND = {"type": "MultiheadAttention", "config": {"embed_dim": 4, "num_heads": 1, "causal": True}}
GRAPH = load_spec(
    {
        "name": "talker",
        "inputs": {"tokens": {"shape": [8], "dtype": "int64"}},
        "nodes": [{"id": "embed", **EMBED}, {"id": "attend", **ATTEND}],
        "loss": {"id": "loss", "type": "CrossEntropyLoss", "config": {"class_dim": -1}},
        "optimizer": {"type": "SGD"},
    }
)
TOKEN = {"tokens": np.ones((1, 1), np.int64)}


async def chat_during_flood(tmp_path: Path, sessions: int) -> None:
    """Continues a session after a flood; raises TransientError if it was evicted."""
    async with MemorySwarm(tmp_path, "ab") as swarm:
        session, terms = MemorySession(swarm), Terms(hosts_min=2)
        network = await submission.submit(
            session, GRAPH, keypair_of("owner"), {}, swarm["a"].peer_id, terms
        )
        assert len({row.peer_id for row in await session.where_is(network)}) == 2
        crowd = []
        for number in range(20):
            swarm.machine(f"crowd{number}", f"9.9.9.{number + 1}")
            crowd.append(InferenceRouter(MemorySession(swarm, f"crowd{number}"), network, GRAPH))

        def name_another_subnet(call: PendingCall) -> None:
            request: Any = call.request
            if call.method == "VNode/Forward" and call.source not in swarm.nodes:
                request.ip_group = request.session.hex()

        swarm.before.append(name_another_subnet)
        chat = InferenceRouter(session, network, GRAPH)
        await chat.try_once(TOKEN, TokenChunk(b"chat", 0))
        for number in range(sessions):
            await crowd[number % 20].try_once(TOKEN, TokenChunk(b"%d" % number, 0))
        await chat.try_once(TOKEN, TokenChunk(b"chat", 1))


@pytest.mark.parametrize("sessions", [70, pytest.param(1000, marks=pytest.mark.more)])
async def test_chat_outlasts_a_flood_of_sessions(tmp_path: Path, sessions: int) -> None:
    await chat_during_flood(tmp_path, sessions)


async def test_mutant_that_believes_a_callers_subnet_loses_the_chat(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(hop_handlers, "client_group", lambda net, request, caller: request.ip_group)
    with pytest.raises(TransientError, match="evicted"):
        await chat_during_flood(tmp_path, 70)
