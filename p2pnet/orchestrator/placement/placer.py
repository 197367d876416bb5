"""Assigns the VNodes of a network to hosts, for pipeline parallelism. Sans-I/O.

The placement with the shortest predicted step (`cost_model`) wins, and VNodes then stay put. The
search tries a single host, or else the fewest that have enough memory or that the owner asks for.
It tries more hosts only with micro-batches, since only then do they compute concurrently. Each host
gets a contiguous run of the graph, with boundaries where little data crosses.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import groupby

from p2pnet.base.keys import short
from p2pnet.base.units import format_size
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.default_split import has_default_split
from p2pnet.graph.memory import KERNEL_BYTES, LONGEST, headroom_bytes, host_bytes, uses_kernels
from p2pnet.graph.packed import PACK_TOKENS
from p2pnet.graph.training_mode import mode_of
from p2pnet.orchestrator.placement.cost_model import (
    Forecast,
    HostView,
    reaches,
    speed_of,
    usual_batch,
)
from p2pnet.orchestrator.placement.host_memory import (
    memory_by_host,
    shared_bytes,
    with_growth,
    with_memory_freed,
    with_working_memory,
)
from p2pnet.orchestrator.placement.out_of_memory import too_small
from p2pnet.orchestrator.placement.partitioning import Chain, ChainHost, Unit, reports_of

# How much faster a step must be to place a network away from its feeder. The measured speeds of
# identical machines differ by up to 20%.
FAR_FACTOR = 1.25
# A language model that needs several hosts leaves this share of their memory free, if it can, so
# that they can train adapters on the same weights.
ADAPTER_SHARE = 1 / 3
_STARTS_MAX = 8  # hosts to start the search from
_LARGE = 50_000  # above this many VNodes times unplaced stretches, the first option is taken
# Default micro-batches are for cores: they justify a pipeline only if that is clearly faster.
_PIPELINE_MARGIN = 1.25
_NEGLIGIBLE_NS = 1_000_000  # smaller differences count as ties


def place(
    graph: CompiledGraph,
    hosts: Sequence[HostView],
    *,
    batch_size: int = 0,
    current: Mapping[str, str] | None = None,
    hosts_min: int = 0,
    hosts_max: int = 0,
    adds_ns: Mapping[str, int] | None = None,
) -> dict[str, str]:
    """Assigns every VNode of a network to a host.

    If possible, newly used hosts keep `headroom_bytes` free. They also get room for the longest
    text or pack if they can.

    Args:
        batch_size: the samples per step to optimize for; 0 means `usual_batch`.
        current: the current placement; if possible, only VNodes whose host is missing move.
        hosts_min: uses this many hosts, if that many can take a share.
        hosts_max: uses at most this many; 0 means no limit.
        adds_ns: the time that using a host adds to a step, such as its latency to the feeder.

    Raises:
        SwarmTooSmallError: the network does not fit; the message says what is missing.
    """
    hosts, current = sorted(hosts, key=lambda host: host.peer_id), current or {}
    many, batch_size = (hosts_min, hosts_max), batch_size or usual_batch(graph)

    def attempt(hosts: Sequence[HostView], current: Mapping[str, str], tokens: int) -> _Search:
        # Current hosts and those of the base model already count the kernels' memory as used.
        headroom, begun = headroom_bytes(graph), set(current.values())
        hosts = with_growth(graph, hosts, current, tokens)
        hosts = with_working_memory(graph, hosts, begun, may_be_alone=hosts_min < 2, tokens=tokens)

        def leaving(share: float) -> list[HostView]:
            return [
                host if host.peer_id in begun or host.shared else _without(host, share, headroom)
                for host in hosts
            ]

        offers = [leaving(0.0), hosts] if headroom else [hosts]
        largest = max((host.memory_free_bytes for host in hosts), default=0)
        if graph.context and not graph.trainable and host_bytes(graph, tokens=tokens) > largest:
            search = _Search(
                graph, leaving(ADAPTER_SHARE), batch_size, current, many, adds_ns or {}, tokens
            )
            if search.place_all() and not search.is_scattered:
                return search
        for offered in offers:
            search = _Search(graph, offered, batch_size, current, many, adds_ns or {}, tokens)
            if search.place_all():
                break
        return search

    for tokens in dict.fromkeys(mode_of(graph, each).tokens for each in (LONGEST, PACK_TOKENS, 0)):
        search = attempt(hosts, current, tokens)
        if search.unplaced and search.kept:  # let all VNodes move, to make room
            search = attempt(with_memory_freed(graph, hosts, current.items()), {}, tokens)
        if not search.unplaced:
            return {vnode: search.assigned[vnode] for vnode in graph.vnodes()}
    raise too_small(graph, hosts, search.unplaced, current)


def _without(host: HostView, share: float, size_bytes: int) -> HostView:
    """The host without a share of its free memory, which is at least `size_bytes`."""
    free = host.memory_free_bytes
    return replace(host, memory_free_bytes=max(0, free - max(size_bytes, int(free * share))))


class _Search:
    """A placement under construction.

    Attributes:
        assigned: the hosts of the VNodes that are placed so far.
        kept: how many VNodes stay on their current hosts.
        unplaced: the units that fit nowhere.
        is_scattered: some fit only out of order, so a step crosses between hosts more often.
    """

    def __init__(
        self,
        graph: CompiledGraph,
        hosts: Sequence[HostView],
        batch_size: int,
        current: Mapping[str, str],
        many: tuple[int, int],
        adds_ns: Mapping[str, int],
        tokens: int,
    ) -> None:
        self._answers = graph.context > 0 and not graph.trainable
        self.forecast = Forecast(
            graph,
            hosts,
            batch_size=1 if self._answers else batch_size,
            current=current,
            for_token=self._answers,
        )
        self.units = reports_of(graph, tokens)
        self.assigned: dict[str, str] = {}
        self.unplaced: list[Unit] = []
        self.is_scattered = False
        hosts_min, hosts_max = many
        self._hosts, self._hosts_min, self._hosts_max = hosts, hosts_min, hosts_max
        self._free = [host.memory_free_bytes for host in hosts]
        shared = {vnode for host in hosts for vnode in host.shared}
        self._shared_bytes = sum(graph.weight_bytes(vnode) for vnode in shared)
        self._adds_ns = [adds_ns.get(host.peer_id, 0) for host in hosts]
        work, turns = sum(self.forecast.work.values()), _tie_breakers(graph.name, hosts)
        # among replicas, the same hosts then meet each time, and are already connected
        if hosts_max:
            turns = [(turn, at) for at, (turn, _) in enumerate(turns)]
        # Each host's step time if it ran everything, with a tie-breaker for similar hosts.
        self._alone = [
            ((busy + self._adds_ns[at] + int(work / self._speed(at))) // _NEGLIGIBLE_NS, turns[at])
            for at, busy in enumerate(self.forecast.others_ns)
        ]
        for unit in self.units:
            homes = [self.forecast.index.get(current.get(vnode, ""), -1) for vnode in unit.vnodes]
            is_one = homes[0] >= 0 and homes == homes[:1] * len(homes)
            if is_one and reaches(hosts[homes[0]], unit.needs):
                self.assigned.update(dict.fromkeys(unit.vnodes, hosts[homes[0]].peer_id))
        self.kept = len(self.assigned)

    def place_all(self) -> bool:
        """Places all units that have no host; False if there is not enough memory."""
        self._by_size([u for u in self.units if u.needs and u.vnodes[0] not in self.assigned])
        stretches = [
            list(units)
            for placed, units in groupby(self.units, lambda u: u.vnodes[0] in self.assigned)
            if not placed
        ]
        is_large = len(self.forecast.vnodes) * len(stretches) > _LARGE
        for stretch in stretches if not self.unplaced else ():
            chain = Chain(self.forecast, stretch)
            options = self._options(chain)
            if not is_large:
                options = iter(sorted(options, key=lambda option: self._rank(chain, option)))
            best = next(options, None)
            if best is None:
                self.is_scattered = True
                self._by_size(stretch)
            else:
                for unit, at in zip(stretch, best, strict=True):
                    self._put(unit, at)
        return not self.unplaced

    def _options(self, chain: Chain) -> Iterator[list[int]]:
        """Yields candidate hosts for the units of a stretch, most promising first."""
        every = range(len(self._hosts))
        tours = [self._tour(chain, begin) for begin in self._starting_hosts(chain)]
        tours.append(sorted(every, key=lambda at: (-self._free[at], self._alone[at])))
        used = self._used()
        if (lacking := self._hosts_min - len(used)) > 0:
            tours = [[at for at in tour if at not in used] for tour in tours] + tours
        beside = self._beside_weights(chain.units)
        if beside and len({*beside, *used}) <= (self._hosts_max or len(every)):
            yield beside
        for tour in tours:
            seats = [self._seat(at) for at in tour]
            needed = chain.fewest(seats)
            if needed and len(needed) < lacking:
                needed = seats[:lacking]
            count = len(needed)
            while needed:
                is_even = count > 1 and (self.forecast.parts > 1 or lacking > 0)
                found = chain.divide(needed, is_even=is_even, for_all=lacking > 0)
                if found and len({*found, *used}) <= (self._hosts_max or len(every)):
                    yield found
                count *= 2
                more = count <= min(len(seats), 2 * self.forecast.parts)
                needed = seats[:count] if more and self.forecast.parts > 1 else []

    def _beside_weights(self, units: Sequence[Unit]) -> list[int]:
        """Hosts for the units, where possible those that have their weights; empty if none fit."""
        sharing = [at for at, host in enumerate(self._hosts) if host.shared]
        sharing.sort(key=lambda at: (-len(self._hosts[at].shared), self._alone[at]))
        free, chosen = list(self._free), dict[int, int]()

        def put(number: int, candidates: Iterable[int]) -> None:
            for at in candidates:
                if number not in chosen and (need := self._need(units[number], at)) <= free[at]:
                    free[at], chosen[number] = free[at] - need, at

        for number, unit in enumerate(units):
            put(number, (at for at in sharing if self._need(unit, at) < unit.memory_bytes))
        for number in range(len(units)) if chosen else ():
            near = [chosen[other] for other in (number - 1, number + 1) if other in chosen]
            put(number, near)
            if number not in chosen:
                put(number, sorted(range(len(free)), key=lambda at: -free[at]))
        return [chosen[number] for number in range(len(units))] if len(chosen) == len(units) else []

    def _need(self, unit: Unit, at: int) -> int:
        return unit.memory_bytes - shared_bytes(self.forecast.graph, unit.vnodes, self._hosts[at])

    def _rank(self, chain: Chain, option: Sequence[int]) -> tuple[int, float, int]:
        """Sort key: hosts lacking to `hosts_min`, then step time, then number of hosts.

        Copying weights that a host has already is worth it only if that halves the step time.
        """
        hosts, step_s = len({*option, *self._used()}), self._step_s(chain, option)
        if hosts > 1 and has_default_split(self.forecast.graph):
            step_s *= _PIPELINE_MARGIN
        if self._shared_bytes:  # loading a base model again must make a step 2 to 3 times as fast
            saved = chain.memory[-1] - sum(map(self._need, chain.units, option))
            step_s *= 3 - saved / self._shared_bytes if saved < self._shared_bytes else 1
        return max(0, self._hosts_min - hosts), round(step_s, 3), hosts

    def _step_s(self, chain: Chain, option: Sequence[int]) -> float:
        """The step time with this option; unplaced VNodes follow their predecessors."""
        chosen = {
            vnode: self._hosts[at].peer_id
            for unit, at in zip(chain.units, option, strict=True)
            for vnode in unit.vnodes
        }
        last, placed = self._hosts[option[0]].peer_id, {}
        for vnode in self.forecast.vnodes:
            last = placed[vnode] = chosen.get(vnode) or self.assigned.get(vnode, last)
        far_s = max(self._adds_ns[self.forecast.index[host]] for host in placed.values()) / 1e9
        step_s = self.forecast.step(placed).step_s
        return (step_s + far_s) * (FAR_FACTOR if far_s else 1.0)

    def _starting_hosts(self, chain: Chain) -> list[int]:
        """Hosts to start from: those of adjacent VNodes, then the fastest ones."""
        here = {vnode for unit in chain.units for vnode in unit.vnodes}
        ends = [(a, b) for b, sources in self.forecast.sources.items() for a in sources]
        beside = [b if a in here else a for a, b in ends if (a in here) != (b in here)]
        near = [self.forecast.index[self.assigned[v]] for v in beside if v in self.assigned]
        able = [at for at, free in enumerate(self._free) if free >= chain.units[0].memory_bytes]
        best = sorted(able, key=self._alone.__getitem__)
        first = list(dict.fromkeys(near))[: _STARTS_MAX - 1]
        return list(dict.fromkeys([*first, *best[:_STARTS_MAX]]))[:_STARTS_MAX]

    def _tour(self, chain: Chain, begin: int) -> list[int]:
        """All hosts, ordered by how well they would complement the first one."""

        def key(at: int) -> tuple[int, tuple[int, int]]:
            if at == begin:
                return -1, (0, 0)
            transfer_ns = self.forecast.distances.edge_ns(begin, at, chain.usual_bytes)
            hops = max(1, chain.memory[-1] // max(1, self._free[at]))  # if all hosts were like this
            return self._alone[at][0] + hops * transfer_ns // _NEGLIGIBLE_NS, self._alone[at][1]

        return sorted(range(len(self._hosts)), key=key)

    def _by_size(self, units: Sequence[Unit]) -> None:
        """Places by best-fit decreasing, which may succeed where contiguous runs do not fit."""
        for unit in sorted(units, key=lambda unit: -unit.memory_bytes):
            used = self._used()
            is_full = 0 < self._hosts_max <= len(used)
            lacks, is_remote = len(used) < self._hosts_min, bool(unit.needs)
            able = [
                (at in used if lacks else is_remote and at not in used, free, self._alone[at], at)
                for at, free in enumerate(self._free)
                if free >= self._need(unit, at)
                and reaches(self._hosts[at], unit.needs)
                and (at in used or not is_full)
            ]
            if able:
                self._put(unit, min(able)[-1])
            else:
                self.unplaced.append(unit)

    def _put(self, unit: Unit, at: int) -> None:
        self._free[at] -= self._need(unit, at)
        self.assigned.update(dict.fromkeys(unit.vnodes, self._hosts[at].peer_id))

    def _used(self) -> dict[int, None]:
        return {self.forecast.index[peer_id]: None for peer_id in self.assigned.values()}

    def _speed(self, at: int) -> float:
        """The speed of all of a host's workers that the network can use."""
        host = self._hosts[at]
        return speed_of(host) * self.forecast.parallelism.speedup(host.workers)

    def _seat(self, at: int) -> ChainHost:
        return ChainHost(at, self.forecast.others_ns[at], self._speed(at), self._free[at])


