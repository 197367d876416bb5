"""Asks hosts which of a network's frozen weights they have loaded for other networks."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace

from p2pnet.errors import P2PNetError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.memory import shareable_bytes, sharing_key
from p2pnet.hops.peers import Peers
from p2pnet.orchestrator.placement.cost_model import HostView
from p2pnet.v1 import pnode_pb2

SHARERS_MAX = 32
SHARING_TIMEOUT_S = 3.0


async def with_shared_weights(
    swarm: Peers,
    graph: CompiledGraph,
    hosts: Sequence[HostView],
    states: Mapping[str, bytes],
    *,
    network_id: str = "",
    likely: Collection[str] = (),
    question: pnode_pb2.DescribeRequest | None = None,
    placed: Mapping[str, Collection[str]] | None = None,
) -> tuple[list[HostView], dict[str, int]]:
    """The hosts with their `shared` VNodes, if the network trains; see `sharing_key`.

    Also returns, for those that answered, the memory that the network may use. It is newer than
    their member records.

    Args:
        states: the digests of the network's states, by VNode.
        likely: hosts to ask first; then come those with the most VNodes.
        question: further fields of the request. With it, hosts are asked about any network.
        placed: its last VNodes, by host. With a `question`, it then shares even if it is frozen.
    """
    shares = graph.trainable or (question is not None and placed)
    known = filter(states.__contains__, graph.vnodes() if shares else ())
    vnodes = {key: vnode for vnode in known if (key := sharing_key(graph, vnode, states[vnode]))}
    if not vnodes and question is None:
        return list(hosts), {}
    rooms: dict[str, int] = {}

    async def ask(host: HostView) -> HostView:
        request = pnode_pb2.DescribeRequest(network_id=network_id, weights=vnodes)
        if question is not None:
            request.MergeFrom(question)
        if placed and not graph.trainable:
            request.shareable_bytes = shareable_bytes(graph, placed.get(host.peer_id, ()))
        try:
            reply = await swarm.call(host.peer_id, request, timeout_s=SHARING_TIMEOUT_S)
        except P2PNetError:
            return host
        rooms[host.peer_id] = reply.room_bytes
        return sharing(graph, host, [vnodes[key] for key in reply.weights if key in vnodes])

    order = sorted(hosts, key=lambda host: (host.peer_id not in likely, -host.vnodes, host.peer_id))
    asked = {host.peer_id: host for host in await asyncio.gather(*map(ask, order[:SHARERS_MAX]))}
    return [asked.get(host.peer_id, host) for host in hosts], rooms


def sharing(graph: CompiledGraph, host: HostView, vnodes: Collection[str]) -> HostView:
    """A host that has these VNodes' weights. The base model's idle VNodes do not count as load."""
    idle = len(graph.vnodes()) if vnodes else 0
    return replace(host, shared=frozenset(vnodes), vnodes=max(0, host.vnodes - idle))
