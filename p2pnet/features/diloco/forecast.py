"""Predicts the throughput of DiLoCo on the swarm's current hosts. Sans-I/O."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from statistics import median
from typing import Any

from p2pnet.features.diloco import rounds
from p2pnet.features.diloco.assignments import TRAINERS_MAX
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.orchestrator.placement.cost_model import (
    UNMEASURED_BYTES_PER_S,
    HostView,
    compute_ns,
    work_of,
)
from p2pnet.orchestrator.placement.packed_report import trains_alone
from p2pnet.orchestrator.placement.parallelism import parallelism_of

VALUE_BYTES = 0.5  # per value of a compressed pseudo-gradient


def forecast(
    graph: CompiledGraph, hosts: Sequence[HostView], *, batch_size: int, step_s: float, me: str
) -> dict[str, Any] | None:
    """The value of `rounds` in `p2pnet plan --json`; None if no peer has enough memory.

    Args:
        step_s: the step time measured on one worker of `me`; 0 uses the cost model's estimate.
    """
    work = [work_of(graph, vnode, batch_size) for vnode in graph.vnodes()]
    parallelism = parallelism_of(graph, batch_size)
    one_worker_s = {h.peer_id: sum(compute_ns(flops, h) for flops in work) / 1e9 for h in hosts}
    took_s = {
        host.peer_id: one_worker_s[host.peer_id] / parallelism.speedup(host.workers)
        for host in hosts
        if trains_alone(graph, host) or host.peer_id == me
    }
    if not took_s:
        return None
    here_s = took_s.get(me, min(took_s.values()))
    # Assume the same model error on all hosts.
    scale = step_s / one_worker_s.get(me, min(map(one_worker_s.__getitem__, took_s))) or 1.0
    speeds = {peer: batch_size / (seconds * scale) for peer, seconds in took_s.items()}
    shares: Mapping[str, float]
    if graph.max_length:  # the batch size is that of a peer of median speed
        usual = median(speeds.values())
        fastest = sorted(speeds, key=lambda peer: -speeds[peer])[:TRAINERS_MAX]
        shares = {peer: batch_size * min(2, speeds[peer] / usual) for peer in fastest}
    else:
        shares = rounds.divide_batch(batch_size, speeds, graph.micro_batches)
    train_s = graph.rounds * max(share / speeds[peer] for peer, share in shares.items())
    update = VALUE_BYTES * sum(map(graph.gradient_values, graph.vnodes()))
    bandwidths = [
        min(host.up_bytes_per_s or UNMEASURED_BYTES_PER_S,
            host.down_bytes_per_s or UNMEASURED_BYTES_PER_S)
        for host in hosts if host.peer_id in shares
    ]  # fmt: skip
    share_s = update * (len(shares) - 1) / min(bandwidths)  # every peer downloads all updates
    total = sum(shares.values()) if graph.max_length else batch_size
    rate = total * graph.rounds / (train_s + share_s)
    return {
        "peers": len(shares),
        "step_ms": round(here_s * scale * 1e3, 1),
        "round_s": round(train_s + share_s, 1),
        "sharing_s": round(share_s, 1),
        "samples_per_s": round(rate, 1),
        "times": round(rate * here_s * scale / batch_size, 2),
    }
