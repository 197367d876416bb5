"""A host's gRPC services: what it accepts and refuses, and from whom."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hosting import (
    ORCHESTRATOR,
    ORDER,
    RIVAL,
    allocate,
    allocation,
    claim_for,
    feed,
    log_of,
    manifest_of,
    network_of,
    place,
    replicate_log,
    training_input,
)
from memory_swarm import MemorySwarm
from memory_wire import keypair_of
from small_network import batch, plain, small_graph

from p2pnet.base.clock import wall_ms
from p2pnet.base.keys import ACCEPTANCE, sha256, verify
from p2pnet.compute.state import decode_state, model_digest, weights_of
from p2pnet.errors import RefusedError
from p2pnet.graph.memory import vnode_bytes
from p2pnet.graph.settings import BATCH_MAX
from p2pnet.records.keyspace import vnode_key
from p2pnet.records.record import ALLOCATION, make_record
from p2pnet.storage.retention import UNNAMED_KEPT_S
from p2pnet.v1 import common_pb2, pnode_pb2, records_pb2, vnode_pb2
from p2pnet.vnode.hosting import claims, tenancy_shell
from p2pnet.vnode.hosting.host_shell import READY_KEPT_S, READYING_MAX
from p2pnet.vnode.hosting.hosted_vnodes import Hosting, Usage

pytestmark = pytest.mark.runs_on("virtual asyncio")

GRAPH = small_graph()
NETWORK = network_of(GRAPH)
EVERYWHERE_A = dict.fromkeys(ORDER, "a")


def code(name: str) -> int:
    return common_pb2.RefusalCode.Value(f"REFUSAL_CODE_{name}")


# Allocating


async def test_host_signs_its_acceptances(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "a") as swarm:
        reply = await allocate(swarm, "a", GRAPH, ["fc1", "out"], term=3)
        reported = [
            records_pb2.Allocation.FromString(signed.payload) for signed in reply.acceptances
        ]
        assert [allocation.vnode for allocation in reported] == ["fc1", "out"]
        for signed, allocation in zip(reply.acceptances, reported, strict=True):
            assert verify(ACCEPTANCE, signed) == allocation.host == swarm["a"].peer_id
            assert (allocation.network_id, allocation.term, allocation.lease_s) == (NETWORK, 3, 60)
            assert allocation.claimant == keypair_of(ORCHESTRATOR).peer_id
            assert allocation.manifest == manifest_of(GRAPH)
        again = await allocate(swarm, "a", GRAPH, ["fc1", "out"], term=3)
        assert again == reply  # idempotent, since a reply may be lost
        host = swarm["a"].host
        assert host.usage.vnodes == 2
        wanted = sum(vnode_bytes(GRAPH, vnode) for vnode in ("fc1", "out"))
        assert host.usage.memory_bytes == wanted
        assert host.claimants() == [keypair_of(ORCHESTRATOR).peer_id]
        assert swarm.providers == {
            vnode_key(NETWORK, vnode): [swarm["a"].peer_id] * 2 for vnode in ("fc1", "out")
        }


REFUSED: dict[str, tuple[dict[str, Any], str]] = {
    "another network's id": ({"network_id": "0" * 32}, "BAD_REQUEST"),
    "another graph": ({"graph": small_graph(seed=9).to_json()}, "BAD_REQUEST"),
    "no graph": ({"graph": b"{}"}, "BAD_REQUEST"),
    "no VNodes": ({"vnodes": []}, "BAD_REQUEST"),
    "an unknown VNode": ({"vnodes": ["fc1", "fc9"]}, "BAD_REQUEST"),
    "a VNode twice": ({"vnodes": ["fc1", "fc1"]}, "BAD_REQUEST"),
    "no lease": ({"lease_s": 0}, "BAD_REQUEST"),
    "a lease for ever": ({"lease_s": 10**6}, "BAD_REQUEST"),
    "an unsigned manifest": (
        {"manifest": common_pb2.Signed(payload=manifest_of(GRAPH).payload)},
        "BAD_REQUEST",
    ),
    "a stranger": ({"by": "stranger"}, "NOT_GRANTED"),
}


@pytest.mark.parametrize("what", REFUSED)
async def test_invalid_allocation_is_refused(tmp_path: Path, what: str) -> None:
    changes, expected = REFUSED[what]

    async with MemorySwarm(tmp_path, "a") as swarm:
        reply = await allocate(swarm, "a", GRAPH, **changes)
        assert reply.refusal.code == code(expected), reply.refusal
        assert reply.refusal.detail
        assert not reply.acceptances
        assert swarm["a"].host.usage.vnodes == 0


async def test_host_stays_within_its_memory_limit(tmp_path: Path) -> None:
    memory_bytes = sum(vnode_bytes(GRAPH, vnode) for vnode in ("fc1", "act"))

    async with MemorySwarm(tmp_path, "") as swarm:
        swarm.add("a", memory_limit_bytes=memory_bytes)
        swarm.add("client", hosting=False)
        reply = await allocate(swarm, "a", GRAPH, ["fc1", "act", "fc2"])
        assert reply.refusal.code == code("NO_MEMORY")
        assert str(memory_bytes) in reply.refusal.detail
        reply = await allocate(swarm, "a", GRAPH, ["fc1"], term=2)
        assert not reply.HasField("refusal")
        # The network may reuse the memory that it already has here.
        reply = await allocate(swarm, "a", GRAPH, ["fc1", "act"], term=3)
        assert not reply.HasField("refusal")
        reply = await allocate(swarm, "a", small_graph(name="other"), ["fc1"])
        assert reply.refusal.code == code("NO_MEMORY")
        reply = await allocate(swarm, "client", GRAPH, ["fc1"], term=4)
        assert reply.refusal.code == code("NOT_GRANTED")


async def test_dropped_networks_free_their_memory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(claims, "NETWORKS_MAX", 2)
    graphs = [small_graph(seed=seed) for seed in range(4)]

    async with MemorySwarm(tmp_path, "a") as swarm:
        for graph in graphs[:2]:
            assert not (await allocate(swarm, "a", graph)).HasField("refusal")
        reply = await allocate(swarm, "a", graphs[2])
        assert reply.refusal.code == code("NO_MEMORY")
        for graph in graphs[:2]:
            drop = pnode_pb2.DropRequest(network_id=network_of(graph), term=1)
            await swarm.ask("a", drop, by=ORCHESTRATOR)
        for graph in graphs[2:]:
            assert not (await allocate(swarm, "a", graph)).HasField("refusal")


# Terms and claimants


async def test_only_a_newer_term_replaces_an_allocation(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "a") as swarm:
        assert not (await allocate(swarm, "a", GRAPH, term=2)).HasField("refusal")
        for by, term in ((ORCHESTRATOR, 1), (RIVAL, 1), (RIVAL, 2)):
            reply = await allocate(swarm, "a", GRAPH, term=term, by=by)
            assert reply.refusal.code == code("STALE_TERM")
            assert reply.refusal.term == 2
        assert swarm["a"].host.claimants() == [keypair_of(ORCHESTRATOR).peer_id]
        reply = await allocate(swarm, "a", GRAPH, ["out"], term=3, by=RIVAL)
        assert not reply.HasField("refusal")
        assert swarm["a"].host.claimants() == [keypair_of(RIVAL).peer_id]
        assert swarm["a"].host.usage.vnodes == 1  # and no other VNode of that network


@pytest.mark.parametrize("newer_first", [False, True])
@pytest.mark.parametrize("claimant", [ORCHESTRATOR, RIVAL])
async def test_newer_of_two_concurrent_allocations_wins(
    tmp_path: Path, claimant: str, newer_first: bool
) -> None:
    async with MemorySwarm(tmp_path, "a") as swarm:
        everywhere = dict.fromkeys(ORDER, "a")
        await claim_for(swarm, GRAPH, 2, ORCHESTRATOR, everywhere)
        await claim_for(swarm, GRAPH, 3, claimant, everywhere)
        calls = [
            allocate(swarm, "a", GRAPH, term=2),
            allocate(swarm, "a", GRAPH, term=3, by=claimant),
        ]
        order = [1, 0] if newer_first else [0, 1]
        answers = dict(zip(order, await asyncio.gather(*(calls[at] for at in order)), strict=True))
        refused = answers[0].refusal
        assert (refused.code, refused.term) == (code("STALE_TERM"), 3)
        reported = [
            records_pb2.Allocation.FromString(signed.payload) for signed in answers[1].acceptances
        ]
        assert {(allocation.term, allocation.claimant) for allocation in reported} == {
            (3, keypair_of(claimant).peer_id)
        }
        assert swarm["a"].host.usage.vnodes == 6


async def test_other_threads_read_only_immutable_data(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Changing(dict[Any, Any]):
        def __iter__(self) -> Any:
            raise RuntimeError("dictionary changed size during iteration")

    async with MemorySwarm(tmp_path, "a") as swarm:
        await allocate(swarm, "a", GRAPH)
        host = swarm["a"].host
        with monkeypatch.context() as patched:
            patched.setattr(host._hosted, "_present", Changing())
            assert host.claimants() == [keypair_of(ORCHESTRATOR).peer_id]
            assert host.usage.vnodes == 6
        drop = pnode_pb2.DropRequest(network_id=NETWORK, term=1)
        await swarm.ask("a", drop, by=ORCHESTRATOR)
        assert host.claimants() == []


@pytest.mark.parametrize("by", [RIVAL, "stranger"])
@pytest.mark.parametrize("method", ["Heartbeat", "Save", "Load", "Drop"])
async def test_only_the_claimant_may_make_orchestrator_calls(
    tmp_path: Path, method: str, by: str
) -> None:
    calls: dict[str, Any] = {
        "Heartbeat": pnode_pb2.HeartbeatRequest(network_id=NETWORK, term=2, lease_s=60),
        "Save": vnode_pb2.SaveRequest(network_id=NETWORK, term=2, vnodes=["fc1"]),
        "Load": vnode_pb2.LoadRequest(network_id=NETWORK, term=2),
        "Drop": pnode_pb2.DropRequest(network_id=NETWORK, term=9),
    }

    async with MemorySwarm(tmp_path, "a") as swarm:
        await allocate(swarm, "a", GRAPH, term=2)
        reply = await swarm.ask("a", calls[method], by=by)
        assert reply.refusal.code == code("STALE_TERM")
        assert reply.refusal.term == 2
        assert swarm["a"].host.usage.vnodes == 6
        reply = await swarm.ask("a", calls[method], by=ORCHESTRATOR)
        assert not reply.HasField("refusal")


@pytest.mark.parametrize(("term", "expected"), [(1, "STALE_TERM"), (3, "UNKNOWN_TERM")])
async def test_message_of_another_term_is_refused_with_the_current_term(
    tmp_path: Path, term: int, expected: str
) -> None:
    async with MemorySwarm(tmp_path, "a") as swarm:
        await allocate(swarm, "a", GRAPH, term=2)
        train = training_input(GRAPH, "fc1", "x", batch(1)[0], term=term)
        reply, _ = await swarm.ask_hop("a", *train)
        assert (reply.refusal.code, reply.refusal.term) == (code(expected), 2)
        forward = vnode_pb2.ForwardRequest(network_id=NETWORK, term=term, vnode="fc1")
        reply, _ = await swarm.ask_hop("a", forward)
        assert (reply.refusal.code, reply.refusal.term) == (code(expected), 2)
        collect = vnode_pb2.CollectRequest(network_id=NETWORK, term=term, vnode="out")
        collected, _ = await swarm.ask_hop("a", collect)
        assert (collected.refusal.code, collected.refusal.term) == (code(expected), 2)
        save = vnode_pb2.SaveRequest(network_id=NETWORK, term=term, vnodes=["fc1"])
        saved = await swarm.ask("a", save, by=ORCHESTRATOR)
        assert (saved.refusal.code, saved.refusal.term) == (code(expected), 2)
        beat = pnode_pb2.HeartbeatRequest(network_id=NETWORK, term=term, lease_s=60)
        beaten = await swarm.ask("a", beat, by=ORCHESTRATOR)
        assert (beaten.refusal.code, beaten.refusal.term) == (code(expected), 2)


async def test_expired_lease_stops_all_work(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "a") as swarm:
        await allocate(swarm, "a", GRAPH, lease_s=10)
        x, _ = batch(1)

        async def refusal_now() -> common_pb2.Refusal:
            request = training_input(GRAPH, "fc1", "x", x)
            reply, _ = await swarm.ask_hop("a", *request)
            return reply.refusal

        beat = pnode_pb2.HeartbeatRequest(network_id=NETWORK, term=1, lease_s=10)
        for _ in range(3):
            await asyncio.sleep(8)
            assert (await refusal_now()).code == 0
            await swarm.ask("a", beat, by=ORCHESTRATOR)
        await asyncio.sleep(11)
        refused = await refusal_now()
        assert refused.code == code("LEASE_EXPIRED")
        assert "small" in refused.detail
        # A late renewal works, because no other orchestrator has claimed the network.
        await swarm.ask("a", beat, by=ORCHESTRATOR)
        assert (await refusal_now()).code == 0


async def test_orphaned_vnodes_are_dropped_eventually(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "a") as swarm:
        await allocate(swarm, "a", GRAPH, lease_s=10)
        await asyncio.sleep(300)
        assert swarm["a"].host.usage.vnodes == 6
        await asyncio.sleep(400)
        assert swarm["a"].host.usage == Usage(0, 0)


# Redirects


@pytest.mark.parametrize("is_kept", [True, False])
async def test_call_for_a_moved_vnode_is_redirected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_kept: bool
) -> None:
    if not is_kept:  # a claim too large to store
        monkeypatch.setattr(claims, "NEWEST_BYTES_MAX", 0)

    async with MemorySwarm(tmp_path, "ab") as swarm:
        hosts = {vnode: "b" if vnode == "out" else "a" for vnode in ORDER}
        await place(swarm, GRAPH, hosts)

        async def refused_by(name: str, *message: Any) -> Any:
            reply, _ = await swarm.ask_hop(name, *message)
            assert reply.refusal.code == code("NOT_HOSTED")
            return reply.refusal

        ids: Mapping[str, Any] = {"network_id": NETWORK, "term": 1, "vnode": "out"}
        calls = (
            training_input(GRAPH, "out", "skip", batch(1)[0]),
            (vnode_pb2.ForwardRequest(**ids),),
            (vnode_pb2.CollectRequest(**ids),),
        )
        for call in calls:  # known from the claim
            assert (await refused_by("a", *call)).host == swarm["b"].peer_id
        swarm["a"].machine.restart()
        for call in calls:
            assert (await refused_by("a", *call)).host == (swarm["b"].peer_id if is_kept else "")
        reply = await allocate(swarm, "b", GRAPH, ["out"], hosts=hosts)
        await publish(swarm, reply.acceptances[0], term=1)
        for call in calls:  # known from the DHT
            refused = await refused_by("a", *call)
            assert (refused.host, refused.term) == (swarm["b"].peer_id, 1)
        swarm.dht_answers = False
        assert bool((await refused_by("a", *calls[0])).host) == is_kept


async def publish(swarm: MemorySwarm, accepted: common_pb2.Signed, *, term: int) -> None:
    """Publishes a host's acceptance in the DHT, as an orchestrator does."""
    vnode = records_pb2.Allocation.FromString(accepted.payload).vnode
    key = vnode_key(NETWORK, vnode)
    orchestrator_key = keypair_of(ORCHESTRATOR)
    record = make_record(
        orchestrator_key,
        key,
        ALLOCATION,
        term=term,
        sequence=wall_ms(),
        ttl_s=60,
        issued_at_ms=wall_ms(),
        body=accepted.SerializeToString(deterministic=True),
    )
    await swarm.keep(orchestrator_key.peer_id, key, record)


