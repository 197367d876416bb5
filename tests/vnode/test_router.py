"""`HopRouter` finds a VNode through its cache, a former host's redirect, or the DHT."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hosting import ORCHESTRATOR, ORDER, allocate, manifest_of, network_of, place, training_input
from memory_client import MemorySession
from memory_swarm import MemorySwarm
from memory_wire import PendingCall, keypair_of
from small_network import batch, plain, small_graph, submit, train

from p2pnet.errors import ForgedError, MalformedError, P2PNetError, ResourceError, UnreachableError
from p2pnet.graph.data_parallel import ReplicaAssignment
from p2pnet.hops.frames import Buffer, Request
from p2pnet.hops.tensors import AUTO_CODEC, RAW, ZSTD, decode
from p2pnet.hops.traffic import Traffic
from p2pnet.net.rpc.methods import Caller
from p2pnet.v1 import common_pb2, vnode_pb2
from p2pnet.v1.common_pb2 import Refusal
from p2pnet.vnode.hosting.hosted_network import HostedNetwork
from p2pnet.vnode.router import BUSY_LIMIT_S, UNDER_WAY_MAX, HopFailed, HopRouter, TermEnded

pytestmark = pytest.mark.runs_on("virtual asyncio")

GRAPH = small_graph()
NETWORK = network_of(GRAPH)


def net_at(term: int, swarm: MemorySwarm, **locations: str) -> HostedNetwork:
    """Returns the sender's view of the network."""
    return HostedNetwork(
        network_id=NETWORK,
        graph=GRAPH,
        manifest=manifest_of(GRAPH),
        term=term,
        claimant=keypair_of(ORCHESTRATOR).peer_id,
        base_step=0,
        state_url="",
        assignment=ReplicaAssignment(1, {}),
        locations={vnode: swarm[name].peer_id for vnode, name in locations.items()},
    )


PAYLOAD = training_input(GRAPH, "out", "skip", batch(1)[0])[1]


def message(vnode: str = "out", term: int = 1) -> vnode_pb2.TrainRequest:
    source = "x" if vnode == "fc1" else "skip"
    return training_input(GRAPH, vnode, source, batch(1)[0], term=term)[0]


async def never_local() -> None:
    raise AssertionError("it does not live here")


def hops(swarm: MemorySwarm) -> list[str]:
    return swarm.names([entry.to for entry in swarm.sent_calls if entry.method == "VNode/Train"])


async def test_cached_location_is_tried_first(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "ab") as swarm:
        await allocate(swarm, "b", GRAPH)
        net = net_at(1, swarm, fc1="b")
        await HopRouter(swarm["a"]).send(net, message("fc1"), PAYLOAD, never_local)
        assert hops(swarm) == ["b"]
        assert not swarm.emitted("located")


async def test_traffic_is_counted_by_edge(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "ab") as swarm:
        answering(swarm, lambda entry: None)
        net = net_at(1, swarm, out="b", fc1="b")
        traffic = Traffic()
        router = HopRouter(swarm["a"], traffic)
        await router.send(net, message(), PAYLOAD, never_local)
        await router.send(net, message("fc1"), PAYLOAD, never_local)
        now = swarm.loop.time()
        edges = [(source, vnode) for source, vnode, _ in traffic.rates(net.network_id, now)]
        assert edges == [("skip", "out"), ("fc1", "fc1")]  # the latter comes from no VNode
        assert traffic.networks[net.network_id].size_bytes == 2 * len(PAYLOAD)


async def test_local_vnode_needs_no_hop(tmp_path: Path) -> None:
    taken: list[str] = []

    async def here() -> None:
        taken.append("here")

    async with MemorySwarm(tmp_path, "a") as swarm:
        net = net_at(1, swarm, out="a")
        await HopRouter(swarm["a"]).send(net, message(), PAYLOAD, here)
        assert taken == ["here"]
        assert hops(swarm) == []


