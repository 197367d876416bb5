"""Predicts the throughput of DiLoCo on the swarm's current hosts. Sans-I/O."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import asdict, replace
from statistics import fmean, median
from typing import Any

from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.round_needs import copy_bytes, trusted_needs, volunteer_needs
from p2pnet.graph.training_mode import mode_of
from p2pnet.orchestrator.placement.cost_model import (
    UNMEASURED_BYTES_PER_S,
    HostView,
    PlannedJob,
    compute_ns,
    work_of,
)
from p2pnet.orchestrator.placement.packed_report import trains_alone
from p2pnet.orchestrator.placement.parallelism import parallelism_of
from p2pnet.rounds.planning.round_sizes import (
    Choice,
    Conditions,
    Workload,
    choose,
    distribution_s,
)
from p2pnet.rounds.planning.round_times import with_trainer_links
from p2pnet.rounds.planning.sample_shares import batch_sizes
from p2pnet.rounds.planning.speed_advice import speed_advice
from p2pnet.rounds.planning.trainer_slots import average_trainers
from p2pnet.v1.log_pb2 import JobBegin

LONG_STEPS = 10**7  # of a job whose length is not given


def forecast(
    graph: CompiledGraph,
    hosts: Sequence[HostView],
    *,
    batch_size: int,
    step_s: float,
    me: str,
    job: PlannedJob,
) -> dict[str, Any] | None:
    """The value of `rounds` in `p2pnet plan --json`; None if no peer has enough memory.

    Args:
        step_s: the step time measured on one worker of `me`; 0 uses the cost model's estimate.
    """
    size = mode_of(graph).size_of(batch_size, job.kind.tokens)
    flops = [work_of(graph, vnode, size) for vnode in graph.vnodes()]
    parallelism = parallelism_of(graph, size)
    tokens = job.kind.pack_tokens(graph, batch_size)
    able = [
        host
        for group, aggregates in ((hosts, True), (job.volunteers, False))
        for host in group
        if trains_alone(graph, host, tokens, aggregates=aggregates) or host.peer_id == me
    ]
    if not able:
        return None
    one_worker_s = {h.peer_id: sum(compute_ns(each, h) for each in flops) / 1e9 for h in able}
    took_s = {h.peer_id: one_worker_s[h.peer_id] / parallelism.speedup(h.workers) for h in able}
    own = [host for host in hosts if host.peer_id in took_s] or able
    # Assume the same model error on all hosts.
    scale = step_s / one_worker_s.get(me, min(one_worker_s.values())) or 1.0
    scale = job.usual_step_s / median(took_s[host.peer_id] for host in own) or scale
    here_s = took_s.get(me, min(took_s.values())) * scale
    speeds = {peer: batch_size / (seconds * scale) for peer, seconds in took_s.items()}

    work = Workload.of(graph, batch_size, job.samples or LONG_STEPS * batch_size, job.kind)
    # A community draws its trainers, and a swarm takes the fastest.
    chosen = batch_sizes(
        median(speeds.values()), speeds, len(able) if job.in_community else work.slots
    )
    linked = own if job.in_community else [host for host in able if host.peer_id in chosen]
    # For 0, `choose` assumes a home link, as it does for the orchestrator.
    unmeasured = 0 if graph.plans_steps or job.in_community else UNMEASURED_BYTES_PER_S
    trainers = len(able) / (1 + job.replays)
    if job.in_community:
        trainers = average_trainers(len(own), len(able) - len(own), job.replays)
    given = Conditions(
        machines=len(able),
        trainers=max(1.0, trainers),
        speed=fmean(map(speeds.__getitem__, chosen) if work.is_divided else chosen.values()),
        up_bytes_per_s=min(h.up_bytes_per_s or unmeasured for h in linked),
        down_bytes_per_s=min(h.down_bytes_per_s or unmeasured for h in linked),
        has_aggregator=job.in_community,
        gflops=median(host.gflops * host.workers for host in able),
    )
    if job.in_community:
        copies = copy_bytes(graph, len(own) - 1, max(0, job.trusted - len(own)))
        volunteers = [host for host in able if host not in own]
        given = with_trainer_links(replace(given, copy_bytes=copies), volunteers)
    choice = choose(work, given)
    rate = work.samples / choice.seconds
    return {
        "peers": min(len(able), work.slots),
        "step_ms": round(here_s * 1e3, 1),
        "round_s": round(choice.train_s + choice.overhead_s, 1),
        "sharing_s": round(choice.overhead_s, 1),
        "samples_per_s": float(f"{rate:.4g}") if graph.is_packed else round(rate, 1),
        "times": round(rate * here_s / batch_size, 2),
        "steps": choice.steps,
        "trainers": round(choice.trainers, 2),
        "batch": round(choice.batch, 2),
        "machines": choice.machines,
        "speedup": round(choice.speedup, 2),
        "limit": choice.limit,
        "outlook": choice.outlook(len(able)),
        "advice": speed_advice(work, given, choice) if job.samples else "",
        "seconds": round(choice.seconds, 1) if job.samples else None,
        **(_community_json(graph, given, choice, tokens) if job.in_community else {}),
    }


def _community_json(
    graph: CompiledGraph, given: Conditions, choice: Choice, tokens: int
) -> dict[str, Any]:
    volunteer = volunteer_needs(graph, tokens)
    trusted = trusted_needs(graph, math.ceil(choice.trainers), given.copy_bytes, tokens=tokens)
    download_s = distribution_s(volunteer.download_bytes, given) if given.machines > 1 else 0.0
    return {
        "download_s": round(download_s, 1),
        "needs": {"trusted": asdict(trusted), "volunteer": asdict(volunteer)},
    }


def trainer_slots(graph: CompiledGraph, job: JobBegin) -> int:
    """The most peers that can train in one round of a job."""
    return Workload.of(graph, job.batch_size, job.steps * job.batch_size).slots
