"""Pipeline partitioning: splits a graph, in order, into one contiguous run per host.

This is chain partitioning (Bokhari, "Partitioning Problems in Parallel, Pipelined, and Distributed
Computing", IEEE Trans. Computers 37(1), 1988), with bisection on the slowest run (Pinar, Aykanat,
"Fast optimal load balancing algorithms for 1D partitioning", JPDC 64, 2004). Sans-I/O.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import accumulate

from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.memory import vnode_bytes
from p2pnet.orchestrator.placement.cost_model import VNODE_NS, Forecast, needs_of

_NEGLIGIBLE_NS = 1_000_000  # smaller differences count as ties
_SHIFT_MAX = 8  # how many units a boundary may move from its balanced position
_FOREVER_NS = 2**62


@dataclass(frozen=True, slots=True)
class Unit:
    """A VNode, or a group that must share a host. `needs` lists the required gateways."""

    vnodes: tuple[str, ...]
    memory_bytes: int
    needs: tuple[str, ...]


def reports_of(graph: CompiledGraph, tokens: int = 0) -> list[Unit]:
    """All units of a network, ordered by their first VNode. For `tokens`, see `mode_of`."""
    together: dict[tuple[str, str], list[str]] = {}
    for vnode in graph.vnodes():
        group = graph.node(vnode).group
        together.setdefault(("group", group) if group else ("", vnode), []).append(vnode)
    return [
        Unit(
            tuple(vnodes),
            sum(vnode_bytes(graph, v, tokens) for v in vnodes),
            needs_of(graph, vnodes),
        )
        for vnodes in together.values()
    ]


@dataclass(frozen=True, slots=True)
class ChainHost:
    """A candidate host for one run; `at` is its index."""

    at: int
    busy_ns: int  # its work for other networks
    speed: float  # FLOPs per nanosecond
    free_bytes: int


class Chain:
    """A sequence of units to be split into runs. Its prefix sums start with 0."""

    def __init__(self, forecast: Forecast, units: Sequence[Unit]) -> None:
        self.units = units
        self.memory = [0, *accumulate(unit.memory_bytes for unit in units)]
        self._vnodes = [0, *accumulate(len(unit.vnodes) for unit in units)]
        self._work = [0, *accumulate(sum(forecast.work[v] for v in u.vnodes) for u in units)]
        self._distances, self._parts = forecast.distances, forecast.parts
        at = {vnode: number for number, unit in enumerate(units) for vnode in unit.vnodes}
        ends: dict[str, list[int]] = {vnode: [number] for vnode, number in at.items()}
        for vnode, number in at.items():
            for source in forecast.sources[vnode]:
                if source in ends:
                    ends[source].append(number)
        steps = Counter[int]()
        for vnode, places in ends.items():  # a tensor crosses each boundary in this range once
            steps[min(places) + 1] += forecast.sizes[vnode]
            steps[max(places) + 1] -= forecast.sizes[vnode]
        self._crossing = list(accumulate(steps[cut] for cut in range(len(units) + 1)))
        self.usual_bytes = min(self._crossing[1:-1], default=0)

    def fewest(self, hosts: Sequence[ChainHost]) -> list[ChainHost]:
        """The hosts needed if each is filled to its memory limit; empty if they are too few."""
        needed, begin = [], 0
        for host in hosts:
            end = self._reach(host, begin, _FOREVER_NS)
            if end > begin:
                needed.append(host)
                begin = end
            if begin == len(self.units):
                return needed
        return []

    def divide(
        self, hosts: Sequence[ChainHost], *, is_even: bool, for_all: bool = False
    ) -> list[int] | None:
        """Assigns a host index to each unit; None if they do not fit in this order of hosts.

        With `is_even`, the slowest run is close to minimal, and every host gets a run if that does
        not lengthen it. With `for_all`, every host gets one regardless.
        """
        count = len(self.units)
        limit_ns = self._least_ns(hosts) if is_even else _FOREVER_NS
        if for_all:
            ones = (self._run_ns(host, at, at + 1) for host in hosts for at in range(count))
            limit_ns = max(limit_ns, *ones)
        latest = self._latest(hosts, limit_ns)
        if latest[-1] < count:
            return None
        earliest = self._earliest(hosts, limit_ns)
        found: list[int] = []
        for number, host in enumerate(hosts):
            low = max(len(found), earliest[number + 1])
            high = self._reach(host, len(found), limit_ns)
            if is_even:  # at least one unit for this host, and for each later one
                low = max(low, min(high, len(found) + 1))
                high = max(low, min(high, count - (len(hosts) - number - 1)))
            wanted = round(count * (number + 1) / len(hosts)) if is_even else high
            wanted = max(low, min(wanted, high))
            ends = range(max(low, wanted - _SHIFT_MAX), min(high, wanted + _SHIFT_MAX) + 1)
            to = hosts[min(number + 1, len(hosts) - 1)].at

            def cost(end: int, edge: tuple[int, int] = (host.at, to), at: int = wanted) -> int:
                wait_ns = self._distances.edge_ns(*edge, self._crossing[end])
                return wait_ns // _NEGLIGIBLE_NS * len(self.units) + abs(end - at)

            found += [host.at] * (min(ends, key=cost) - len(found))
        return found

    def _run_ns(self, host: ChainHost, begin: int, end: int) -> int:
        vnodes = self._vnodes[end] - self._vnodes[begin]
        work = int((self._work[end] - self._work[begin]) / host.speed)
        return host.busy_ns + vnodes * VNODE_NS * self._parts + work

    def _reach(self, host: ChainHost, begin: int, limit_ns: int) -> int:
        """The furthest end of a run that starts at `begin`, within memory and time limits."""
        most = bisect_right(self.memory, self.memory[begin] + host.free_bytes, begin + 1) - 1
        if self._run_ns(host, begin, most) <= limit_ns:
            return most
        ends = range(begin + 1, most)
        return begin + bisect_right(ends, limit_ns, key=lambda end: self._run_ns(host, begin, end))

    def _latest(self, hosts: Sequence[ChainHost], limit_ns: int) -> list[int]:
        """The ends of the runs when each is as long as possible, from the left."""
        return list(accumulate(hosts, lambda at, host: self._reach(host, at, limit_ns), initial=0))

    def _earliest(self, hosts: Sequence[ChainHost], limit_ns: int) -> list[int]:
        """The starts of the runs when each is as long as possible from the right, and the end."""
        begins = [len(self.units)]
        for host in reversed(hosts):
            end = begins[-1]

            def is_enough(at: int, host: ChainHost = host, end: int = end) -> bool:
                return self._reach(host, at, limit_ns) >= end

            begins.append(bisect_left(range(end), True, key=is_enough))
        return begins[::-1]

    def _least_ns(self, hosts: Sequence[ChainHost]) -> int:
        """The minimal duration of the slowest run, to within an eighth."""
        low, high = 0, max(self._run_ns(host, 0, len(self.units)) for host in hosts)
        while high - low > high >> 3:
            middle = (low + high) // 2
            fits = self._latest(hosts, middle)[-1] == len(self.units)
            low, high = (low, middle) if fits else (middle, high)
        return high