# Invalid tensors

X, Y = batch(1)
BAD: dict[str, dict[str, Any]] = {
    "shape": {"array": X[:, :5]},
    "more dimensions": {"array": X[:, None]},
    "dtype": {"array": X.astype(np.float64)},
    "digest": {"tensor_digest": sha256(b"another")},
    "no samples dimension": {
        "vnode": "loss",
        "source": "y",
        "array": np.array(1),
        "batch_samples": 4,
    },
    "no samples": {"array": X[:0]},
    "too many samples": {"array": np.zeros((BATCH_MAX + 1, 6), np.float32)},
    "a shape without end": {
        "tensor": common_pb2.Tensor(dtype=common_pb2.DTYPE_FLOAT32, shape=[2**40] * 9)
    },
    "payload cut short": {},
    "no tensor": {"tensor": common_pb2.Tensor()},
    "no direction": {"direction": vnode_pb2.DIRECTION_UNSPECIFIED},
    "slot": {"slot": 1},
    "unknown source": {"source": "z", "slot": 0},
    "another source": {"source": "fc1", "slot": 0, "array": X},
    "micro-batch": {"id": vnode_pb2.StepId(network_id=NETWORK, term=1, step=1, micro_batch=1)},
    "a step decided that was never reported": {"decided_step": 7},
}