async def test_redirect_from_a_former_host_is_followed(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abc") as swarm:
        hosts = dict.fromkeys(ORDER, "b") | {"skip": "a", "out": "c"}  # as claimed
        await place(swarm, GRAPH, hosts)
        net = net_at(1, swarm, out="b")
        await HopRouter(swarm["a"]).send(net, message(), PAYLOAD, never_local)
        assert hops(swarm)[:2] == ["b", "c"]
        assert net.locations == {"out": swarm["c"].peer_id}


async def test_an_empty_cache_is_filled_from_the_dht(tmp_path: Path) -> None:
    """A whole run in which every host forgets every location before every step."""

    async with MemorySwarm(tmp_path, "abcd") as swarm:

        def forget(call: PendingCall) -> None:
            if call.method == "VNode/Train":
                for node in swarm.nodes.values():
                    node.host.forget_locations()

        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        swarm.before.append(forget)
        trained = await train(session, network, 4)
        assert trained.digest == plain(4)[0]
        assert trained.recoveries == []
        hosts = {entry.vnode: entry.host for entry in (await session.status(network)).locations}
        located = swarm.emitted("located")
        assert len(located) >= 10
        assert all(hosts[entry["vnode"]] == entry["host"] for entry in located)


Refusing = Callable[[PendingCall], common_pb2.Refusal | None]


def refusal(code: str, detail: str, term: int = 0, host: str = "") -> Refusal:
    return Refusal(code=code, detail=detail, term=term, host=host)


def answering(swarm: MemorySwarm, answer: Refusing) -> None:
    """Makes all hosts reply to training messages with `answer`."""
    for node in swarm.nodes.values():

        async def hop(
            request: Request,
            payload: memoryview | None,
            caller: Caller,
            peer_id: str = node.peer_id,
        ) -> tuple[vnode_pb2.HopReply, Buffer | None]:
            reply = answer(PendingCall(caller.peer_id, peer_id, "VNode/Train", request))
            return vnode_pb2.HopReply(refusal=reply), None

        node.answer_hop = hop


async def test_busy_vnode_is_retried(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "ab") as swarm:
        busy = [refusal("REFUSAL_CODE_BUSY", "later")] * 3
        answering(swarm, lambda entry: busy.pop() if busy else None)
        net = net_at(1, swarm, out="b")
        began = swarm.loop.time()
        await HopRouter(swarm["a"]).send(net, message(), PAYLOAD, never_local)
        assert hops(swarm) == ["b"] * 4
        assert swarm.loop.time() > began + 0.1  # with backoff
        answering(swarm, lambda entry: refusal("REFUSAL_CODE_BUSY", "later"))
        with pytest.raises(HopFailed):
            await HopRouter(swarm["a"]).send(net, message(), PAYLOAD, never_local)


@pytest.mark.medium
async def test_limit_for_a_busy_host_doubles_once_it_is_exceeded(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "ab") as swarm:
        busy_s = 1.5 * UNDER_WAY_MAX * BUSY_LIMIT_S
        busy = refusal("REFUSAL_CODE_BUSY", "later")
        answering(swarm, lambda entry: busy if swarm.loop.time() < room_at else None)
        net, router = net_at(1, swarm, out="b"), HopRouter(swarm["a"])
        room_at = swarm.loop.time() + busy_s
        with pytest.raises(HopFailed, match="later"):
            await router.send(net, message(), PAYLOAD, never_local)
        room_at = swarm.loop.time() + busy_s
        assert await router.send(net, message(), PAYLOAD, never_local) == swarm["b"].peer_id


@pytest.mark.parametrize("code", ["STALE_TERM", "UNKNOWN_TERM", "LEASE_EXPIRED"])
async def test_newer_term_ends_the_send(tmp_path: Path, code: str) -> None:
    async with MemorySwarm(tmp_path, "ab") as swarm:
        answering(swarm, lambda entry: refusal(f"REFUSAL_CODE_{code}", "no", term=2))
        net = net_at(1, swarm, out="b")
        with pytest.raises(TermEnded):
            await HopRouter(swarm["a"]).send(net, message(), PAYLOAD, never_local)
        assert hops(swarm) == ["b"]


async def test_a_host_that_is_behind_is_waited_for(tmp_path: Path) -> None:
    """The host learns our term shortly after we do, and the DHT already names it."""

    async with MemorySwarm(tmp_path, "abcd") as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        slow = next(
            entry.host
            for entry in (await session.status(network)).locations
            if entry.host != swarm["a"].peer_id
        )

        async def late(call: PendingCall) -> None:
            if call.method == "PNode/Allocate" and call.to == slow:
                await asyncio.sleep(0.2)

        swarm.before.append(late)
        first = await train(session, network, 3)
        assert first.digest == plain(3)[0]
        again = await train(session, network, 6, first=4)
        assert again.digest == plain(6)[0]


@pytest.mark.parametrize(
    ("code", "detail"), [("BAD_REQUEST", "no such slot"), ("LEASE_EXPIRED", "not renewed")]
)
async def test_permanent_refusal_is_not_retried(tmp_path: Path, code: str, detail: str) -> None:
    async with MemorySwarm(tmp_path, "ab") as swarm:
        answering(swarm, lambda entry: refusal(f"REFUSAL_CODE_{code}", detail))
        net = net_at(1, swarm, out="b")
        with pytest.raises(HopFailed, match=detail) as failed:
            await HopRouter(swarm["a"]).send(net, message(), PAYLOAD, never_local)
        assert failed.value.host == swarm["b"].peer_id
        assert hops(swarm) == ["b"]


async def test_unreachable_host_is_named_in_the_error(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "ab") as swarm:
        swarm.kill(swarm["b"].peer_id)
        net = net_at(1, swarm, out="b")
        with pytest.raises(HopFailed) as failed:
            await HopRouter(swarm["a"]).send(net, message(), PAYLOAD, never_local)
        assert failed.value.host == swarm["b"].peer_id


async def test_redirect_loop_is_bounded(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abc") as swarm:
        other = {swarm["b"].peer_id: swarm["c"].peer_id, swarm["c"].peer_id: swarm["b"].peer_id}
        answering(
            swarm,
            lambda entry: refusal("REFUSAL_CODE_NOT_HOSTED", "no", term=1, host=other[entry.to]),
        )
        net = net_at(1, swarm, out="b")
        with pytest.raises(HopFailed, match="the host of out was not found"):
            await HopRouter(swarm["a"]).send(net, message(), PAYLOAD, never_local)
        assert len(hops(swarm)) < 10


async def test_dht_records_of_other_terms(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abcd") as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        router = HopRouter(swarm["b"])
        net = net_at(1, swarm)
        net.network_id, net.claimant = network.network_id, swarm["a"].peer_id
        host, term = await router.locate(net, "fc1", 1)
        assert term == 1
        assert host == next(
            entry.host
            for entry in (await session.status(network)).locations
            if entry.vnode == "fc1"
        )
        net.term = 0  # we are behind
        assert await router.locate(net, "fc1", 0) == (host, 1)
        with pytest.raises(TermEnded):
            await router.send(net, message("out", 0), PAYLOAD, never_local)
        net.term = 2  # the DHT is behind
        with pytest.raises(HopFailed, match="no record of the host of fc1"):
            await router.locate(net, "fc1", 2)
        net.term, net.claimant = 1, swarm["c"].peer_id  # a claimant that lost the race
        with pytest.raises(HopFailed, match="no record of the host of fc1"):
            await router.locate(net, "fc1", 1)
        swarm.dht_answers = False
        with pytest.raises(HopFailed, match="could not look up"):
            await router.locate(net, "fc1", 1)


async def test_a_silent_host_costs_a_bounded_time(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "ab") as swarm:
        swarm.freeze(swarm["b"].peer_id)
        net = net_at(1, swarm, out="b")
        began = swarm.loop.time()
        with pytest.raises(HopFailed, match="in time"):
            await HopRouter(swarm["a"]).send(net, message(), PAYLOAD, never_local)
        assert swarm.loop.time() < began + 6


async def test_a_lost_message_is_a_failed_hop(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "ab") as swarm:

        def lose(call: PendingCall) -> None:
            raise UnreachableError("lost")

        swarm.before.append(lose)
        net = net_at(1, swarm, out="b")
        with pytest.raises(HopFailed, match="lost"):
            await HopRouter(swarm["a"]).send(net, message(), PAYLOAD, never_local)


@pytest.mark.parametrize(
    ("error", "blamed"),
    [
        (MalformedError("no reply at all"), "b"),
        (ForgedError("another peer's certificate"), "b"),
        (ResourceError("the bridge is busy"), ""),  # a local error
    ],
)
async def test_every_error_becomes_a_failed_hop(
    tmp_path: Path, error: P2PNetError, blamed: str
) -> None:
    async with MemorySwarm(tmp_path, "ab") as swarm:

        def fail(call: PendingCall) -> None:
            raise error

        async def here() -> None:
            raise error

        swarm.before.append(fail)
        net = net_at(1, swarm, out="b")
        with pytest.raises(HopFailed, match=str(error)) as failed:
            await HopRouter(swarm["a"]).send(net, message(), PAYLOAD, never_local)
        assert failed.value.host == (swarm[blamed].peer_id if blamed else "")
        net = net_at(1, swarm, out="a")
        with pytest.raises(HopFailed, match=str(error)):
            await HopRouter(swarm["a"]).send(net, message(), PAYLOAD, here)


async def test_failed_lookup_is_a_failed_hop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with MemorySwarm(tmp_path, "ab") as swarm:

        async def busy(*args: Any, **kwargs: Any) -> Any:
            raise ResourceError("the bridge is busy")

        monkeypatch.setattr(swarm["a"], "find_records", busy)
        with pytest.raises(HopFailed, match="busy") as failed:
            await HopRouter(swarm["a"]).send(net_at(1, swarm), message(), PAYLOAD, never_local)
        assert failed.value.host == ""


def forward(replica: int = 0) -> vnode_pb2.ForwardRequest:
    return vnode_pb2.ForwardRequest(
        network_id=NETWORK,
        term=1,
        request_id=b"r" * 16,
        vnode="out",
        source="skip",
        replica=replica,
    )


async def test_a_forward_pass_stays_on_its_replica(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abc") as swarm:
        asked: list[str] = []

        def note(entry: PendingCall) -> common_pb2.Refusal | None:
            asked.extend(swarm.names([entry.to]))
            return None

        answering(swarm, note)
        net = net_at(1, swarm, out="b")
        net.assignment = ReplicaAssignment(1, {"out": (swarm["b"].peer_id, swarm["c"].peer_id)})
        router = HopRouter(swarm["a"])
        await router.send(net, forward(0), PAYLOAD, never_local)
        await router.send(net, forward(1), PAYLOAD, never_local)
        assert asked == ["b", "c"]
        with pytest.raises(HopFailed, match="no replica number 2"):
            await router.send(net, forward(2), PAYLOAD, never_local)
        answering(swarm, lambda entry: refusal("REFUSAL_CODE_NOT_HOSTED", "not here"))
        with pytest.raises(HopFailed, match="not here") as failed:
            await router.send(net, forward(1), PAYLOAD, never_local)
        assert failed.value.host == swarm["c"].peer_id
        assert net.locations  # the cache is not invalidated


async def test_a_slow_consumer_slows_down_its_producer(tmp_path: Path) -> None:
    """The consumer is busy for 30 s: nothing fails, and only a few hops are in transit."""

    async with MemorySwarm(tmp_path, "ab") as swarm:
        room_at = swarm.loop.time() + 30.0
        in_flight: list[int] = [0, 0]

        async def slow(
            request: Request, payload: memoryview | None, caller: Caller
        ) -> tuple[vnode_pb2.HopReply, Buffer | None]:
            in_flight[0] += 1
            in_flight[1] = max(in_flight)
            try:
                await asyncio.sleep(1.0)
            finally:
                in_flight[0] -= 1
            if swarm.loop.time() >= room_at:
                return vnode_pb2.HopReply(), None
            return vnode_pb2.HopReply(refusal=refusal("REFUSAL_CODE_BUSY", "full")), None

        swarm["b"].answer_hop = slow
        net = net_at(1, swarm, out="b")
        router = HopRouter(swarm["a"])
        began = swarm.loop.time()
        await asyncio.gather(
            *(router.send(net, message(), PAYLOAD, never_local) for _ in range(40))
        )
        assert swarm.loop.time() - began >= 30.0
        assert in_flight[1] == UNDER_WAY_MAX
        assert not router._in_transit


async def test_auto_codec_adapts_to_the_link(tmp_path: Path) -> None:
    """Sparse tensors are compressed for a slow link, after the first few."""

    async with MemorySwarm(tmp_path, "ab") as swarm:
        answering(swarm, lambda entry: None)
        net = net_at(1, swarm, out="b")
        router = HopRouter(swarm["a"])
        array = np.zeros((64, 1024), np.float32)
        codecs = []
        for _ in range(4):
            head, payload = await router.encode(net, "out", array, AUTO_CODEC)
            assert np.array_equal(decode(head, payload), array)
            codecs.append(head.codec)
            await router.send(net, message(), payload, never_local)
        assert codecs[0] == RAW
        seconds = 0.5
        swarm.latency_s = lambda call: seconds / 2
        for _ in range(20):  # until the fast samples are forgotten
            await router.send(net, message(), bytes(array.nbytes), never_local)
        head, payload = await router.encode(net, "out", array, AUTO_CODEC)
        assert head.codec == ZSTD
        assert np.array_equal(decode(head, payload), array)
        head, _ = await router.encode(net, "out", array, RAW)
        assert head.codec == RAW
