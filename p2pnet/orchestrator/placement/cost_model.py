"""Cost model of placement: forecasts how long a step takes with a given placement. Pure.

Its input is one `HostView` per host, from the peers' own gossiped adverts, which are the same
everywhere. All times are whole nanoseconds, so sums do not depend on their order, and two
orchestrators with the same input compute the same result.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise

from p2pnet.gossip.vivaldi import Coordinate
from p2pnet.graph.catalogue.components import neighbour_of
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.draft import TARGET

# What a VNode takes of a micro-batch beside its arithmetic: Python, and the start of kernels.
VNODE_NS = 800_000
# What is bound by memory, in FLOPs that take as long: a byte of output, there and back, and a
# trained value in the optimizer. With them an MLP, a ResNet and a transformer are forecast within a
# tenth of what torch takes (docs/orchestration.md).
FLOPS_PER_BYTE, FLOPS_PER_VALUE = 100, 130
# A VNode of another network: adverts only tell how many a host has.
OTHERS_NS = 3_000_000
# An activation to another host and its gradient back, beside the way and the transfer; and the CPU
# time that this takes on each of the two (docs/performance.md).
EDGE_NS = 1_000_000
EDGE_CPU_NS = 600_000
CPU_BYTES_PER_S = 700_000_000
# What copies send and receive of gradients, encryption included: two processes with a core each.
EXCHANGE_BYTES_PER_S = 350_000_000
# Assumed per lent CPU, for a host that has not measured its speed yet.
GFLOPS_PER_CPU = 4.0
GFLOPS_MIN, GFLOPS_MAX = 0.1, 1e6
# Round trips are rounded down to multiples of this. Hosts closer than that count as one place:
# on a busy machine the noise of a coordinate is as large.
NEAR_NS = 10_000_000
# Who is no farther, and knows only lines within a place, answers late: it is busy, or wireless.
LATE_NS = 3 * NEAR_NS
# Until a line is measured it counts as a slow one, to another place and within one: so nobody is
# made slower by it.
UNMEASURED_BYTES_PER_S, UNMEASURED_NEAR_BYTES_PER_S = 1_250_000, 12_500_000
BYTES_PER_S_MIN = 1_000  # the least that is believed
# What a relay adds to a round trip, beside the transfer at its rate: others use it, too.
RELAY_NS = 100_000_000
RELAY_BYTES_PER_S = 1_250_000  # of relays that do not say it


@dataclass(frozen=True, slots=True)
class HostView:
    """A PNode that can host.

    `memory_free_bytes` and `vnodes` are as advertised, so they already include what it hosts
    of this network. `gflops` is 0 if not measured, as are bytes a second: `up` and `down` to other
    places, `near` within one.
    """

    peer_id: str
    cpus: float
    memory_free_bytes: int
    gflops: float
    vnodes: int = 0
    ip_group: str = ""
    coordinate: Coordinate | None = None
    suspect: bool = False  # accused of having failed, not yet decided
    neighbours: tuple[str, ...] = ()  # other networks that its gateway reaches
    copies: bool = True  # it shares steps with other copies of its VNodes
    fingerprint: str = ""  # of how it rounds; "": unknown
    up_bytes_per_s: int = 0
    down_bytes_per_s: int = 0
    near_bytes_per_s: int = 0
    memory_bytes: int = 0  # all that it lends
    machine: str = ""  # hosts on one share its CPUs; "": unknown


def speed_of(host: HostView) -> float:
    """Speed in GFLOP/s (FLOPs per nanosecond)."""
    gflops = host.gflops if host.gflops > 0 else GFLOPS_PER_CPU * host.cpus
    # In this order NaN, which a peer may send, becomes the minimum.
    return max(GFLOPS_MIN, min(gflops, GFLOPS_MAX))


def work_of(graph: CompiledGraph, vnode: str, batch_size: int) -> int:
    """What a VNode computes in a step, forward and backward, in FLOPs."""
    nodes = [graph.node(entry) for entry in graph.entries(vnode)]
    each = sum(it.flops_forward + it.flops_backward for it in nodes)
    each += FLOPS_PER_BYTE * sum(it.output.size_bytes for it in nodes)
    return each * batch_size + FLOPS_PER_VALUE * graph.held_values(vnode)


def compute_ns(work: int, host: HostView, parts: int = 1) -> int:
    """How long a VNode takes for one of so many micro-batches."""
    return VNODE_NS + int(work / speed_of(host)) // parts


def memory_by_host(graph: CompiledGraph, placed: Iterable[tuple[str, str]]) -> Counter[str]:
    """The memory that VNodes take on each host; `placed`: VNodes, each with a host."""
    taken: Counter[str] = Counter()
    for vnode, host in placed:
        taken[host] += graph.memory_bytes(vnode)
    return taken


def with_memory_freed(
    graph: CompiledGraph, hosts: Iterable[HostView], placed: Iterable[tuple[str, str]]
) -> list[HostView]:
    """The hosts as if the (VNode, host) pairs in `placed` used no memory."""
    taken = memory_by_host(graph, placed)
    return [replace(h, memory_free_bytes=h.memory_free_bytes + taken[h.peer_id]) for h in hosts]


def without_vnodes(hosts: Iterable[HostView], placed_on: Iterable[str]) -> list[HostView]:
    """The hosts with one VNode fewer for each time that `placed_on` names them."""
    counts = Counter(placed_on)
    return [replace(host, vnodes=max(0, host.vnodes - counts[host.peer_id])) for host in hosts]


def needs_of(graph: CompiledGraph, vnodes: Iterable[str]) -> tuple[str, ...]:
    """The other networks that a host of these VNodes must reach, sorted."""
    kinds = (neighbour_of(graph.node(entry).type) for v in vnodes for entry in graph.entries(v))
    return tuple(sorted(dict.fromkeys(kind for kind in kinds if kind)))


def reaches(host: HostView, needs: Iterable[str]) -> bool:
    """Whether a host reaches all of these other networks."""
    return all(kind in host.neighbours for kind in needs)


def sources_of(graph: CompiledGraph, vnode: str) -> tuple[str, ...]:
    """The other VNodes whose outputs this one takes, each once; network inputs left out."""
    refs = (ref for entry in graph.entries(vnode) for ref in graph.node(entry).inputs)
    homes = (graph.home(ref) for ref in refs if ref not in graph.inputs and ref != TARGET)
    return tuple(dict.fromkeys(home for home in homes if home != vnode))


def slowed(loads: Iterable[tuple[HostView, int]]) -> int:
    """The longest that a machine needs for what its hosts do at the same time, one thread each."""
    total, cpus = Counter[str](), Counter[str]()
    for host, load in loads:
        if load:
            machine = host.machine or host.peer_id
            total[machine] += load
            cpus[machine] = max(1, cpus[machine], int(host.cpus))
    return max((total[machine] // cpus[machine] for machine in total), default=0)


# Lines


class Distances:
    """Round trips, from coordinates (Vivaldi), and rates between hosts, by their index.

    A host without a coordinate gets the average distance between the others.
    """

    def __init__(self, hosts: Sequence[HostView]) -> None:
        self._hosts = hosts
        self._places = [None if h.coordinate is None else _micros(h.coordinate) for h in hosts]
        # Peer ids are hashes, so neighbours in this order are random pairs.
        order = sorted(range(len(hosts)), key=lambda index: hosts[index].peer_id)
        known = [place for index in order if (place := self._places[index]) is not None]
        pairs = [_apart_ns(a, b) for a, b in pairwise(known)]
        # Rounded up, so that no host is near two places that are far from each other.
        self._unknown_ns = -(-sum(pairs) // max(1, len(pairs) * NEAR_NS)) * NEAR_NS

    def between_ns(self, one: int, other: int) -> int:
        """Round trip between two hosts; a multiple of NEAR_NS. 0: they are in one place."""
        if one == other:
            return 0
        here, there = self._places[one], self._places[other]
        apart_ns = self._unknown_ns if here is None or there is None else _apart_ns(here, there)
        return apart_ns + RELAY_NS * self._relayed(one, other)

    def bytes_per_s(self, one: int, other: int) -> int:
        """What one host can send to the other."""
        here, there = self._hosts[one], self._hosts[other]
        apart_ns = self.between_ns(one, other)
        knows_no_other = all(h.near_bytes_per_s and not h.up_bytes_per_s for h in (here, there))
        if not apart_ns or (apart_ns <= LATE_NS and knows_no_other):
            # Who has measured only the way out may have nobody near, and not know it yet.
            rates = [
                h.near_bytes_per_s or h.up_bytes_per_s or UNMEASURED_NEAR_BYTES_PER_S
                for h in (here, there)
            ]
        else:
            rates = [
                here.up_bytes_per_s or UNMEASURED_BYTES_PER_S,
                there.down_bytes_per_s or UNMEASURED_BYTES_PER_S,
            ]
        if self._relayed(one, other):
            rates += [
                h.coordinate.relayed or RELAY_BYTES_PER_S for h in (here, there) if h.coordinate
            ]
        return max(BYTES_PER_S_MIN, min(rates))

    def transfer_ns(self, one: int, other: int, size_bytes: int) -> int:
        """How long this takes to the other host, the way itself left out."""
        return size_bytes * 1_000_000_000 // self.bytes_per_s(one, other)

    def edge_ns(self, one: int, other: int, size_bytes: int) -> int:
        """How long one waits for the other's activation, with its gradient's way back."""
        if one == other:
            return 0
        both_ns = self.transfer_ns(one, other, size_bytes) + self.transfer_ns(
            other, one, size_bytes
        )
        return EDGE_NS + self.between_ns(one, other) + both_ns

    def exchange_ns(self, one: int, other: int, size_bytes: int, copies: int) -> int:
        """How long copies take to add up gradients of this size, each a part of them for all."""
        sent = 2 * size_bytes * (copies - 1) // copies  # and as much received
        cpu_ns = 2 * sent * 1_000_000_000 // EXCHANGE_BYTES_PER_S
        line_ns = max(self.transfer_ns(one, other, sent), self.transfer_ns(other, one, sent))
        return 2 * self.between_ns(one, other) + max(cpu_ns, line_ns)

    def _relayed(self, one: int, other: int) -> bool:
        """Whether only a relay leads there."""
        ends = (self._hosts[one].coordinate, self._hosts[other].coordinate)
        return sum(end.hidden for end in ends if end is not None) > 2


def gradient_bytes(graph: CompiledGraph) -> int:
    """What copies exchange of a whole network's gradients."""
    values = sum(map(graph.held_values, graph.vnodes()))
    return values + values // 64 if graph.exchange == "int8" else 4 * values  # a scale for 256