@pytest.mark.parametrize("what", BAD)
async def test_invalid_tensor_is_refused_without_side_effects(tmp_path: Path, what: str) -> None:
    async with MemorySwarm(tmp_path, "a") as swarm:
        await place(swarm, GRAPH, EVERYWHERE_A)
        changes = {"vnode": "fc1", "source": "x", "array": X} | BAD[what]
        if "slot" in changes and changes["source"] != "x":
            source, changes["source"] = changes["source"], "x"
            request, payload = training_input(GRAPH, **changes)
            request.source = source
        else:
            request, payload = training_input(GRAPH, **changes)
        if what == "payload cut short":
            payload = bytes(payload)[:1]
        reply, _ = await swarm.ask_hop("a", request, payload)
        codes = {"too many samples": "TOO_LARGE", "another source": "NOT_GRANTED"}
        expected = codes.get(what, "BAD_REQUEST")
        assert reply.refusal.code == code(expected), reply.refusal
        assert reply.refusal.detail
        assert await trained_alone(swarm, 3) == plain(3)[0]


async def trained_alone(swarm: MemorySwarm, steps: int) -> str:
    """Trains the network on node "a" without an orchestrator; returns the digest."""
    for step in range(1, steps + 1):
        await feed(swarm, GRAPH, EVERYWHERE_A, batch(step), step=step)
        reported = await saved(swarm, step)
    weights: dict[str, Any] = {}
    for vnode, ref in reported.states.items():
        weights |= weights_of(vnode, decode_state(swarm["a"].store.get(ref.digest.hex()))[0])
    return model_digest(weights)


