"""Peers that serve a whole network answer from its latest commit, and load each new one."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from background_serving import serve
from memory_client import MemorySession
from memory_swarm import MemorySwarm
from memory_wire import keypair_of
from small_network import plain_output, small_graph, submit, train

from p2pnet.client import ownership
from p2pnet.client.inference import batched, serving
from p2pnet.client.inference.load_balancer import FAILURE_LATENCY_S, LoadBalancer
from p2pnet.client.inference.routing import InferenceRouter
from p2pnet.client.inference.serving import SERVING_LEASE_S, choose
from p2pnet.errors import UsageError
from p2pnet.graph.memory import host_bytes
from p2pnet.v1.gossip_pb2 import MemberRecord
from p2pnet.vnode.inference.serving import LESSEES_MAX, SERVED_MAX, Leases

pytestmark = pytest.mark.runs_on("virtual asyncio")

X = np.random.default_rng(1).standard_normal((8, 6)).astype(np.float32)
GRAPH = small_graph()


def hosts(swarm: MemorySwarm) -> list[str]:
    """Names of the nodes with VNodes."""
    return [node.name for node in swarm.nodes.values() if node.host.usage.vnodes]


async def ask_only(swarm: MemorySwarm, session: Any, network: Any, peers: Any) -> Any:
    """Returns the output when every request must go to one of these peers."""
    router = InferenceRouter(session, network, GRAPH)
    router._only = [
        route for route in await router._lookup._serving_routes() if route.host("fc1") in peers
    ]
    router._lookup._served = []
    return (await batched.infer_all(router, {"x": X})).output


async def test_each_commit_is_loaded_and_requests_are_spread(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abcdefgh") as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        async with serve(session, network, 2) as until:
            first = await until(2, 0)
            assert not set(hosts(swarm)) & set(swarm.names(first.peers))
            await train(session, network, 4)
            state = await until(2, 4)
            assert state.peers == first.peers
            found = await ask_only(swarm, session, network, state.peers)
            np.testing.assert_allclose(found, plain_output(4, X), rtol=1e-5, atol=1e-6)
            router = InferenceRouter(session, network, GRAPH)
            del swarm.sent_calls[:]
            for _ in range(30):
                await batched.infer_all(router, {"x": X})
            asked = {call.to for call in swarm.sent_calls if call.method == "VNode/Forward"}
            assert set(state.peers) < asked
        await asyncio.sleep(1)
        assert not any(node.host.serving for node in swarm.nodes.values())
        assert [event["reason"] for event in swarm.emitted("serving_over")] == (
            ["nobody wants it any more"] * 2
        )


@pytest.mark.medium
async def test_new_commit_is_loaded_while_requests_are_answered(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abcdefgh") as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        async with serve(session, network, 1) as until:
            (peer,) = (await until(1, 0)).peers
            answers = []

            async def keep_asking() -> None:
                while True:
                    answers.append(await ask_only(swarm, session, network, [peer]))
                    await asyncio.sleep(0.02)

            asking = asyncio.create_task(keep_asking())
            await train(session, network, 3)
            await until(1, 3)
            await asyncio.sleep(1)
            asking.cancel()
            outputs = [plain_output(0, X), plain_output(3, X)]
            right = [
                [np.allclose(answer, out, rtol=1e-5, atol=1e-6) for out in outputs]
                for answer in answers
            ]
            assert all(any(row) for row in right)
            assert right[0] == [True, False]
            assert right[-1] == [False, True]


async def test_dead_server_is_replaced_and_leases_expire_without_the_caller(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abcdefgh") as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        async with serve(session, network, 1) as until:
            (peer,) = (await until(1, 0)).peers
            router = InferenceRouter(session, network, GRAPH)
            await batched.infer_all(router, {"x": X})
            swarm.kill(peer)
            for _ in range(4):
                outcome = await batched.infer_all(router, {"x": X})
                assert not outcome.missing
            (other,) = (await until(1, 0, without=peer)).peers
            assert swarm.nodes[other].host.serving == (network.network_id,)
            for node in swarm.nodes.values():  # the caller has died silently
                node.methods.pop("PNode/Serve")
            await asyncio.sleep(SERVING_LEASE_S + 1)
            assert not any(node.host.serving for node in swarm.nodes.values() if not node.dead)


async def test_all_idle_peers_serve_until_another_network_needs_them(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abcdefghij") as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        idle = 10 - len(hosts(swarm))
        assert idle
        async with serve(session, network) as until:
            await until(idle, 0)
            await submit(session, swarm["a"].peer_id, name="other")
            await until(10 - len(hosts(swarm)), 0)


async def test_serving_yields_memory_to_vnodes(tmp_path: Path) -> None:
    size = host_bytes(GRAPH)
    async with MemorySwarm(tmp_path, "a") as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        swarm.add("b", memory_limit_bytes=2 * size - 1)
        async with serve(session, network, 1):
            await asyncio.sleep(5)
            assert not swarm["b"].host.serving
        swarm.add("c", memory_limit_bytes=2 * size)
        async with serve(session, network, 1) as until:
            assert swarm.names((await until(1, 0)).peers) == ["c"]
            swarm["a"].host.drain()
            swarm["b"].host.drain()
            await submit(session, swarm["a"].peer_id, hosts_min=0, name="other")
            assert not swarm["c"].host.serving
            assert swarm.emitted("serving_over")[-1]["reason"] == "VNodes need its memory"


async def test_cancelled_network_is_no_longer_served(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abcdefgh") as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        states = serving.serve(session, network, 1)
        await anext(states)
        await ownership.cancel(session, network, keypair_of("owner"))
        with pytest.raises(UsageError, match="small is closed: the network's owner has closed it"):
            async for _ in states:
                pass


def test_numbers_of_networks_and_callers_are_bounded() -> None:
    leases = Leases()
    for number in range(SERVED_MAX):
        assert leases.renew(f"n{number}", "caller", 10.0 + number)
    assert not leases.renew("one more", "caller", 99.0)
    assert leases.deadline() == 10.0
    for number in range(1, LESSEES_MAX):
        assert leases.renew("n0", f"c{number}", 20.0)
    assert not leases.renew("n0", "one more", 99.0)
    leases.end("n1", "caller")
    assert leases.expire(12.0) == ["n1", "n2"]  # other callers still lease n0
    assert leases.renew("one more", "caller", 99.0)


def test_all_callers_choose_the_same_peers() -> None:
    idle = [MemberRecord(peer_id=f"p{n}") for n in range(6)]
    two = choose("n", idle, 2, ())
    assert choose("n", idle[::-1], 2, ()) == two
    assert choose("n", idle, 2, (two[0],))[0] == two[1]
    busy = MemberRecord(peer_id="busy", capabilities={"vnodes": 1})
    assert "busy" not in choose("n", [*idle, busy], 0, ())
    assert choose("n", [*idle, busy], 7, ())[-1] == "busy"
    serves = MemberRecord(peer_id="q", capabilities={"serving": ["n"]})
    assert choose("n", [*idle, serves], 1, ()) == ["q"]


def test_slow_route_gets_fewer_requests_and_failed_route_is_retried() -> None:
    turns, routes = LoadBalancer(0), ["quick", "slow", "broken"]
    took = {"quick": 0.01, "slow": 0.05, "broken": FAILURE_LATENCY_S}
    chosen = []
    for _ in range(400):
        route = routes[turns.choose(routes)]
        turns.ended(route, took[route])
        chosen.append(route)
    assert chosen.count("quick") > 2 * chosen.count("slow") > 0
    assert 1 < chosen.count("broken") < 8
    both = [turns.choose(["quick", "new"]) for _ in range(4)]
    assert set(both) == {0, 1}  # requests in flight count