_Place = tuple[tuple[int, ...], int]  # axes and height, µs


def _micros(coordinate: Coordinate) -> _Place:
    return tuple(round(axis * 1e6) for axis in coordinate.axes), round(coordinate.height * 1e6)


def _apart_ns(here: _Place, there: _Place) -> int:
    # For whole numbers below 2^26 the root of a sum of squares is never so close to a half that
    # its last bit, which may differ between machines, changes the rounding.
    far_us = round(math.dist(here[0], there[0])) + here[1] + there[1]
    return far_us // (NEAR_NS // 1000) * NEAR_NS


# Forecast of a step's duration
#
# A step takes as long as the longest path through the graph: the work of each VNode on its host
# (forward and backward), edges to other hosts, and waiting for busy hosts and lines. A host does
# one thing at a time, in the graph's order, and before its first VNode of this network all work for
# other networks. A tensor goes once to each host that needs it, and within a host costs nothing.
#
# With micro-batches, that is the time of the first. The others follow at the pace of the busiest
# host or line (Huang et al., "GPipe", 2019).


@dataclass(frozen=True, slots=True)
class Prediction:
    """A predicted step: its duration, and the longest path through the graph.

    `slowest_host` has the largest share of that path's time. `slowest_edge` is the path's
    slowest edge between hosts (from VNode, to VNode, seconds), if any takes time.
    `busiest_host` has the most work in a step, on this path or not. `took_ms`: what each VNode
    adds to a step, from when its host could begin.
    """

    step_s: float
    path: tuple[str, ...]
    slowest_host: str
    slowest_host_s: float
    slowest_edge: tuple[str, str, float] | None
    busiest_host: str
    busiest_s: float
    took_ms: Mapping[str, float]


