"""Makes the placement plans for the conductor, and the report of `p2pnet plan`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import fields, replace
from itertools import islice
from statistics import median_low
from typing import Any

from p2pnet.errors import UsageError
from p2pnet.features.diloco.forecast import forecast
from p2pnet.graph.attestations import STEPS_CHARS
from p2pnet.graph.catalogue.components import GIVEN_GRADIENT, neighbour_of
from p2pnet.graph.catalogue.losses_and_optimizers import IGNORED
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.data_parallel import Copies, others
from p2pnet.graph.draft import ALL, AUTO, CHAIN, OFF, REPLICAS_MAX
from p2pnet.hops.peers import MemberView
from p2pnet.orchestrator.controller_events import MakePlan, Planned, Purpose
from p2pnet.orchestrator.placement.cost_model import (
    HostView,
    Prediction,
    compute_ns,
    memory_by_host,
    predict,
    speed_of,
    work_of,
)
from p2pnet.orchestrator.placement.out_of_memory import SwarmTooSmallError
from p2pnet.orchestrator.placement.placer import kernel_warning, place, rejected
from p2pnet.orchestrator.placement.rebalance import Rebalancer
from p2pnet.orchestrator.placement.replicas import (
    NO_LIMITS,
    choose,
    complete,
    count,
    fastest,
    latencies_ns,
    rows,
    shared,
    users,
    with_copies,
)
from p2pnet.v1.records_pb2 import Limits

MEASURED_S = 3600.0  # for so long it counts how fast steps were with another number of copies


class PlacementPlanner:
    """Plans for one network; the available hosts are given each time.

    Args:
        limits: the owner's, also for the number of hosts, standbys included.
        me: this node: networks are placed near it, and it computes a copy itself while hosts have
            different results.
    """

    def __init__(self, graph: CompiledGraph, *, limits: Limits = NO_LIMITS, me: str = "") -> None:
        self._graph = graph
        self._me = me
        self._limits = limits
        self._rebalancer = Rebalancer(graph, batch_size=graph.batch_max, limits=limits)
        # By number of copies: when steps with them were last measured, and seconds a sample.
        self._measured: dict[int, tuple[float, float]] = {}

    def plan(self, request: MakePlan, hosts: Sequence[HostView], now: float) -> Planned:
        """Makes the requested plan; `hosts` are those that may be used at `now`.

        Raises:
            UsageError: the network does not fit; the message says why.
        """
        step_s, samples = request.pace
        if samples:
            self._measured[complete(request.current)] = now, step_s / samples
        self._measured = {
            copies: (at, each_s)
            for copies, (at, each_s) in self._measured.items()
            if now - at < MEASURED_S
        }
        if request.purpose is Purpose.IMPROVE:
            return self._improve(request, hosts, now)
        if self._graph.in_rows:
            copies = self._rows(request, hosts)
        else:
            placed = place(
                self._graph,
                self._freed(request, hosts),
                batch_size=self._graph.batch_max,
                current=_first(request.current),
                hosts_min=self._limits.hosts_min,
                hosts_max=self._limits.hosts_max,
                adds_ns=latencies_ns(hosts, self._me),
            )
            copies = self._with_copies(request, hosts, placed)
        is_first = not request.current and not request.probe  # later, fewer are better than none
        if is_first and len(users(copies)) < self._limits.hosts_min:
            raise UsageError(
                f"it is to begin on {self._limits.hosts_min} hosts at least, and only "
                f"{len(users(copies))} can take a part of it now: add peers, or ask for fewer"
            )
        return Planned(request.purpose, copies)

    def _improve(self, request: MakePlan, hosts: Sequence[HostView], now: float) -> Planned:
        """A better placement; or the same one with replacements for lost standbys.

        Replacements wait for this periodic search: a claim stops the network for a moment and
        stays in its log forever, while a missing standby only costs the way back to the last
        cut, and only if its VNode's host dies.
        """
        if self._graph.in_rows:
            copies = self._rows(request, hosts)
            more = count(copies) - count(request.current)
            why = ""
            if self._graph.checked != OFF and _more_alike(request, hosts, copies):
                why = "hosts that round alike, to check each other"
            elif more > 0:
                why = "another copy"
            elif more < 0 and self._graph.replicas == AUTO:
                why = "a copy costs more time than it saves, or makes way for other networks"
            return Planned(request.purpose, copies if why else None, why)
        current = _first(request.current)
        move = self._rebalancer.improve(hosts, current, now)
        if move is not None:
            copies = self._with_copies(request, hosts, move.placement)
            return Planned(request.purpose, copies, move.reason)
        there = dict.fromkeys(host.peer_id for host in hosts)
        if all(peer in there for peer in current.values()):
            copies = self._with_copies(request, hosts, current)
            missing = sorted(v for v in copies if len(copies[v]) > len(request.current[v]))
            if missing and count(copies) > count(request.current):
                reason = f"a copy for {missing[0]}" + (", and others" if missing[1:] else "")
                return Planned(request.purpose, copies, reason)
        return Planned(request.purpose, None)

    def _with_copies(
        self, request: MakePlan, hosts: Sequence[HostView], placed: Mapping[str, str]
    ) -> Copies:
        """A placement with further copies, if the network has one lane."""
        able = {host.peer_id: host for host in hosts if host.copies}
        if not all(peer in able for peer in placed.values()):
            # An earlier version would not send what another copy lacks.
            return {vnode: (host,) for vnode, host in placed.items()}
        there, hosts_max = list(able.values()), self._limits.hosts_max
        return choose(self._graph, there, placed, current=request.current, hosts_max=hosts_max)

    def _rows(self, request: MakePlan, hosts: Sequence[HostView]) -> Copies:
        able = self._freed(request, [host for host in hosts if host.copies])
        if self._graph.checked == OFF:
            return self._rows_on(request, able)
        # Hosts that round alike check each other best; else those that keep copies equal.
        # Fingerprints are the hosts' own claims: a minority must not get all copies by one.
        comparable = alike(able, steps_only=True)
        exact = alike(comparable)
        groups = [exact, comparable] if 2 * len(exact) > len(comparable) else [comparable]
        if request.disputed:
            for group in groups:
                if (judged := self._judged(request, group)) is not None:
                    return judged
        alone: Copies | None = None
        problem: SwarmTooSmallError | None = None
        for group in groups:
            try:
                found = self._rows_on(request, group)
            except SwarmTooSmallError as error:
                problem = problem or error
                continue
            if complete(found) > 1 or request.disputed:
                return found
            alone = alone or found
        if alone is None:
            assert problem is not None
            raise problem
        if self._graph.checked == ALL:
            raise UsageError(
                f"{self._graph.name} has check: all, which needs two copies on machines that can "
                f"check each other, but only one fits on the {len(able)} there are: add peers"
            )
        return alone

    def _rows_on(self, request: MakePlan, able: Sequence[HostView]) -> Copies:
        if self._graph.replicas == AUTO:
            samples = request.pace[1]
            measured = self._measured.items() if samples else ()
            return fastest(
                self._graph,
                able,
                current=request.current,
                limits=self._limits,
                me=self._me,
                batch_size=samples,
                measured_s={copies: each_s * samples for copies, (_, each_s) in measured},
            ).copies
        limits, me = self._limits, self._me
        return rows(self._graph, able, current=request.current, limits=limits, me=me)

    def _judged(self, request: MakePlan, hosts: Sequence[HostView]) -> Copies | None:
        """A copy on this node, whose results are sure to be right, and one on others.

        None: this node has no room for it, or there are no others.
        """
        mine = [host for host in hosts if host.peer_id == self._me]
        rest = [host for host in hosts if host.peer_id != self._me]
        if not mine or self._limits.hosts_max == 1:
            return None
        try:
            place(self._graph, mine, batch_size=self._graph.batch_max)
            first = {vnode: peers[:1] for vnode, peers in request.current.items()}
            limits = Limits(hosts_max=max(0, self._limits.hosts_max - 1))
            found = rows(self._graph, rest, current=first, limits=limits)
        except SwarmTooSmallError:
            return None
        return {vnode: (peers[0], self._me) for vnode, peers in found.items()}

    def with_probed_memory(
        self, request: MakePlan, hosts: Sequence[HostView], rooms: Mapping[str, int]
    ) -> list[HostView]:
        """The hosts with the memory that they have just said to have for this network.

        Their adverts may be from before they got VNodes, or gave them up. Of those that have said
        nothing, at least what they host of this network is known.
        """
        taken = memory_by_host(self._graph, _each(request.current))

        def free(host: HostView) -> int:
            if host.peer_id in rooms:
                return rooms[host.peer_id] - taken[host.peer_id]
            known = host.memory_bytes - taken[host.peer_id]
            return min(host.memory_free_bytes, known)

        return [replace(host, memory_free_bytes=free(host)) for host in hosts]

    def _freed(self, request: MakePlan, hosts: Sequence[HostView]) -> list[HostView]:
        """The hosts with the memory of further copies of this network freed, which may move."""
        taken = memory_by_host(self._graph, _each(others(request.current)))
        return [
            replace(host, memory_free_bytes=host.memory_free_bytes + taken[host.peer_id])
            for host in hosts
        ]


def _first(copies: Copies) -> dict[str, str]:
    return {vnode: peers[0] for vnode, peers in copies.items()}


def _each(copies: Copies) -> list[tuple[str, str]]:
    """Every VNode with each of its hosts."""
    return [(vnode, peer) for vnode, peers in copies.items() for peer in peers]


def alike(hosts: Sequence[HostView], *, steps_only: bool = False) -> list[HostView]:
    """The largest group of hosts that round alike, and those of which that is not known yet.

    `steps_only`: sums may differ, but copies of a VNode stay equal.
    """
    chars = STEPS_CHARS if steps_only else None
    groups = Counter(host.fingerprint[:chars] for host in hosts if host.fingerprint)
    most = max(groups.items(), key=lambda item: (item[1], item[0]), default=("", 0))[0]
    return [host for host in hosts if host.fingerprint[:chars] in ("", most)]


def _more_alike(request: MakePlan, hosts: Sequence[HostView], copies: Copies) -> bool:
    """Whether a placement is on hosts of fewer kinds than the present one."""
    kinds = {host.peer_id: host.fingerprint for host in hosts if host.fingerprint}

    def count_kinds(copies: Copies) -> tuple[int, int]:
        found = {kinds[peer] for _, peer in _each(copies) if peer in kinds}
        return len({kind[:STEPS_CHARS] for kind in found}), len(found)

    return count_kinds(copies) < count_kinds(request.current)


def unplanned(purpose: Purpose, error: UsageError, hosts: int, usable: int) -> Planned:
    """The answer without a plan, and its reason, from the numbers of living and usable hosts."""
    reason = str(error)
    if hosts and not usable:
        reason = (
            f"all {hosts} peers that host VNodes have refused or failed lately; "
            "they are asked again in a while"
        )
    return Planned(purpose, None, reason)


# The report of `p2pnet plan`: a placement, its reasons, and the peers that slow it down
#
# An orchestrator with the same view makes the same placement, with memory for the largest batches
# that the network may train with; the step is predicted for the requested batch size.

REJECTED_MAX = 1_000
SLOWS_FACTOR = 1.25  # warn about a peer that makes a step this much longer
_WORTH_S = 0.005
PARTS = 4  # micro-batches for each lane of a network that is cut: more save little
_SUSPECTS_MAX = 8  # how many hosts are tried with others in their place


def host_view(member: MemberView) -> HostView:
    """A member as placement sees it."""
    return HostView(*(getattr(member, each.name) for each in fields(HostView)))


def plan_json(
    graph: CompiledGraph,
    members: Sequence[MemberView],
    *,
    batch_size: int,
    me: str = "",
    step_s: float = 0.0,
) -> dict[str, Any]:
    """The plan as `p2pnet plan --json` prints it; `--help` has its keys.

    Args:
        batch_size: samples per step, for which the time is predicted.
        me: the node that would orchestrate it.
        step_s: see `forecast`.

    If the network does not fit, the object has `error` and what is missing.
    """
    hosts = [host_view(member) for member in members if member.alive and member.hosting]
    out = [
        {"vnode": None, "peer_id": member.peer_id, "reason": "does not host"}
        for member in members
        if member.alive and not member.hosting
    ]
    try:
        planned = PlacementPlanner(graph, me=me).plan(MakePlan(Purpose.PLACE, {}, ()), hosts, 0.0)
    except SwarmTooSmallError as error:
        return {
            "name": graph.name,
            "error": str(error),
            "memory_missing_bytes": error.memory_missing_bytes,
            "peers_missing": error.peers_missing,
            "peer_bytes": error.peer_bytes,
            "batch_max": error.batch_max,
            "rejected": out,
        }
    copies = planned.copies or {}
    placed = _first(copies)
    step = predict(graph, hosts, placed, batch_size=batch_size)
    together = shared(graph, hosts, copies, batch_size=batch_size)
    step_s = together.step_s if graph.lanes > 1 else step.step_s
    out += [
        {"vnode": vnode, "peer_id": peer_id, "reason": reason}
        for vnode, peer_id, reason in islice(rejected(graph, hosts), REJECTED_MAX)
    ]
    return {
        "name": graph.name,
        "batch_size": batch_size,
        "placements": _placements(graph, hosts, copies, step, batch_size),
        "rejected": out,
        "predicted": _predicted(step, step_s, batch_size)
        | {"pipelined": _pipelined(graph, hosts, placed, step, batch_size, me)},
        "copies": _with_copies(graph, hosts, batch_size, me),
        "rounds": forecast(graph, hosts, batch_size=batch_size, step_s=step_s, me=me),
        "checks": checks_json(graph),
        "warnings": _warnings(graph, hosts, placed, step, batch_size),
        "kernel_warning": kernel_warning(graph, hosts, placed),
    }


def checks_json(graph: CompiledGraph) -> dict[str, Any] | None:
    """What it costs to check the network, and what goes unseen nevertheless; None: it is not."""
    if graph.check_mode == OFF:
        return None
    unseen = {str(lies): round((1 - graph.repeated) ** lies, 4) for lies in (1, 10, 100)}
    return {"repeated": round(graph.repeated, 4), "unseen": unseen}


def _placements(
    graph: CompiledGraph,
    hosts: Sequence[HostView],
    copies: Copies,
    step: Prediction,
    batch_size: int,
) -> list[dict[str, Any]]:
    by_id = {host.peer_id: host for host in hosts}
    return [
        {
            "vnode": vnode,
            "peer_id": peer_id,
            "copies": further,
            "score": step.took_ms[vnode],
            "type": graph.node(vnode).type,
            "group": graph.node(vnode).group,
            "ip_group": by_id[peer_id].ip_group,
            "memory_bytes": graph.memory_bytes(vnode),
            "step_ms": _ms(compute_ns(work_of(graph, vnode, batch_size), by_id[peer_id]) / 1e9),
        }
        for vnode, (peer_id, *further) in copies.items()
    ]


def _with_copies(
    graph: CompiledGraph, hosts: Sequence[HostView], batch_size: int, me: str
) -> list[dict[str, Any]]:
    """A step's duration with 1, 2, 4, ... copies, as far as lanes and hosts go."""
    able, rows_of, copies = [host for host in hosts if host.copies], list[dict[str, Any]](), 1
    while able and copies <= min(graph.lanes, len(able), REPLICAS_MAX):
        try:
            found = with_copies(graph, able, copies, batch_size=batch_size, me=me)
        except SwarmTooSmallError:  # some hosts run an earlier version, without copies
            break
        if found.count < copies:
            break
        rows_of.append(
            {
                "copies": copies,
                "step_ms": _ms(found.step_s),
                "exchange_ms": _ms(found.exchange_s),
                "samples_per_s": round(batch_size / found.step_s, 1),
            }
        )
        copies *= 2
    return rows_of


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
    step: Prediction,
    batch_size: int,
    me: str,
) -> dict[str, Any] | None:
    """A step with more micro-batches, if that is clearly shorter: more hosts may be worth it then.

    None, too, if results would differ by more than their last bits, or a host need more memory.
    """
    parts = PARTS * graph.lanes
    if not _adds_up(graph) or graph.batch_max % parts:
        return None
    if graph.lanes == 1:
        parted, adds_ns = replace(graph, micro_batches=parts), latencies_ns(hosts, me)
        try:
            placed = place(parted, hosts, batch_size=graph.batch_max, adds_ns=adds_ns)
        except SwarmTooSmallError:
            return None
    found = predict(graph, hosts, placed, batch_size=batch_size, micro_batches=parts)
    if step.step_s < max(SLOWS_FACTOR * found.step_s, found.step_s + _WORTH_S):
        return None
    return {"micro_batches": parts, "step_ms": _ms(found.step_s)}


