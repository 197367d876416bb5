"""A network's status and the locations of its VNodes, as JSON."""

from __future__ import annotations

import math
from typing import Any

from p2pnet.client.networks import access_of
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.compiler import from_json
from p2pnet.inspection.describe import fields
from p2pnet.inspection.verification_status import verification_json
from p2pnet.v1 import control_pb2, orchestrator_pb2


def where_json(row: control_pb2.WhereIsRow) -> dict[str, Any]:
    """Returns a VNode's host as `p2pnet whereis --json` prints it."""
    return fields(row, "vnode peer_id addrs role expires_in_s cid") | {"epoch": row.term}


def status_json(
    reply: orchestrator_pb2.StatusReply, graph: CompiledGraph | None = None
) -> dict[str, Any]:
    """Returns a network as `p2pnet status --json` prints it.

    Pass the reply's `graph` if it is already parsed. Raises MalformedError for an invalid graph.
    """
    graph = graph or from_json(reply.graph)
    hosted = {vnode.vnode: vnode for vnode in reply.vnodes if not vnode.standby}
    standbys: dict[str, list[str]] = {}
    shards: dict[str, dict[str, list[int]]] = {}
    for location in reply.locations:
        if location.standby:
            standbys.setdefault(location.vnode, []).append(location.host)
        if location.shards:
            shards.setdefault(location.vnode, {})[location.host] = list(location.shards)
    vnodes = []
    for location in reply.locations:
        if location.standby:
            continue
        health = hosted.get(location.vnode)
        vnodes.append(
            {
                "vnode": location.vnode,
                "peer_id": location.host,
                "standbys": standbys.get(location.vnode, []),
                "lanes": shards.get(location.vnode, {}),
                "epoch": location.term,
                # the step that it will load
                "step": health.step if health else reply.committed_step,
                "instantiated": bool(health and health.instantiated),
                "error": health.error if health else "",
            }
        )
    return {
        **fields(reply, "network_id name state detail waits_for step committed_step"),
        "epoch": reply.term,
        "orchestrator": reply.orchestrator,
        **fields(graph, "learning micro_batches lanes staleness clip_norm replicas experts"),
        "max_length": graph.max_length,
        "access": access_of(reply, graph).shown(),
        **verification_json(reply, graph),
        "vnodes": vnodes,
        "relocations": [
            {
                **fields(move, "vnode reason seconds"),
                "epoch": move.term,
                "from": move.from_host,
                "to": move.to_host,
            }
            for move in reply.relocations
        ],
        "traffic": [
            {"from": edge.source, "to": edge.vnode, "bytes_per_s": round(edge.bytes_per_s)}
            for edge in reply.traffic
            if math.isfinite(edge.bytes_per_s)
        ],
        "steps_decided": reply.steps_decided,
        "orchestrator_bytes": reply.step_bytes,
    }