def predict(
    graph: CompiledGraph,
    hosts: Sequence[HostView],
    assignments: Mapping[str, str],
    *,
    batch_size: int,
    current: Mapping[str, str] | None = None,
    micro_batches: int = 0,
) -> Prediction:
    """Predicts a step with one placement; see `Forecast`."""
    forecast = Forecast(
        graph, hosts, batch_size=batch_size, current=current, micro_batches=micro_batches
    )
    return forecast.step(assignments)


class Forecast:
    """Predicts steps of a network with different placements on the same hosts.

    `current` says which VNodes the hosts' own counts already include. `micro_batches`: of the
    batch, if not as many as the graph says. `for_token`: not a step, but what a language model
    takes for each token of an answer.

    Attributes:
        sources: by VNode, those whose outputs it takes.
        work: by VNode, in FLOPs.
        sizes: by VNode, the bytes of its output for one micro-batch.
        parts: micro-batches.
        counted: by host, how many of its VNodes are of this network already.
    """

    def __init__(
        self,
        graph: CompiledGraph,
        hosts: Sequence[HostView],
        *,
        batch_size: int,
        current: Mapping[str, str] | None = None,
        micro_batches: int = 0,
        for_token: bool = False,
    ) -> None:
        self.graph, self.hosts = graph, hosts
        self.vnodes = graph.vnodes()
        self.distances = Distances(hosts)
        self.index = {host.peer_id: number for number, host in enumerate(hosts)}
        self.counted = Counter((current or {}).values())
        self.parts = max(1, min(micro_batches or graph.micro_batches, batch_size))
        self.sources = {vnode: sources_of(graph, vnode) for vnode in self.vnodes}
        tokens = next(iter(graph.inputs.values())).shape[0] if for_token else 1
        self.work = {vnode: work_of(graph, vnode, batch_size) // tokens for vnode in self.vnodes}
        self.sizes = {
            vnode: graph.node(vnode).output.size_bytes * batch_size // self.parts // tokens
            for vnode in self.vnodes
        }

    def step(self, assignments: Mapping[str, str]) -> Prediction:
        """Linear in the graph's edges. Every VNode has one of the hosts."""
        step = _Step(self, assignments)
        for vnode in self.vnodes:
            step.compute(vnode)
        path = step.longest_path()
        on_path = step.time_on_hosts(path)
        slowest = max(sorted(on_path), key=lambda peer_id: on_path[peer_id])
        busy = {it: before + self.parts * step.load[it] for it, before in step.load_before.items()}
        busiest = max(sorted(busy), key=lambda peer_id: busy[peer_id])
        loads = ((self.hosts[self.index[peer]], ns) for peer, ns in step.load.items())
        pace_ns = max(*step.load.values(), *step.link_load.values(), slowed(loads), 0)
        return Prediction(
            (step.done_at[path[-1]] + (self.parts - 1) * pace_ns) / 1e9,
            path,
            slowest,
            on_path[slowest] / 1e9,
            step.slowest_edge(path),
            busiest,
            busy[busiest] / 1e9,
            {vnode: round(ns / 1e6, 3) for vnode, ns in step.took.items()},
        )


class _Step:
    """The first micro-batch on its way through the graph; `compute` VNodes in the graph's order.

    All times are in ns.

    Attributes:
        done_at: by VNode.
        took: by VNode, since its host was free.
        load: by host, what a micro-batch takes of its time.
        load_before: by host, its work for other networks.
        on_line: by pair of hosts, what a micro-batch takes of the line from one to the other.
    """

    def __init__(self, forecast: Forecast, assignments: Mapping[str, str]) -> None:
        self.done_at: dict[str, int] = {}
        self.took: dict[str, int] = {}
        self.load: Counter[str] = Counter()
        self.load_before: dict[str, int] = {}
        self.link_load: Counter[tuple[int, int]] = Counter()
        self._of = forecast
        self._hosts, self._distances = forecast.hosts, forecast.distances
        self._at = {vnode: forecast.index[assignments[vnode]] for vnode in forecast.vnodes}
        self._last_on: dict[int, str] = {}  # by host
        self._after: dict[str, str] = {}  # the last VNode that each VNode waited for
        self._spent: dict[str, int] = {}  # on its host, once it waits for none of this network
        self._arrived: dict[tuple[str, int], int] = {}  # by VNode and receiving host
        self._link_free_at: Counter[tuple[int, int]] = Counter()

    def compute(self, vnode: str) -> None:
        """Its host computes it when its inputs are there, and what came before is done."""
        at = self._at[vnode]
        host = self._hosts[at]
        ready, free_at = self._inputs_at(vnode), 0
        begin = ready
        if at not in self._last_on:
            others = max(0, host.vnodes - self._of.counted[host.peer_id])
            self.load_before[host.peer_id] = others * OTHERS_NS
            begin += others * OTHERS_NS
        elif (free_at := self.done_at[self._last_on[at]]) > ready:
            begin = ready = free_at
            self._after[vnode] = self._last_on[at]
        work = compute_ns(self._of.work[vnode], host, self._of.parts)
        self.load[host.peer_id] += work
        self.done_at[vnode] = begin + work
        self.took[vnode] = begin + work - free_at
        self._spent[vnode] = begin + work - ready
        self._last_on[at] = vnode

    def _inputs_at(self, vnode: str) -> int:
        """When the last input arrives."""
        ready, at = 0, self._at[vnode]
        for source in self._of.sources[vnode]:
            if source not in self.done_at:
                continue
            is_here = self._at[source] == at
            arrival = self.done_at[source] if is_here else self._arrival(source, at)
            if arrival > ready:
                ready, self._after[vnode] = arrival, source
        return ready

    def _arrival(self, source: str, at: int) -> int:
        """When an output is at another host; counts what that takes of lines and CPUs."""
        if (source, at) in self._arrived:
            return self._arrived[source, at]
        home, size, distances = self._at[source], self._of.sizes[source], self._distances
        for one, other in ((home, at), (at, home)):
            self.link_load[one, other] += distances.transfer_ns(one, other, size)
            cpu_ns = EDGE_CPU_NS + 2 * size * 1_000_000_000 // CPU_BYTES_PER_S
            self.load[self._hosts[one].peer_id] += cpu_ns
        way_ns = EDGE_NS + distances.between_ns(home, at)
        begin = max(self.done_at[source], self._link_free_at[home, at])
        sent = begin + distances.edge_ns(home, at, size) - way_ns
        self._link_free_at[home, at] = sent
        self._arrived[source, at] = sent + way_ns
        return sent + way_ns

    # Once all are computed

    def longest_path(self) -> tuple[str, ...]:
        """The VNodes that waited for each other until the last was done."""
        path = [max(self._of.vnodes, key=lambda vnode: self.done_at[vnode])]
        while path[-1] in self._after:
            path.append(self._after[path[-1]])
        return tuple(reversed(path))

    def time_on_hosts(self, path: Sequence[str]) -> Mapping[str, int]:
        """How long each host has worked on a path."""
        spent: Counter[str] = Counter()
        for vnode in path:
            spent[self._hosts[self._at[vnode]].peer_id] += self._spent[vnode]
        return spent

    def slowest_edge(self, path: Sequence[str]) -> tuple[str, str, float] | None:
        """See `Prediction`."""
        edges = [
            (self._distances.edge_ns(self._at[a], self._at[b], self._of.sizes[a]), a, b)
            for a, b in pairwise(path)
            if a in self._of.sources[b]
        ]
        ns, source, target = max(edges, default=(0, "", ""), key=lambda edge: edge[0])
        return (source, target, ns / 1e9) if ns else None
