"""Hand-built requests to a host, in place of an orchestrator, a feeder or another VNode.

Node "a" is the only replica of the network's log, whose entries the test supplies.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any
from weakref import WeakKeyDictionary

from claims import Log, manifest_for
from memory_swarm import MemorySwarm
from memory_wire import keypair_of

from p2pnet.base import keys
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.settings import TARGET
from p2pnet.hops.tensors import Array, Buffer, digest_of, encode
from p2pnet.log.entries import placement_of
from p2pnet.records.manifest import network_id_of
from p2pnet.v1 import common_pb2, log_pb2, pnode_pb2, vnode_pb2

ORCHESTRATOR = "boss"  # an allowed orchestrator
RIVAL = "rival"  # another allowed orchestrator
GRANTED = (ORCHESTRATOR, RIVAL, "b")
LOG_REPLICA = "a"
ORDER = ("fc1", "act", "fc2", "skip", "out", "loss")  # of the small network

_LOGS: WeakKeyDictionary[MemorySwarm, dict[str, Log]] = WeakKeyDictionary()


def manifest_of(graph: CompiledGraph) -> common_pb2.Signed:
    return manifest_for(graph, GRANTED, log_replicas=[LOG_REPLICA])


def network_of(graph: CompiledGraph) -> str:
    return network_id_of(manifest_of(graph))


def log_of(swarm: MemorySwarm, graph: CompiledGraph) -> Log:
    """The network's log in this swarm."""
    logs = _LOGS.setdefault(swarm, {})
    return logs.setdefault(network_of(graph), Log(graph, GRANTED, log_replicas=[LOG_REPLICA]))


async def replicate_log(
    swarm: MemorySwarm, log: Log, *, names: Sequence[str] = LOG_REPLICA, by: str = ORCHESTRATOR
) -> None:
    """Sends all decided entries to the log's replicas."""
    request = log_pb2.LearnRequest(
        network_id=log.network_id, entries=log.entries, proofs=log.proofs
    )
    for name in names:
        await swarm.ask(name, request, by=by)


async def claim_for(
    swarm: MemorySwarm, graph: CompiledGraph, term: int, by: str, hosts: Mapping[str, str]
) -> common_pb2.Signed:
    """A claim for `term` with this placement (VNode -> host name).

    It is added to the log unless the log already has a claim for that term.
    """
    log = log_of(swarm, graph)
    if not log.history.claims:
        for node in swarm.nodes.values():  # keep the nodes from taking over the test's network
            await node.run(node.orchestrator.close())
    if term > log.history.term and by in GRANTED:
        log.claim_until(term, by, hosts)
        await replicate_log(swarm, log)
    peers = {vnode: keypair_of(name).peer_id for vnode, name in hosts.items()}
    for signed in log.entries:
        entry = log_pb2.LogEntry.FromString(signed.payload)
        if entry.claim.term != term or entry.claim.orchestrator != keypair_of(by).peer_id:
            continue
        placed = placement_of(entry.claim)
        if all(
            [v for v in placed if placed[v] == host] == sorted(v for v in peers if peers[v] == host)
            for host in peers.values()
        ):
            return signed
    entry = log_pb2.LogEntry.FromString(log.proposal(by, hosts).payload)
    entry.claim.term = term
    return keypair_of(by).sign(keys.LOG_ENTRY, entry.SerializeToString(deterministic=True))


def allocation(
    graph: CompiledGraph,
    vnodes: Sequence[str],
    claim: common_pb2.Signed,
    /,
    *,
    term: int = 1,
    **changes: Any,
) -> pnode_pb2.AllocateRequest:
    """An allocation request under a claim; `changes` override its fields."""
    fields: dict[str, Any] = {
        "network_id": network_of(graph),
        "term": term,
        "manifest": manifest_of(graph),
        "graph": graph.to_json(),
        "vnodes": vnodes,
        "lease_s": 60,
        "claim": claim,
    }
    return pnode_pb2.AllocateRequest(**(fields | changes))


async def allocate(
    swarm: MemorySwarm,
    name: str,
    graph: CompiledGraph,
    vnodes: Sequence[str] = ORDER,
    /,
    *,
    by: str = ORCHESTRATOR,
    term: int = 1,
    hosts: Mapping[str, str] | None = None,
    **changes: Any,
) -> pnode_pb2.AllocateReply:
    """Sends an allocation request to one host, after claiming the network if necessary."""
    hosts = dict.fromkeys(vnodes, name) if hosts is None else hosts
    claim = await claim_for(swarm, graph, term, by, hosts)
    request = allocation(graph, vnodes, claim, term=term, **changes)
    return await swarm.ask(name, request, by=by)


async def place(
    swarm: MemorySwarm, graph: CompiledGraph, hosts: Mapping[str, str], **changes: Any
) -> None:
    """Allocates the whole network to the named nodes."""
    locations = [
        pnode_pb2.Location(vnode=vnode, host=swarm[name].peer_id, term=1)
        for vnode, name in hosts.items()
    ]
    for name in dict.fromkeys(hosts.values()):
        mine = [vnode for vnode in hosts if hosts[vnode] == name]
        reply = await allocate(
            swarm, name, graph, mine, hosts=hosts, **{"locations": locations} | changes
        )
        assert not reply.HasField("refusal"), reply.refusal


def training_input(
    graph: CompiledGraph,
    vnode: str,
    source: str,
    array: Array,
    *,
    step: int = 1,
    term: int = 1,
    **changes: Any,
) -> tuple[vnode_pb2.TrainRequest, Buffer]:
    """The request and payload that deliver a tensor from `source` to `vnode`."""
    tensor, payload = encode(array)
    fields: dict[str, Any] = {
        "id": vnode_pb2.StepId(network_id=network_of(graph), term=term, step=step),
        "vnode": vnode,
        "direction": vnode_pb2.DIRECTION_FORWARD,
        "source": source,
        "slot": graph.node(vnode).inputs.index(source) if vnode in ORDER else 0,
        "tensor": tensor,
        "decided_step": step - 1,
        "tensor_digest": digest_of(array),
        "batch_samples": len(array) if array.ndim else 1,
    }
    return vnode_pb2.TrainRequest(**(fields | changes)), payload


async def feed(
    swarm: MemorySwarm,
    graph: CompiledGraph,
    hosts: Mapping[str, str],
    batch: tuple[Array, Array],
    **changes: Any,
) -> None:
    """Feeds one step's inputs and target, and asserts that each is accepted."""
    for name, array in (("x", batch[0]), (TARGET, batch[1])):
        for vnode, slot in graph.consumers(name):
            request, payload = training_input(graph, vnode, name, array, slot=slot, **changes)
            reply, _ = await swarm.ask_hop(hosts[vnode], request, payload)
            assert not reply.HasField("refusal"), reply.refusal
