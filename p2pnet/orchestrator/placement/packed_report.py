"""The part of `p2pnet plan` for packed networks: memory, recomputation and speed. Sans-I/O."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from statistics import median
from typing import Any

from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.data_parallel import Replicas
from p2pnet.graph.memory import (
    KERNEL_BYTES,
    growth_bytes,
    host_bytes,
    shareable_bytes,
    uses_kernels,
)
from p2pnet.graph.packed import PACK_TOKENS
from p2pnet.graph.packed_memory import activation_bytes
from p2pnet.graph.round_needs import least_memory_bytes
from p2pnet.orchestrator.placement.cost_model import Forecast, HostView, Samples, packed_work
from p2pnet.orchestrator.placement.host_memory import memory_by_host, shared_bytes
from p2pnet.orchestrator.placement.out_of_memory import SwarmTooSmallError
from p2pnet.orchestrator.placement.placer import place
from p2pnet.orchestrator.placement.replicas import full_replicas
from p2pnet.orchestrator.placement.sharing import sharing


def after_import(
    base: CompiledGraph, graph: CompiledGraph, hosts: Sequence[HostView]
) -> list[HostView]:
    """The hosts once they hold an adapter's base model; raises SwarmTooSmallError."""
    try:
        placed = place(base, hosts)
    except SwarmTooSmallError as error:
        raise SwarmTooSmallError(f"its model cannot be imported: {error}", error.shortage) from None
    taken, found = memory_by_host(base, placed.items()), []
    for host in hosts:
        there = [vnode for vnode, peer in placed.items() if peer == host.peer_id]
        here = [vnode for vnode in there if graph.node(vnode).frozen]
        used = taken[host.peer_id] and taken[host.peer_id] + _kernel_bytes(base, host)
        used -= shareable_bytes(base, there) if here else 0
        host = replace(host, memory_free_bytes=max(0, host.memory_free_bytes - used))
        found.append(replace(sharing(graph, host, here), vnodes=host.vnodes))
    return found


def training_json(
    graph: CompiledGraph,
    hosts: Sequence[HostView],
    replicas: Replicas,
    samples: Samples,
    batch_size: int,
) -> dict[str, Any]:
    """The value of `training` in `p2pnet plan --json`; the forecast of rounds replaces its rate.

    Args:
        batch_size: samples per step.
    """
    tokens = batch_size * samples.tokens
    if graph.rounds:  # each peer trains the whole network
        able = [host for host in hosts if trains_alone(graph, host)]
        rows = [dict.fromkeys(graph.vnodes(), host.peer_id) for host in able]
    else:
        count = min(graph.lanes, full_replicas(replicas))  # the others only stand by
        rows = [{vnode: peers[at] for vnode, peers in replicas.items()} for at in range(count)]
        tokens = -(-tokens // count)
    longest = samples.pack_tokens(graph, -(-tokens // samples.tokens))
    found = [_row(graph, hosts, row, samples, tokens, longest) for row in rows]
    rates = [tokens / step_s for step_s, _ in found]
    usual = median(rates)
    rate = sum(min(each, 2 * usual) for each in rates)  # the limit of a peer's share of a round
    return {
        "max_length": graph.max_length,
        "weights": graph.weights,
        "sample_tokens": samples.tokens,
        "tokens_per_s": round(rate, 2),
        "step_s": round(tokens / usual, 3),
        "hosts": [host for _, row in found for host in row],
    }


def trains_alone(
    graph: CompiledGraph, host: HostView, tokens: int = 0, *, aggregates: bool = True
) -> bool:
    """Whether a host has the memory for inner loops; see `least_memory_bytes`."""
    return inner_loop_bytes(graph, host, tokens, aggregates=aggregates) <= host.memory_free_bytes


def inner_loop_bytes(
    graph: CompiledGraph, host: HostView, tokens: int, *, aggregates: bool = True
) -> int:
    """The least free memory with which a host trains the whole network."""
    sharing_bytes = host_bytes(graph, tokens=tokens) - shared_bytes(graph, host.shared, host)
    return min(sharing_bytes, least_memory_bytes(graph, tokens, aggregates=aggregates))


def _row(
    graph: CompiledGraph,
    hosts: Sequence[HostView],
    placed: Mapping[str, str],
    samples: Samples,
    tokens: int,
    longest: int,
) -> tuple[float, list[dict[str, Any]]]:
    """The step time of one replica, and its hosts, which reserve for packs of `longest` tokens."""
    hosts = [host for host in hosts if host.peer_id in set(placed.values())]
    forecast, taken = (
        Forecast(graph, hosts, batch_size=tokens),
        memory_by_host(graph, placed.items(), hosts),
    )
    pack = min(graph.max_length, max(samples.tokens, min(tokens, PACK_TOKENS)))
    in_flight, found = min(len(hosts), forecast.parts), []
    for host in hosts:
        here = [vnode for vnode, peer in placed.items() if peer == host.peer_id]
        wanted = in_flight * activation_bytes(graph, here) * pack // graph.max_length
        size_bytes = taken[host.peer_id] + growth_bytes(graph, here, longest)
        least_bytes = inner_loop_bytes(graph, host, longest) if graph.rounds else size_bytes
        if streams := size_bytes > max(least_bytes, host.memory_free_bytes):
            size_bytes = least_bytes
        spare = max(0, host.memory_free_bytes - size_bytes - _kernel_bytes(graph, host))
        recomputed = max(0.0, 1 - spare / max(1, wanted))
        for vnode in here:
            forecast.work[vnode] = packed_work(graph, vnode, tokens, samples, recomputed)
        found.append({
            "peer_id": host.peer_id,
            "vnodes": len(here),
            "memory_bytes": size_bytes,
            "missing_bytes": max(0, size_bytes - host.memory_free_bytes),
            "streams": streams,
            "shared_bytes": 0 if streams else shared_bytes(graph, here, host),
            "recomputed": round(recomputed, 2),
            "recomputation_saves_bytes": max(0, wanted - spare),
        })  # fmt: skip
    return forecast.step(placed).step_s, found


def _kernel_bytes(graph: CompiledGraph, host: HostView) -> int:
    """What the compiled kernels would take on a host, unless it probably has them."""
    is_used = host.memory_bytes - host.memory_free_bytes >= KERNEL_BYTES
    return KERNEL_BYTES if uses_kernels(graph) and not is_used else 0
