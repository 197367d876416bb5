"""A paused host stores the decided steps, and computes nothing more."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest
from hosting import ORCHESTRATOR, ORDER, allocate, feed, network_of, place
from memory_swarm import MemorySwarm
from small_network import batch, plain, small_graph

from p2pnet.compute.state import decode_state, model_digest, weights_of
from p2pnet.v1 import common_pb2, vnode_pb2

pytestmark = pytest.mark.runs_on("virtual asyncio", limit_s=200)

GRAPH = small_graph()
HERE = dict.fromkeys(ORDER, "a")


def reported(swarm: MemorySwarm) -> list[int]:
    """The steps that the host has reported."""
    sent_calls = (call for call in swarm.sent_calls if call.method == "Orchestrator/Report")
    return [call.request.id.step for call in sent_calls]


async def test_paused_host_stores_decided_steps_and_computes_no_more(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "a") as swarm:
        host = swarm["a"].host
        await place(swarm, GRAPH, HERE)
        await feed(swarm, GRAPH, HERE, batch(1))
        await swarm.until(lambda: reported(swarm) == [1])
        host.drain()
        host.pause()
        await feed(swarm, GRAPH, HERE, batch(2), step=2)
        await asyncio.sleep(5)
        assert reported(swarm) == [1]
        request = vnode_pb2.SaveRequest(network_id=network_of(GRAPH), term=1, step=1, vnodes=ORDER)
        saved = await swarm.ask("a", request, by=ORCHESTRATOR)
        assert not saved.HasField("refusal"), saved.refusal
        weights: dict[str, Any] = {}
        for vnode, ref in saved.states.items():
            weights |= weights_of(vnode, decode_state(swarm["a"].store.get(ref.digest.hex()))[0])
        assert model_digest(weights) == plain(1)[0]


async def test_paused_host_drops_its_vnodes_and_accepts_them_again(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "a") as swarm:
        host = swarm["a"].host
        await place(swarm, GRAPH, HERE)
        host.drain()
        host.pause()
        host.drop_all()
        await swarm.until(lambda: host.usage.vnodes == 0)
        refused = await allocate(swarm, "a", GRAPH, term=2)
        assert refused.refusal.code == common_pb2.REFUSAL_CODE_DRAINING
        host.accept_again()
        await place(swarm, GRAPH, HERE, term=3)
        await feed(swarm, GRAPH, HERE, batch(1), term=3)
        await swarm.until(lambda: reported(swarm) == [1])