async def saved(swarm: MemorySwarm, step: int) -> vnode_pb2.SaveReply:
    request = vnode_pb2.SaveRequest(network_id=NETWORK, term=1, step=step, vnodes=ORDER)
    async with asyncio.timeout(30):
        while True:  # an unfinished step is refused as "not reported"
            reply = await swarm.ask("a", request, by=ORCHESTRATOR)
            if "has not reported" not in reply.refusal.detail:
                break
            await asyncio.sleep(0.01)
    assert not reply.HasField("refusal"), reply.refusal
    return reply


# Saving, loading, dropping


async def test_past_and_future_states_are_not_saved(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "a") as swarm:
        await place(swarm, GRAPH, EVERYWHERE_A)
        assert await trained_alone(swarm, 2) == plain(2)[0]
        for step, why in ((1, "no longer has the state"), (3, "has not reported step 3")):
            request = vnode_pb2.SaveRequest(network_id=NETWORK, term=1, step=step, vnodes=["fc1"])
            reply = await swarm.ask("a", request, by=ORCHESTRATOR)
            assert reply.refusal.code == code("BAD_REQUEST")
            assert why in reply.refusal.detail
        request = vnode_pb2.SaveRequest(network_id=NETWORK, term=1, step=2, vnodes=["nobody"])
        reply = await swarm.ask("a", request, by=ORCHESTRATOR)
        assert reply.refusal.code == code("BAD_REQUEST")