def _adds_up(graph: CompiledGraph) -> bool:
    """Whether a batch has the gradients of its micro-batches, added up."""
    loss = graph.loss
    return (
        graph.learning == CHAIN
        and loss.type != GIVEN_GRADIENT
        and not loss.config.get("weight")
        and loss.config.get("ignore_index", IGNORED) == IGNORED
        and not any("running_mean" in it.buffers or neighbour_of(it.type) for it in graph.nodes)
    )


def _warnings(
    graph: CompiledGraph,
    hosts: Sequence[HostView],
    placed: Mapping[str, str],
    step: Prediction,
    batch_size: int,
) -> list[dict[str, Any]]:
    """Peers whose memory is needed, and that slow the whole network down; the worst first."""
    found = []
    for peer_id in list(dict.fromkeys(placed.values()))[:_SUSPECTS_MAX]:
        others = [host for host in hosts if host.peer_id != peer_id]
        if not others:
            continue
        usual = [_like(host, others) if host.peer_id == peer_id else host for host in hosts]
        other_s = predict(graph, usual, placed, batch_size=batch_size).step_s
        if step.step_s >= SLOWS_FACTOR * other_s and step.step_s - other_s >= _WORTH_S:
            found.append((other_s, peer_id))
    host_of = {host.peer_id: host for host in hosts}
    return [
        {
            "peer_id": peer_id,
            "step_ms_without": _ms(other_s),
            "factor": round(step.step_s / other_s, 2),
            "text": (
                f"peer {peer_id} ({_describe(host_of[peer_id])}) makes a step "
                f"{step.step_s / other_s:.1f} times as long: {step.step_s * 1e3:.0f} ms, and "
                f"{other_s * 1e3:.0f} ms with a peer like the others in its place"
            ),
        }
        for other_s, peer_id in sorted(found)
    ]


def _like(host: HostView, others: Sequence[HostView]) -> HostView:
    """The host with typical speed and load, and the coordinate of an idle other host."""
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
