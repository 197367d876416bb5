"""Replicas share the inference load, and take over while a host is down."""

from __future__ import annotations

import asyncio
from pathlib import Path

import numpy as np
import pytest
from memory_client import MemorySession
from memory_swarm import MemorySwarm
from small_network import plain_output, small_graph, submit, train

from p2pnet.client.inference import batched as client
from p2pnet.client.inference.routing import InferenceRouter
from p2pnet.errors import UnreachableError
from p2pnet.hops import timings

pytestmark = pytest.mark.runs_on("virtual asyncio")

GRAPH = small_graph(replicas=2)


@pytest.mark.parametrize(("replicas", "hosts"), [(2, "abcd"), (3, "abcdef")])
async def test_replicas_share_the_load(tmp_path: Path, replicas: int, hosts: str) -> None:
    async with MemorySwarm(tmp_path, hosts) as swarm:
        session = MemorySession(swarm)
        graph = small_graph(replicas=replicas)
        network = await submit(session, swarm["a"].peer_id, replicas=replicas)
        x = np.random.default_rng(1).standard_normal((256 * 6, 6)).astype(np.float32)
        outcome = await client.infer_all(InferenceRouter(session, network, graph), {"x": x})
        assert not outcome.missing
        np.testing.assert_allclose(outcome.output, plain_output(0, x), rtol=1e-5, atol=1e-6)
        hops = [call for call in swarm.sent_calls if call.method == "VNode/Forward"]
        assert {hop.request.replica for hop in hops} == set(range(replicas))
        rows = await session.where_is(network)
        hosts_of: dict[str, list[str]] = {}
        for row in rows:  # the primary first, then the other replicas in order
            hosts_of.setdefault(row.vnode, []).append(row.peer_id)
        for hop in hops:
            assert hop.to == hosts_of[hop.request.vnode][hop.request.replica]


async def test_all_replicas_agree_after_training(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abcd") as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id, replicas=2)
        await train(session, network, 4)
        x = np.random.default_rng(1).standard_normal((256 * 4, 6)).astype(np.float32)
        outcome = await client.infer_all(InferenceRouter(session, network, GRAPH), {"x": x})
        np.testing.assert_allclose(outcome.output, plain_output(4, x), rtol=1e-5, atol=1e-6)


async def test_batch_may_take_as_long_as_its_upload_needs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(timings, "BYTES_PER_S_MIN", 24)  # one sample a second
    async with MemorySwarm(tmp_path, "ab") as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id, replicas=2)
        swarm.latency_s = lambda call: 40.0 * (call.method == "VNode/Forward")
        x = np.random.default_rng(2).standard_normal((100, 6)).astype(np.float32)
        output = await InferenceRouter(session, network, GRAPH).try_once({"x": x})
        np.testing.assert_allclose(output, plain_output(0, x), rtol=1e-5, atol=1e-6)


async def test_concurrent_requests_share_a_lookup_and_its_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with MemorySwarm(tmp_path, "ab") as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id, replicas=2)
        rows, lookups = await session.where_is(network), []

        async def where_is(network):
            lookups.append(network)
            await asyncio.sleep(1)
            if len(lookups) == 1:
                raise UnreachableError("the DHT did not answer")
            return rows

        monkeypatch.setattr(session, "where_is", where_is)
        router, x = InferenceRouter(session, network, GRAPH), np.ones((2, 6), np.float32)

        async def ask_together():
            requests = [router.try_once({"x": x}) for _ in range(8)]
            return await asyncio.gather(*requests, return_exceptions=True)

        assert {str(error) for error in await ask_together()} == {"the DHT did not answer"}
        for output in await ask_together():
            np.testing.assert_allclose(output, plain_output(0, x), rtol=1e-5, atol=1e-6)
        assert len(lookups) == 2


async def test_requests_avoid_a_dead_host(tmp_path: Path) -> None:
    """One host has all primaries and the other all replicas, so no new placement is needed."""

    async with MemorySwarm(tmp_path, "abc") as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id, replicas=2)
        rows = [row for row in await session.where_is(network) if row.role == "primary"]
        x = np.random.default_rng(2).standard_normal((8, 6)).astype(np.float32)
        router = InferenceRouter(session, network, GRAPH)
        await client.infer_all(router, {"x": x})
        hosts = [row.peer_id for row in rows if row.peer_id != swarm["a"].peer_id]
        swarm.kill(max(hosts, key=hosts.count))
        outcome = await client.infer_all(router, {"x": x})
        np.testing.assert_allclose(outcome.output, plain_output(0, x), rtol=1e-5, atol=1e-6)