def _tie_breakers(salt: str, hosts: Sequence[HostView]) -> list[tuple[int, int]]:
    """For each host: its rank within its IP group and its overall rank, both by salted hash.

    This spreads networks over different hosts, and limits the damage of losing one subnet.
    """
    by_hash = sorted(
        range(len(hosts)),
        key=lambda at: hashlib.sha256(f"{salt}\0{hosts[at].peer_id}".encode()).digest(),
    )
    seen = Counter[str]()
    turns = [(0, 0)] * len(hosts)
    for position, at in enumerate(by_hash):
        group = hosts[at].ip_group
        turns[at] = (seen[group] if group else 0, position)
        seen[group] += 1
    return turns


def rejected(graph: CompiledGraph, hosts: Sequence[HostView]) -> Iterator[tuple[str, str, str]]:
    """Yields (VNode, host, reason) for each host that cannot take a VNode."""
    for unit in reports_of(graph):
        need = format_size(unit.memory_bytes)
        need += f" with its group of {len(unit.vnodes)}" if len(unit.vnodes) > 1 else ""
        for host in hosts:
            why = ""
            if not reaches(host, unit.needs):
                why = f"has no gateway to {' and '.join(unit.needs)}"
            elif (
                unit.memory_bytes - shared_bytes(graph, unit.vnodes, host) > host.memory_free_bytes
            ):
                why = f"needs {need}, has {format_size(max(0, host.memory_free_bytes))} free"
            if why:
                yield from ((vnode, host.peer_id, why) for vnode in unit.vnodes)


def kernel_warning(
    graph: CompiledGraph, hosts: Sequence[HostView], placed: Mapping[str, str]
) -> str:
    """A warning that names the hosts without memory for compiled kernels; "" if none."""
    taken = memory_by_host(graph, placed.items(), hosts)
    lacking = [
        short(host.peer_id)
        for host in hosts
        if host.peer_id in taken
        and host.memory_bytes - host.memory_free_bytes < KERNEL_BYTES  # not loaded yet
        and host.memory_free_bytes - taken[host.peer_id] < KERNEL_BYTES
    ]
    if not (lacking and uses_kernels(graph)):
        return ""
    return (
        f"{graph.name} leaves no memory for compiled kernels on {', '.join(lacking[:8])}, which "
        f"makes a CPU many times slower: add a peer, or give {format_size(headroom_bytes(graph))} "
        "more on each with --memory"
    )