async def test_host_continues_from_the_given_states(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "ab") as swarm:
        await place(swarm, GRAPH, EVERYWHERE_A)
        await trained_alone(swarm, 2)
        states = dict((await saved(swarm, 2)).states)
        reply = await allocate(swarm, "b", GRAPH, term=2, step=2, states=states)
        assert not reply.HasField("refusal")
        load = vnode_pb2.LoadRequest(network_id=NETWORK, term=2, step=2, states=states)
        loaded = await swarm.ask("b", load, by=ORCHESTRATOR)
        assert not loaded.HasField("refusal"), loaded.refusal
        request = vnode_pb2.SaveRequest(network_id=NETWORK, term=2, step=2, vnodes=ORDER)
        again = await swarm.ask("b", request, by=ORCHESTRATOR)
        for vnode in ORDER:
            assert again.states[vnode].digest == states[vnode].digest

        # A state from another step is rejected.
        reply = await allocate(swarm, "b", GRAPH, ["fc1"], term=3, step=5, states=states)
        load.term, load.step = 3, 5
        for vnode in ORDER[1:]:
            del load.states[vnode]
        loaded = await swarm.ask("b", load, by=ORCHESTRATOR)
        assert loaded.refusal.code == code("FAILED")
        assert "after step 2, not 5" in loaded.refusal.detail
        described = await swarm.ask("b", pnode_pb2.DescribeRequest())
        assert [(row.vnode, row.term) for row in described.vnodes] == [("fc1", 3)]
        assert "after step 2, not 5" in described.vnodes[0].error


