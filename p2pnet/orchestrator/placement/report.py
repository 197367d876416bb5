"""The report of `p2pnet plan`: a placement, its reasons, and the peers that slow it down.

An orchestrator with the same view of the swarm makes the same placement, with memory for the
network's largest batch. The step time is predicted for the requested batch size.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, replace
from itertools import islice
from statistics import median_low
from typing import Any, Protocol

from p2pnet import wiring
from p2pnet.graph.community_presets import as_verified
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.data_parallel import Replicas
from p2pnet.graph.default_split import is_splittable, useful_workers, worthwhile_split
from p2pnet.graph.memory import vnode_bytes
from p2pnet.graph.round_needs import least_memory_bytes
from p2pnet.graph.settings import IN_FLIGHT_MAX, OFF, REPLICAS_MAX
from p2pnet.graph.swarm_defaults import exempt_host
from p2pnet.hops.peers import MemberView
from p2pnet.orchestrator.controller_events import MakePlan, Purpose
from p2pnet.orchestrator.controller_state import primaries
from p2pnet.orchestrator.placement.cost_model import (
    USUAL_SAMPLES,
    HostView,
    PlannedJob,
    Prediction,
    Samples,
    compute_ns,
    predict,
    speed_of,
    work_of,
)
from p2pnet.orchestrator.placement.out_of_memory import (
    Shortage,
    SwarmTooSmallError,
    too_large_for_rounds,
)
from p2pnet.orchestrator.placement.packed_report import (
    after_import,
    inner_loop_bytes,
    training_json,
    trains_alone,
)
from p2pnet.orchestrator.placement.parallelism import parallelism_of
from p2pnet.orchestrator.placement.placer import kernel_warning, place, rejected
from p2pnet.orchestrator.placement.planner import PlacementPlanner, hosts_among
from p2pnet.orchestrator.placement.replicas import (
    full_replicas,
    latencies_ns,
    predict_replicated,
    predict_with_replicas,
    vnodes_per_host,
)
from p2pnet.records.policy import SWARM_POLICY, Policy

REJECTED_MAX = 1_000
SLOWS_FACTOR = 1.25  # warn about a peer that makes a step this much longer
_WORTH_S = 0.005
PIPELINE_BATCHES = 4  # micro-batches per shard in a pipelined network; more gain little
_SUSPECTS_MAX = 8  # how many hosts are tested as bottlenecks


class _Forecast(Protocol):
    def __call__(
        self,
        graph: CompiledGraph,
        hosts: Sequence[HostView],
        *,
        batch_size: int,
        step_s: float,
        me: str,
        job: PlannedJob,
    ) -> dict[str, Any] | None:
        """The value of `rounds` in the report; None if no peer has enough memory."""


ROUND_FORECAST: wiring.Hook[_Forecast] = wiring.Hook("round forecast")


def plan_json(
    graph: CompiledGraph,
    members: Sequence[MemberView],
    *,
    batch_size: int,
    me: str = "",
    step_s: float = 0.0,
    hosts: Sequence[HostView] | None = None,
    base: CompiledGraph | None = None,
    samples: Samples = USUAL_SAMPLES,
    policy: Policy = SWARM_POLICY,
    job_samples: int = 0,
) -> dict[str, Any]:
    """The plan as `p2pnet plan --json` prints it; `--help` lists its keys.

    If the network does not fit, the object has `error` and says what is missing.

    Args:
        batch_size: the samples per step for the prediction.
        me: the node that would orchestrate the network.
        step_s: a step time measured on one worker of `me`, for the forecast of rounds; or 0.
        hosts: the members that can host it, if more is known of them than their records say.
        base: an adapter's base model, which is placed first.
        samples: of a packed network.
        policy: in a community, the members beyond `hosts` train in rounds.
        job_samples: how many samples a job in rounds would train; 0: very many.
    """
    able = hosts_among(members)
    hosts = able if hosts is None else hosts
    hosting = {host.peer_id for host in hosts}
    others = [host for host in able if host.peer_id not in hosting]
    in_community = bool(policy.community_id)
    why = "is not trusted" if in_community else "works only for its community"
    samples = replace(samples, tokens=min(samples.tokens, graph.max_length))
    size = batch_size * (samples.tokens or 1)  # the cost model counts a packed network's tokens
    out = [
        {"vnode": None, "peer_id": member.peer_id, "reason": "does not host"}
        for member in members
        if member.alive and not member.hosting
    ]
    out += [{"vnode": None, "peer_id": host.peer_id, "reason": why} for host in others]
    exempt = exempt_host(policy, me if me in hosting else "", min(hosting, default=""))
    planner = PlacementPlanner(graph, me=me, exempt_host=exempt)
    try:
        hosts = hosts if base is None else after_import(base, graph, hosts)
        planned = planner.plan(MakePlan(Purpose.PLACE, {}, ()), hosts, 0.0)
    except SwarmTooSmallError as error:
        problem = {"error": f"{error}{policy.hosts_note}", **asdict(error.shortage)}
        return {"name": graph.name, **problem, "rejected": out}
    replicas = planned.replicas or {}
    placed = primaries(replicas)
    step = predict(graph, hosts, placed, batch_size=size)
    by_id = {host.peer_id: host for host in hosts}
    together = predict_replicated(graph, hosts, replicas, batch_size=size)
    predicted_s = together.step_s if graph.lanes > 1 else step.step_s
    out += [
        {"vnode": vnode, "peer_id": peer_id, "reason": reason}
        for vnode, peer_id, reason in islice(rejected(graph, hosts), REJECTED_MAX)
    ]
    placements = [
        {
            "vnode": vnode,
            "peer_id": peer_id,
            "copies": further,
            "score": step.took_ms[vnode],
            "type": graph.node(vnode).type,
            "group": graph.node(vnode).group,
            "ip_group": by_id[peer_id].ip_group,
            "memory_bytes": vnode_bytes(graph, vnode),
            "step_ms": _ms(compute_ns(work_of(graph, vnode, size), by_id[peer_id]) / 1e9),
        }
        for vnode, (peer_id, *further) in replicas.items()
    ]
    # What decides the network's shape must not depend on the swarm's cores.
    serial = [replace(host, gflops=speed_of(host), workers=1) for host in hosts]
    if graph.rounds and not step_s:
        step_s = predict(graph, serial, placed, batch_size=size).step_s
    training: dict[str, Any] = {}
    if graph.is_packed:
        tokens = samples.pack_tokens(graph, batch_size) if samples.longest else 0
        if graph.rounds and not any(trains_alone(graph, host, tokens) for host in hosts):
            problem = _too_large_for_rounds(graph, hosts, tokens)
            return {"name": graph.name, **problem, "rejected": out}
        training = training_json(graph, hosts, replicas, samples, batch_size)
    verified = as_verified(policy, graph)
    volunteers = others if in_community else []
    replays = verified.repeated * policy.verifiers
    job = PlannedJob(
        job_samples,
        samples,
        training.get("step_s", 0.0),
        replays,
        in_community,
        volunteers,
        len(policy.trusted),
    )
    rounds = None
    if graph.rounds:
        forecast = ROUND_FORECAST.load()
        rounds = forecast(graph, hosts, batch_size=batch_size, step_s=step_s, me=me, job=job)
    if training and rounds:
        training["tokens_per_s"] = round(rounds["samples_per_s"] * samples.tokens, 2)
    return ({"training": training} if training else {}) | {
        "name": graph.name,
        "batch_size": batch_size,
        "placements": placements,
        "rejected": out,
        "predicted": _predicted(step, predicted_s, batch_size)
        | {"pipelined": _pipelined(graph, serial, placed, batch_size, me)},
        "workers": _workers(graph, hosts, replicas, size),
        "copies": list(_with_replicas(graph, hosts, size, batch_size, me)),
        "rounds": rounds,
        "checks": checks_json(verified),
        "warnings": _warnings(graph, hosts, placed, size),
        "kernel_warning": kernel_warning(graph, hosts, placed),
    }


def _workers(
    graph: CompiledGraph, hosts: Sequence[HostView], replicas: Replicas, size: int
) -> dict[str, Any] | None:
    """How many workers of the largest host a training step keeps busy, and how to use more."""
    if not graph.trainable:
        return None
    placed_on = vnodes_per_host(replicas)
    offered = max(host.workers for host in hosts if graph.rounds or host.peer_id in placed_on)
    sharing = min(graph.lanes, full_replicas(replicas))
    step = parallelism_of(graph, max(1, size // sharing), graph.micro_batches // sharing)
    used = step.busy(offered)
    advice = _how_to_use_more(graph, size) if used < min(offered, IN_FLIGHT_MAX) else ""
    return {"used": used, "offered": offered, "advice": advice}


def _how_to_use_more(graph: CompiledGraph, size: int) -> str:
    if graph.staleness:
        return "it would use more without `staleness`"
    if not is_splittable(graph):
        return "splitting its batches would change its results"
    if useful_workers(graph, graph.vnodes(), size) == 1:
        return "its layers are too small for more"
    if graph.is_packed:
        return "a larger --batch-size would use more"
    better = worthwhile_split(graph, size)
    if better > graph.micro_batches and not better % graph.lanes:
        return f"write `micro_batches: {better}` in its spec to use more"
    return "more `micro_batches` in its spec would use more, with more overhead"


def _too_large_for_rounds(
    graph: CompiledGraph, hosts: Sequence[HostView], tokens: int
) -> dict[str, Any]:
    needed = least_memory_bytes(graph, tokens, aggregates=True)
    missing = min(inner_loop_bytes(graph, h, tokens) - h.memory_free_bytes for h in hosts)
    error = too_large_for_rounds(graph, hosts, tokens)
    return {"error": error, **asdict(Shortage(missing, 1, needed))}


def checks_json(graph: CompiledGraph) -> dict[str, Any] | None:
    """The share of recomputed steps, and the chance of missing wrong ones; None if unverified."""
    if graph.check_mode == OFF:
        return None
    unseen = {str(lies): round((1 - graph.repeated) ** lies, 4) for lies in (1, 10, 100)}
    return {"repeated": round(graph.repeated, 4), "unseen": unseen}


def _with_replicas(
    graph: CompiledGraph, hosts: Sequence[HostView], size: int, batch_size: int, me: str
) -> Iterator[dict[str, Any]]:
    """The step time with 1, 2, 4, ... replicas, up to the number of shards and hosts."""
    for power in range(min(graph.lanes, len(hosts), REPLICAS_MAX).bit_length()):
        try:
            found = predict_with_replicas(graph, hosts, 2**power, batch_size=size, me=me)
        except SwarmTooSmallError:
            return
        if found.count < 2**power:
            return
        yield {
            "copies": 2**power,
            "step_ms": _ms(found.step_s),
            "exchange_ms": _ms(found.exchange_s),
            "samples_per_s": round(batch_size / found.step_s, 1),
        }


def _predicted(step: Prediction, step_s: float, batch_size: int) -> dict[str, Any]:
    edge = step.slowest_edge
    return {
        "step_ms": _ms(step_s),
        "samples_per_s": round(batch_size / step_s, 1),
        "path": list(step.path),
        "slowest_host": {"peer_id": step.slowest_host, "ms": _ms(step.slowest_host_s)},
        "slowest_edge": edge and {"from": edge[0], "to": edge[1], "ms": _ms(edge[2])},
        "busiest_host": {"peer_id": step.busiest_host, "ms": _ms(step.busiest_s)},
    }


def _pipelined(
    graph: CompiledGraph,
    hosts: Sequence[HostView],
    placed: Mapping[str, str],
    batch_size: int,
    me: str,
) -> dict[str, Any] | None:
    """Suggests more micro-batches if pipelining them makes a step clearly shorter.

    Returns None also if results would change beyond rounding, or a host would lack memory.
    """
    parts = PIPELINE_BATCHES * graph.lanes
    if graph.is_packed or not is_splittable(graph) or graph.batch_max % parts:
        return None
    if graph.micro_batches >= parts:
        return None
    step = predict(graph, hosts, placed, batch_size=batch_size)
    if graph.lanes == 1:
        parted, adds_ns = replace(graph, micro_batches=parts), latencies_ns(hosts, me)
        try:
            placed = place(parted, hosts, adds_ns=adds_ns)
        except SwarmTooSmallError:
            return None
    found = predict(graph, hosts, placed, batch_size=batch_size, micro_batches=parts)
    if not _is_clearly_slower(step.step_s, found.step_s):
        return None
    return {"micro_batches": parts, "step_ms": _ms(found.step_s)}


def _warnings(
    graph: CompiledGraph, hosts: Sequence[HostView], placed: Mapping[str, str], batch_size: int
) -> list[dict[str, Any]]:
    """Warns of peers that are needed for their memory but slow the network down, worst first."""
    step_s, found = predict(graph, hosts, placed, batch_size=batch_size).step_s, []
    suspects = list(dict.fromkeys(placed.values()))[:_SUSPECTS_MAX]
    for host in hosts:
        if host.peer_id in suspects and (others := [peer for peer in hosts if peer is not host]):
            usual = [*others, _made_typical(host, others)]
            other_s = predict(graph, usual, placed, batch_size=batch_size).step_s
            if _is_clearly_slower(step_s, other_s):
                found.append((other_s, host.peer_id, _describe(host)))
    return [
        {
            "peer_id": peer_id,
            "step_ms_without": _ms(other_s),
            "factor": round(step_s / other_s, 2),
            "text": f"peer {peer_id} ({description}) makes a step {step_s / other_s:.1f} times "
            f"as long: {step_s * 1e3:.0f} ms, and {other_s * 1e3:.0f} ms with a peer like the "
            "others in its place",
        }
        for other_s, peer_id, description in sorted(found)
    ]


def _is_clearly_slower(step_s: float, other_s: float) -> bool:
    return step_s >= max(SLOWS_FACTOR * other_s, other_s + _WORTH_S)


def _made_typical(host: HostView, others: Sequence[HostView]) -> HostView:
    """The same host with the others' median speed and load, and the latencies of the idlest."""
    near = min(others, key=lambda other: (other.vnodes, other.peer_id))
    return replace(
        host,
        gflops=median_low([speed_of(other) for other in others]),
        vnodes=median_low([other.vnodes for other in others]),
        coordinate=near.coordinate,
    )


def _describe(host: HostView) -> str:
    speed = f"{host.gflops:.3g} GFLOP/s" if host.gflops else "speed not measured yet"
    return speed + (f", with {host.vnodes} VNodes already" if host.vnodes else "")


def _ms(seconds: float) -> float:
    return round(seconds * 1e3, 3)
