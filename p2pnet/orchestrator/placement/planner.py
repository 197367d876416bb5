"""Plans a network's placement and replicas for its controller. Sans-I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import fields, replace

from p2pnet.errors import UsageError
from p2pnet.graph.attestations import STEPS_CHARS
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.data_parallel import Replicas, others
from p2pnet.graph.settings import ALL, AUTO, OFF
from p2pnet.hops.peers import MemberView
from p2pnet.orchestrator.controller_events import MakePlan, Planned, Purpose
from p2pnet.orchestrator.controller_state import primaries
from p2pnet.orchestrator.placement.cost_model import HostView, batch_size_of, speed_of, usual_batch
from p2pnet.orchestrator.placement.host_memory import memory_by_host, with_memory_freed
from p2pnet.orchestrator.placement.out_of_memory import SwarmTooSmallError
from p2pnet.orchestrator.placement.placer import place
from p2pnet.orchestrator.placement.rebalance import Rebalancer
from p2pnet.orchestrator.placement.replicas import (
    NO_LIMITS,
    add_replicas,
    fastest_replication,
    full_replicas,
    latencies_ns,
    place_replicas,
    replica_count,
    vnodes_per_host,
)
from p2pnet.v1.records_pb2 import Limits

MEASURED_S = 3600.0  # how long a measured step time for a number of replicas stays valid
MUCH_FASTER = 4.0  # such a host, a GPU among CPUs, is worth verifying within a tolerance


class PlacementPlanner:
    """Plans placements for one network; the available hosts are passed in each time.

    Args:
        limits: the owner's limits; the number of hosts includes those of all replicas.
        me: this node. Networks are placed near it, and it hosts a replica during a dispute.
        exempt_host: a host that does the latter instead, and that may train without a verifier.
    """

    def __init__(
        self,
        graph: CompiledGraph,
        *,
        limits: Limits = NO_LIMITS,
        me: str = "",
        exempt_host: str = "",
    ) -> None:
        self._graph = graph
        self._me, self._exempt_host = me, exempt_host
        self._limits = limits
        self._rebalancer = Rebalancer(graph, batch_size=usual_batch(graph), limits=limits)
        # By number of replicas: when the step time was last measured, and seconds per sample.
        self._measured: dict[int, tuple[float, float]] = {}

    def plan(self, request: MakePlan, hosts: Sequence[HostView], now: float) -> Planned:
        """Makes the requested plan; `hosts` are those that are eligible at `now`.

        Raises:
            UsageError: the network does not fit; the message says why.
        """
        step_s, predictions = request.pace
        if samples := batch_size_of(self._graph, predictions):
            self._measured[full_replicas(request.current)] = now, step_s / samples
        self._measured = {n: at for n, at in self._measured.items() if now - at[0] < MEASURED_S}
        if request.purpose is Purpose.IMPROVE:
            return self._improve(request, hosts, now)
        if self._graph.in_rows:
            replicas = self._rows(request, hosts)
        elif self._starts_on_exempt_host(request) and (own := self._on_exempt_host(request, hosts)):
            replicas = own
        else:
            placed = place(
                self._graph,
                self._freed(request, hosts),
                current=primaries(request.current),
                hosts_min=self._limits.hosts_min,
                hosts_max=self._limits.hosts_max,
                adds_ns=latencies_ns(hosts, self._me),
            )
            replicas = self._with_replicas(request, hosts, placed)
        is_first = not request.current and not request.probe  # later, fewer hosts beat none
        if is_first and len(vnodes_per_host(replicas)) < self._limits.hosts_min:
            raise UsageError(
                f"it must start on at least {self._limits.hosts_min} hosts, but only "
                f"{len(vnodes_per_host(replicas))} can take VNodes now: add peers, or ask for fewer"
            )
        return Planned(request.purpose, replicas)

    def _starts_on_exempt_host(self, request: MakePlan) -> bool:
        """Verified rounds start from a commit of the network's hosts, which nobody verifies."""
        is_first = not request.current and self._limits.hosts_min <= 1
        return is_first and self._graph.round_check != OFF

    def _on_exempt_host(self, request: MakePlan, hosts: Sequence[HostView]) -> Replicas | None:
        """Places a single replica on the host that needs no verifier, if it fits there."""
        if exempt := [host for host in hosts if host.peer_id == self._exempt_host]:
            with suppress(SwarmTooSmallError):
                return self._rows_on(request, exempt)
        return None

    def _improve(self, request: MakePlan, hosts: Sequence[HostView], now: float) -> Planned:
        """Plans a better placement, or the same one with lost replicas replaced.

        Replacements wait for this periodic search. A claim pauses the network and stays in its log
        forever, while a missing replica only costs a rollback to the last commit, and only if the
        VNode's other host dies.
        """
        if self._graph.in_rows:
            replicas = self._rows(request, hosts)
            more = replica_count(replicas) - replica_count(request.current)
            why = ""
            if self._graph.checked != OFF and _fewer_fingerprints(request, hosts, replicas):
                why = "hosts with identical rounding, for exact verification"
            elif more > 0:
                why = "another replica"
            elif more < 0 and self._graph.replicas == AUTO:
                why = "a replica costs more time than it saves, or its host is needed elsewhere"
            return Planned(request.purpose, replicas if why else None, why)
        current = primaries(request.current)
        move = self._rebalancer.improve(hosts, current, now)
        if move is not None:
            replicas = self._with_replicas(request, hosts, move.placement)
            return Planned(request.purpose, replicas, move.reason)
        there = dict.fromkeys(host.peer_id for host in hosts)
        if all(peer in there for peer in current.values()):
            replicas = self._with_replicas(request, hosts, current)
            missing = sorted(v for v in replicas if len(replicas[v]) > len(request.current[v]))
            if missing and replica_count(replicas) > replica_count(request.current):
                reason = f"a replica for {missing[0]}" + (", and others" if missing[1:] else "")
                return Planned(request.purpose, replicas, reason)
        return Planned(request.purpose, None)

    def _with_replicas(
        self, request: MakePlan, hosts: Sequence[HostView], placed: Mapping[str, str]
    ) -> Replicas:
        """Adds replicas to the placement of a network with one data-parallel shard."""
        hosts_max = self._limits.hosts_max
        return add_replicas(
            self._graph, hosts, placed, current=request.current, hosts_max=hosts_max
        )

    def _rows(self, request: MakePlan, hosts: Sequence[HostView]) -> Replicas:
        able = self._freed(request, hosts)
        if self._graph.checked == OFF:
            return self._rows_on(request, able)
        # Prefer hosts with identical rounding, then hosts that at least keep replicas identical.
        # Hosts claim their own fingerprints, so a minority must not win all replicas that way.
        comparable = alike(able, steps_only=True)
        exact = alike(comparable)
        fastest, fastest_exact = (max(map(speed_of, g), default=0) for g in (comparable, exact))
        is_enough = 2 * len(exact) > len(comparable) and fastest < MUCH_FASTER * fastest_exact
        groups = [exact, comparable] if is_enough else [comparable]
        if request.disputed:
            for group in groups:
                if (outcome := self._with_own_replica(request, group)) is not None:
                    return outcome
        alone: Replicas | None = None
        problems: list[SwarmTooSmallError] = []
        for group in groups:
            try:
                found = self._rows_on(request, group)
            except SwarmTooSmallError as error:
                problems.append(error)
                continue
            if full_replicas(found) > 1 or (request.disputed and not self._exempt_host):
                return found
            alone = alone or found
        if own := self._on_exempt_host(request, able):
            return own
        if alone is None:
            raise problems[0]
        if self._graph.checked == ALL:
            raise UsageError(
                f"{self._graph.name} has check: all, which needs two replicas on machines that "
                f"can verify each other, but only one fits on the {len(able)} available: add "
                "peers, or accept unverified results with check: off"
            )
        return alone

    def _rows_on(self, request: MakePlan, able: Sequence[HostView]) -> Replicas:
        graph, current, limits, me = self._graph, request.current, self._limits, self._me
        if graph.replicas != AUTO:
            return place_replicas(graph, able, current=current, limits=limits, me=me)
        size = batch_size_of(graph, request.pace[1])
        steps_s = {count: each_s * size for count, (_, each_s) in self._measured.items() if size}
        return fastest_replication(
            graph, able, current=current, limits=limits, me=me, batch_size=size, measured_s=steps_s
        ).replicas

    def _with_own_replica(self, request: MakePlan, hosts: Sequence[HostView]) -> Replicas | None:
        """Places one replica on the referee, whose results are trusted, and one on other hosts.

        Returns None if the referee lacks the memory, or there are no other hosts.
        """
        referee = self._exempt_host or self._me
        mine = [host for host in hosts if host.peer_id == referee]
        rest = [host for host in hosts if host.peer_id != referee]
        if not mine or self._limits.hosts_max == 1:
            return None
        try:
            place(self._graph, mine)
            first = {vnode: peers[:1] for vnode, peers in request.current.items()}
            limits = Limits(hosts_max=max(0, self._limits.hosts_max - 1))
            found = place_replicas(self._graph, rest, current=first, limits=limits)
        except SwarmTooSmallError:
            return None
        return {vnode: (peers[0], referee) for vnode, peers in found.items()}

    def with_probed_memory(
        self, request: MakePlan, hosts: Sequence[HostView], rooms: Mapping[str, int]
    ) -> list[HostView]:
        """The hosts with their free memory updated from the probes' replies.

        Member records may predate the latest allocations and releases. For hosts that were not
        probed, the memory of this network's VNodes gives an upper bound.
        """
        taken = memory_by_host(self._graph, _each(request.current), hosts)

        def free(host: HostView) -> int:
            if host.peer_id in rooms:
                return rooms[host.peer_id] - taken[host.peer_id]
            known = host.memory_bytes - taken[host.peer_id]
            return min(host.memory_free_bytes, known)

        return [replace(host, memory_free_bytes=free(host)) for host in hosts]

    def _freed(self, request: MakePlan, hosts: Sequence[HostView]) -> list[HostView]:
        """The hosts as if this network's further replicas, which may move, used no memory."""
        return with_memory_freed(self._graph, hosts, _each(others(request.current)))