async def test_drop_applies_to_its_term_and_older_ones(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "a") as swarm:
        await allocate(swarm, "a", GRAPH, term=5)

        async def drop(term: int, *vnodes: str) -> int:
            request = pnode_pb2.DropRequest(network_id=NETWORK, term=term, vnodes=vnodes)
            reply = await swarm.ask("a", request, by=ORCHESTRATOR)
            assert not reply.HasField("refusal")
            return swarm["a"].host.usage.vnodes

        assert await drop(4) == 6  # a long-delayed message
        assert await drop(5, "fc1") == 5
        assert await drop(5) == 0
        assert await drop(5) == 0


async def test_health_and_first_contact(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "ab") as swarm:
        await allocate(swarm, "a", GRAPH, ["fc1", "out"])
        health = await swarm.ask("a", vnode_pb2.HealthRequest(network_id=NETWORK))
        assert [(row.vnode, row.term, row.step, row.instantiated) for row in health.vnodes] == [
            ("fc1", 1, 0, False),
            ("out", 1, 0, False),
        ]
        request = pnode_pb2.RegisterRequest(member_record=swarm["b"].member_record())
        reply = await swarm.ask("a", request, by="b")
        assert reply.member_record == swarm["a"].member_record()
        with pytest.raises(RefusedError):  # another peer's record
            await swarm.ask("a", request, by="c")


