"""Makes the placement plans for the conductor, and the report of `p2pnet plan`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import fields, replace

from p2pnet.errors import UsageError
from p2pnet.graph.attestations import STEPS_CHARS
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.data_parallel import Copies, others
from p2pnet.graph.draft import ALL, AUTO, OFF
from p2pnet.hops.peers import MemberView
from p2pnet.orchestrator.controller_events import MakePlan, Planned, Purpose
from p2pnet.orchestrator.controller_state import primaries
from p2pnet.orchestrator.placement.cost_model import (
    HostView,
    memory_by_host,
    with_memory_freed,
)
from p2pnet.orchestrator.placement.out_of_memory import SwarmTooSmallError
from p2pnet.orchestrator.placement.placer import place
from p2pnet.orchestrator.placement.rebalance import Rebalancer
from p2pnet.orchestrator.placement.replicas import (
    NO_LIMITS,
    choose,
    complete,
    count,
    fastest,
    latencies_ns,
    rows,
    users,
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
                current=primaries(request.current),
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
        current = primaries(request.current)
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
        return with_memory_freed(self._graph, hosts, _each(others(request.current)))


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


def host_view(member: MemberView) -> HostView:
    """A member as placement sees it."""
    return HostView(*(getattr(member, each.name) for each in fields(HostView)))
