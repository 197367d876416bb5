"""Cuts a network, in its graph's order, into runs of neighbours: one for each host. Pure.

This is the partitioning of chains (Bokhari, "Partitioning Problems in Parallel, Pipelined, and
Distributed Computing", IEEE Trans. Computers 37(1), 1988), with bisection for the slowest run
(Pinar, Aykanat, "Fast optimal load balancing algorithms for 1D partitioning", JPDC 64, 2004).
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import accumulate

from p2pnet.graph.compiled import CompiledGraph
from p2pnet.orchestrator.placement.cost_model import VNODE_NS, Forecast, needs_of

_ALIKE_NS = 1_000_000  # a smaller difference decides nothing
_AWAY_MAX = 8  # units from where a run would end if only its length counted
_FOREVER_NS = 2**62


@dataclass(frozen=True, slots=True)
class Unit:
    """VNodes that share a host: one, or a whole group. `needs`: networks that it must reach."""

    vnodes: tuple[str, ...]
    memory_bytes: int
    needs: tuple[str, ...]


def units_of(graph: CompiledGraph) -> list[Unit]:
    """All units of a network, ordered by their first VNode."""
    together: dict[tuple[str, str], list[str]] = {}
    for vnode in graph.vnodes():
        group = graph.node(vnode).group
        together.setdefault(("group", group) if group else ("", vnode), []).append(vnode)
    return [
        Unit(tuple(vnodes), sum(map(graph.memory_bytes, vnodes)), needs_of(graph, vnodes))
        for vnodes in together.values()
    ]


@dataclass(frozen=True, slots=True)
class ChainHost:
    """A host for one run."""

    at: int
    busy_ns: int  # with other networks
    speed: float  # FLOPs per nanosecond
    free_bytes: int


class Chain:
    """Units one after another, to be cut into runs. Sums begin with 0."""

    def __init__(self, forecast: Forecast, units: Sequence[Unit]) -> None:
        self.units = units
        self.memory = [0, *accumulate(unit.memory_bytes for unit in units)]
        self._vnodes = [0, *accumulate(len(unit.vnodes) for unit in units)]
        self._work = [0, *accumulate(sum(forecast.work[v] for v in it.vnodes) for it in units)]
        self._distances, self._parts = forecast.distances, forecast.parts
        at = {vnode: number for number, unit in enumerate(units) for vnode in unit.vnodes}
        ends: dict[str, list[int]] = {vnode: [number] for vnode, number in at.items()}
        for vnode, number in at.items():
            for source in forecast.sources[vnode]:
                if source in ends:
                    ends[source].append(number)
        steps = Counter[int]()
        for vnode, places in ends.items():  # a tensor crosses each cut between these places once
            steps[min(places) + 1] += forecast.sizes[vnode]
            steps[max(places) + 1] -= forecast.sizes[vnode]
        self._crossing = list(accumulate(steps[cut] for cut in range(len(units) + 1)))
        self.usual_bytes = min(self._crossing[1:-1], default=0)

    def fewest(self, seats: Sequence[ChainHost]) -> list[ChainHost]:
        """The seats that are needed if each takes all that it has room for; none: too few."""
        needed, begin = [], 0
        for seat in seats:
            end = self._reach(seat, begin, _FOREVER_NS)
            if end > begin:
                needed.append(seat)
                begin = end
            if begin == len(self.units):
                return needed
        return []

    def divide(
        self, seats: Sequence[ChainHost], *, is_even: bool, for_all: bool = False
    ) -> list[int] | None:
        """A host for each unit; None if they do not fit in this order of seats.

        `is_even`: the slowest run is about as short as possible, and all have one if that makes
        it no longer, or else if that is wanted `for_all`.
        """
        count = len(self.units)
        limit_ns = self._least_ns(seats) if is_even else _FOREVER_NS
        if for_all:
            ones = (self._run_ns(seat, at, at + 1) for seat in seats for at in range(count))
            limit_ns = max(limit_ns, *ones)
        latest = self._latest(seats, limit_ns)
        if latest[-1] < count:
            return None
        earliest = self._earliest(seats, limit_ns)
        found: list[int] = []
        for number, seat in enumerate(seats):
            low = max(len(found), earliest[number + 1])
            high = self._reach(seat, len(found), limit_ns)
            if is_even:  # one for this host, and one for each that follows
                low = max(low, min(high, len(found) + 1))
                high = max(low, min(high, count - (len(seats) - number - 1)))
            wanted = round(count * (number + 1) / len(seats)) if is_even else high
            wanted = max(low, min(wanted, high))
            ends = range(max(low, wanted - _AWAY_MAX), min(high, wanted + _AWAY_MAX) + 1)
            to = seats[min(number + 1, len(seats) - 1)].at

            def cost(end: int, way: tuple[int, int] = (seat.at, to), at: int = wanted) -> int:
                wait_ns = self._distances.edge_ns(*way, self._crossing[end])
                return wait_ns // _ALIKE_NS * len(self.units) + abs(end - at)

            found += [seat.at] * (min(ends, key=cost) - len(found))
        return found

    def _run_ns(self, seat: ChainHost, begin: int, end: int) -> int:
        vnodes = self._vnodes[end] - self._vnodes[begin]
        work = int((self._work[end] - self._work[begin]) / seat.speed)
        return seat.busy_ns + vnodes * VNODE_NS * self._parts + work

    def _reach(self, seat: ChainHost, begin: int, limit_ns: int) -> int:
        """The last possible end of a run that begins there, within memory and time."""
        most = bisect_right(self.memory, self.memory[begin] + seat.free_bytes, begin + 1) - 1
        if self._run_ns(seat, begin, most) <= limit_ns:
            return most
        ends = range(begin + 1, most)
        return begin + bisect_right(ends, limit_ns, key=lambda end: self._run_ns(seat, begin, end))

    def _latest(self, seats: Sequence[ChainHost], limit_ns: int) -> list[int]:
        """Ends of the longest runs, from the left."""
        return list(accumulate(seats, lambda at, seat: self._reach(seat, at, limit_ns), initial=0))

    def _earliest(self, seats: Sequence[ChainHost], limit_ns: int) -> list[int]:
        """Begins of the longest runs, from the right; and the end."""
        begins = [len(self.units)]
        for seat in reversed(seats):
            end = begins[-1]

            def is_enough(at: int, seat: ChainHost = seat, end: int = end) -> bool:
                return self._reach(seat, at, limit_ns) >= end

            begins.append(bisect_left(range(end), True, key=is_enough))
        return begins[::-1]

    def _least_ns(self, seats: Sequence[ChainHost]) -> int:
        """The least duration of the slowest run, within an eighth."""
        low, high = 0, max(self._run_ns(seat, 0, len(self.units)) for seat in seats)
        while high - low > high >> 3:
            middle = (low + high) // 2
            fits = self._latest(seats, middle)[-1] == len(self.units)
            low, high = (low, middle) if fits else (middle, high)
        return high