async def test_host_that_fails_to_start_vnodes_refuses_and_recovers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async with MemorySwarm(tmp_path, "a") as swarm:
        with monkeypatch.context() as patched:
            patched.setattr(Hosting, "_begin", lambda self, effect: 1 // 0)
            reply = await allocate(swarm, "a", GRAPH)
            assert reply.refusal.code == code("FAILED")
            assert "by zero" in reply.refusal.detail
        assert "internal error while hosting" in caplog.text
        assert swarm["a"].host.usage == Usage(0, 0)
        beat = pnode_pb2.HeartbeatRequest(network_id=NETWORK, term=1, lease_s=10)
        reported = await swarm.ask("a", beat, by=ORCHESTRATOR)
        assert reported.refusal.code == code("NOT_HOSTED")
        assert not (await allocate(swarm, "a", GRAPH, term=2)).HasField("refusal")


async def test_pending_calls_are_limited(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tenancy_shell, "ASKS_MAX", 1)

    async with MemorySwarm(tmp_path, "ab") as swarm:
        claim = await claim_for(swarm, GRAPH, 1, ORCHESTRATOR, dict.fromkeys(ORDER, "b"))
        request = allocation(GRAPH, ORDER, claim)
        asks = [swarm.ask("b", request, by=ORCHESTRATOR) for _ in range(2)]
        one, other = await asyncio.gather(*asks)
        assert [one.refusal.code, other.refusal.code] == [0, code("BUSY")]


# After a restart, and before a claim


async def test_restarted_host_refuses_older_claims(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "ab") as swarm:
        await claim_for(swarm, GRAPH, 1, RIVAL, dict.fromkeys(ORDER, "b"))
        assert not (await allocate(swarm, "b", GRAPH, term=2)).HasField("refusal")
        swarm["b"].machine.restart()
        assert swarm["b"].host.usage.vnodes == 0
        swarm.kill(swarm["a"].peer_id)  # the only log replica, so the log is unreadable
        reply = await allocate(swarm, "b", GRAPH, term=1, by=RIVAL)
        assert (reply.refusal.code, reply.refusal.term) == (code("STALE_TERM"), 2)


async def test_unreadable_log_is_retried(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "ab") as swarm:
        claim = await claim_for(swarm, GRAPH, 1, ORCHESTRATOR, dict.fromkeys(ORDER, "b"))
        swarm.freeze(swarm["a"].peer_id)
        request = allocation(GRAPH, ORDER, claim)
        reply = await swarm.ask("b", request, by=ORCHESTRATOR)
        assert reply.refusal.code == code("BUSY")
        swarm.thaw(swarm["a"].peer_id)
        reply = await swarm.ask("b", request, by=ORCHESTRATOR)
        assert not reply.HasField("refusal"), reply.refusal


async def test_host_waits_for_a_claim_that_log_replicas_learn_late(tmp_path: Path) -> None:
    """The claimant notifies hosts and log replicas concurrently."""

    async with MemorySwarm(tmp_path, "ab") as swarm:
        await claim_for(swarm, GRAPH, 1, ORCHESTRATOR, dict.fromkeys(ORDER, "a"))
        log = log_of(swarm, GRAPH)
        claim = log.claim(ORCHESTRATOR, dict.fromkeys(ORDER, "b"))
        request = allocation(GRAPH, ORDER, claim, term=2)
        asking = asyncio.ensure_future(swarm.ask("b", request, by=ORCHESTRATOR))
        await asyncio.sleep(0.5)
        assert not asking.done()
        await replicate_log(swarm, log)
        assert not (await asking).HasField("refusal")


async def test_host_prefetches_before_its_allocation(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "ab") as swarm:
        await place(swarm, GRAPH, EVERYWHERE_A)
        await trained_alone(swarm, 1)
        states = dict((await saved(swarm, 1)).states)
        request = pnode_pb2.ReadyRequest(
            network_id=NETWORK,
            manifest=manifest_of(GRAPH),
            graph=GRAPH.to_json(),
            vnodes=ORDER,
            states=states,
        )

        async def ready(by: str = ORCHESTRATOR) -> common_pb2.Refusal:
            reply = await swarm.ask("b", request, by=by)
            return reply.refusal

        assert (await ready("stranger")).code == code("NOT_GRANTED")
        assert (await ready()).code == 0
        fetched = [call for call in swarm.sent_calls if call.method == "Blob/Get"]
        assert len(fetched) == len({ref.digest for ref in states.values()})
        swarm.sent_calls.clear()
        reply = await allocate(swarm, "b", GRAPH, term=2, step=1, states=states)
        assert not reply.HasField("refusal")
        load = vnode_pb2.LoadRequest(network_id=NETWORK, term=2, step=1, states=states)
        loaded = await swarm.ask("b", load, by=ORCHESTRATOR)
        assert not loaded.HasField("refusal"), loaded.refusal
        # The next claim, which leaves the VNodes in place, fetches nothing either.
        reply = await allocate(swarm, "b", GRAPH, term=3, step=1, states=states)
        assert not reply.HasField("refusal")
        load.term = 3
        loaded = await swarm.ask("b", load, by=ORCHESTRATOR)
        assert not loaded.HasField("refusal"), loaded.refusal
        assert not [call for call in swarm.sent_calls if call.method == "Blob/Get"]

        swarm["b"].host.drain()
        assert (await ready()).code == code("DRAINING")


async def test_prefetched_states_are_deleted_if_no_allocation_follows(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "ab") as swarm:
        await place(swarm, GRAPH, EVERYWHERE_A)  # no network has an orchestrator
        held = [await swarm["a"].blobs.store(data, NETWORK, [], "") for data in (b"1", b"2")]
        await swarm["b"].blobs.store(b"2", "1" * 32, [], "")  # also used by another network
        request = pnode_pb2.ReadyRequest(
            network_id=NETWORK,
            manifest=manifest_of(GRAPH),
            graph=GRAPH.to_json(),
            vnodes=["fc1", "out"],
            states=dict(zip(("fc1", "out"), held, strict=True)),
        )
        reply = await swarm.ask("b", request, by=ORCHESTRATOR)
        assert not reply.HasField("refusal"), reply.refusal

        def there() -> list[bool]:
            return [swarm["b"].store.has(ref.digest.hex()) for ref in held]

        assert there() == [True, True]
        await asyncio.sleep(READY_KEPT_S + 1)
        assert there() == [False, True]


async def test_prefetch_reports_a_lost_state(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "a") as swarm:
        ref = common_pb2.BlobRef(digest=sha256(b"lost"), size_bytes=4)
        request = pnode_pb2.ReadyRequest(
            network_id=NETWORK,
            manifest=manifest_of(GRAPH),
            graph=GRAPH.to_json(),
            vnodes=["fc1"],
            states={"fc1": ref},
        )
        for _ in range(2 * READYING_MAX):  # each failure frees its slot
            reply = await swarm.ask("a", request, by=ORCHESTRATOR)
            assert reply.refusal.code == code("STATE_LOST")
            assert "could not prefetch states" in reply.refusal.detail


async def test_only_the_orchestrator_can_release_states(
    tmp_path: Path,
) -> None:
    async with MemorySwarm(tmp_path, "ab") as swarm:
        everywhere = dict.fromkeys(ORDER, "a")
        older = await claim_for(swarm, GRAPH, 1, RIVAL, everywhere)
        newer = await claim_for(swarm, GRAPH, 2, ORCHESTRATOR, everywhere)
        await swarm["b"].blobs.store(b"a state", NETWORK, [], "")
        await asyncio.sleep(UNNAMED_KEPT_S + 1)

        async def retain(by: str, claim: common_pb2.Signed | None) -> int:
            request = vnode_pb2.RetainRequest(network_id=NETWORK, claim=claim)
            reply = await swarm.ask("b", request, by=by)
            return reply.refusal.code

        assert await retain("stranger", None) == code("NOT_GRANTED")
        assert await retain("stranger", newer) == code("NOT_GRANTED")
        assert await retain(RIVAL, older) == code("STALE_TERM")
        assert swarm["b"].store.has(sha256(b"a state").hex())
        assert await retain(ORCHESTRATOR, newer) == 0
        assert not swarm["b"].store.has(sha256(b"a state").hex())


async def test_host_describes_its_state_store_and_service(tmp_path: Path) -> None:
    url = f"file://{tmp_path}/shared"

    async with MemorySwarm(tmp_path, "a", state_url=url) as swarm:
        reported = await swarm.ask("a", pnode_pb2.DescribeRequest())
        assert (reported.state_url, reported.service) == (url, "")


async def test_only_the_owner_chooses_the_state_store(tmp_path: Path) -> None:
    """A directory that only the orchestrator names is not written to."""

    async with MemorySwarm(tmp_path, "a") as swarm:
        await place(swarm, GRAPH, EVERYWHERE_A, state_url=f"file://{tmp_path}/elsewhere")
        await trained_alone(swarm, 1)
        reported = await saved(swarm, 1)
        assert all(swarm["a"].store.has(ref.digest.hex()) for ref in reported.states.values())
        assert not (tmp_path / "elsewhere").exists()