def _each(replicas: Replicas) -> list[tuple[str, str]]:
    """All (VNode, host) pairs."""
    return [(vnode, peer) for vnode, peers in replicas.items() for peer in peers]


def alike(hosts: Sequence[HostView], *, steps_only: bool = False) -> list[HostView]:
    """The largest group of hosts with one fingerprint, plus those with none yet.

    `steps_only` compares only the optimizer's rounding, which keeps replicas identical.
    """
    chars = STEPS_CHARS if steps_only else None
    groups = Counter(host.fingerprint[:chars] for host in hosts if host.fingerprint)
    most = max(groups.items(), key=lambda item: (item[1], item[0]), default=("", 0))[0]
    return [host for host in hosts if host.fingerprint[:chars] in ("", most)]


def _fewer_fingerprints(request: MakePlan, hosts: Sequence[HostView], replicas: Replicas) -> bool:
    """Whether a placement's hosts have fewer distinct fingerprints than the current one's."""
    kinds = {host.peer_id: host.fingerprint for host in hosts if host.fingerprint}

    def count_kinds(replicas: Replicas) -> tuple[int, int]:
        found = {kinds[peer] for _, peer in _each(replicas) if peer in kinds}
        return len({kind[:STEPS_CHARS] for kind in found}), len(found)

    return count_kinds(replicas) < count_kinds(request.current)


def unplanned(purpose: Purpose, error: UsageError, hosts: int, usable: int, note: str) -> Planned:
    """The result of a failed plan; `hosts` and `usable` count live and eligible hosts.

    `note` is the policy's `hosts_note`.
    """
    reason = f"{error}{note}"
    if hosts and not usable:
        reason = (
            f"all {hosts} peers that host VNodes have recently refused or failed; "
            "they will be retried shortly"
        )
    return Planned(purpose, None, reason)


def hosts_among(members: Sequence[MemberView]) -> list[HostView]:
    """The live members that host VNodes."""
    return [host_view(member) for member in members if member.alive and member.hosting]


def host_view(member: MemberView) -> HostView:
    """Converts a member to the cost model's view."""
    return HostView(
        **{key.name: getattr(member, key.name) for key in fields(HostView) if key.name != "shared"}
    )
