"""The cost model for placement: predicts the step time of a given placement. Sans-I/O.

Its input is one `HostView` per host, built from the gossiped member records, which are the same on
every node. All times are integer nanoseconds, so sums do not depend on their order, and two
orchestrators with the same input get the same result.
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
from p2pnet.graph.compiler import at_length
from p2pnet.graph.muon import muon_flops
from p2pnet.graph.packed import pack_tokens
from p2pnet.graph.settings import DTYPE, TARGET
from p2pnet.graph.training_mode import mode_of
from p2pnet.orchestrator.placement.parallelism import parallelism_of

# Fixed overhead per VNode and micro-batch: Python, and kernel launches.
VNODE_NS = 800_000
# Memory-bound work, in equivalent FLOPs: per output byte (forward and backward), and per trained
# value in the optimizer. With these, an MLP, a ResNet and a transformer are predicted within 10% of
# torch's time.
FLOPS_PER_BYTE, FLOPS_PER_VALUE = 100, 130
# Assumed load per VNode of another network; member records only give their number.
OTHERS_NS = 3_000_000
# Fixed latency of sending an activation to another host and its gradient back, excluding round trip
# and transfer; and the CPU time that this costs on each host. A measured hop takes 0.58 ms with
# 1 KiB, and 1.1 ms with 128 KiB each way.
EDGE_NS = 1_000_000
EDGE_CPU_NS = 600_000
CPU_BYTES_PER_S = 700_000_000
# CPU limit of the all-reduce, including encryption, between two processes with one core each.
EXCHANGE_BYTES_PER_S = 350_000_000
# Assumed per contributed CPU, for a host that has not measured its speed yet.
GFLOPS_PER_CPU = 4.0
GFLOPS_MIN, GFLOPS_MAX = 0.1, 1e6
# Round trips are rounded down to multiples of this, and closer hosts count as one site. On a busy
# machine, the noise in a Vivaldi coordinate is this large.
NEAR_NS = 10_000_000
# A host this close that has measured only local links is local, but busy or on Wi-Fi.
LATE_NS = 3 * NEAR_NS
# Unmeasured links count as slow, between sites and within one, so they never cause a bad move.
UNMEASURED_BYTES_PER_S, UNMEASURED_NEAR_BYTES_PER_S = 1_250_000, 12_500_000
ADVERTISED_BYTES_PER_S_MIN = 1_000  # lower advertised rates are raised to this
# Added to a round trip through a relay, on top of the transfer: the relay is shared.
RELAY_NS = 100_000_000
RELAY_BYTES_PER_S = 1_250_000  # for relays that do not advertise a rate


@dataclass(frozen=True, slots=True)
class HostView:
    """A node that can host, as the cost model sees it.

    `memory_free_bytes` and `vnodes` are as advertised, so they already include this network's
    VNodes. `gflops` and the bandwidths are 0 if unmeasured. `up` and `down` are the rates to other
    sites, `near` is the rate within the site.
    """

    peer_id: str
    cpus: float
    memory_free_bytes: int
    gflops: float
    vnodes: int = 0
    ip_group: str = ""
    coordinate: Coordinate | None = None
    suspect: bool = False  # suspected by the failure detector
    gateways: tuple[str, ...] = ()  # other systems that its gateways reach
    fingerprint: str = ""  # identifies how it rounds; "" if unknown
    up_bytes_per_s: int = 0
    down_bytes_per_s: int = 0
    near_bytes_per_s: int = 0
    memory_bytes: int = 0  # its memory limit
    machine: str = ""  # hosts on one machine share its CPUs; "" if unknown
    shared: frozenset[str] = frozenset()  # VNodes whose frozen weights it has for another network
    workers: int = 1  # micro-batches at a time, each at `gflops`


@dataclass(frozen=True, slots=True)
class Samples:
    """A packed network's samples: their mean length, and the share of tokens that are targets.

    Attributes:
        longest: the tokens of the longest one; 0 if the data is unknown.
    """

    tokens: int = 512
    trained: float = 1.0
    longest: int = 0

    def pack_tokens(self, graph: CompiledGraph, batch_size: int) -> int:
        """The pack length for which their job reserves memory."""
        return pack_tokens(graph, self.longest or self.tokens, batch_size)


USUAL_SAMPLES = Samples()


@dataclass(frozen=True, slots=True)
class PlannedJob:
    """The job that `p2pnet plan` predicts.

    Attributes:
        samples: how many it trains; 0: it is long.
        kind: of a packed network's samples.
        usual_step_s: the step time of the median host, if it is known.
        replays: how often each update is replayed to verify it, on average.
        volunteers: the members of a community that may train, but not host.
        trusted: how many trusted nodes that community has.
    """

    samples: int = 0
    kind: Samples = USUAL_SAMPLES
    usual_step_s: float = 0.0
    replays: float = 0.0
    in_community: bool = False
    volunteers: Sequence[HostView] = ()
    trusted: int = 0


def speed_of(host: HostView) -> float:
    """One worker's speed in GFLOP/s (FLOPs per nanosecond)."""
    gflops = host.gflops if host.gflops > 0 else GFLOPS_PER_CPU * host.cpus / host.workers
    # With the arguments in this order, a NaN from a peer becomes the minimum.
    return max(GFLOPS_MIN, min(gflops, GFLOPS_MAX))


def work_of(graph: CompiledGraph, vnode: str, batch_size: int) -> int:
    """A VNode's work in one step, forward and backward, in FLOPs.

    Here and below, the batch size of a packed network counts tokens.
    """
    if graph.is_packed:
        return packed_work(graph, vnode, batch_size, USUAL_SAMPLES)
    nodes = [graph.node(entry) for entry in graph.entries(vnode)]
    each = sum(node.flops_forward + node.flops_backward for node in nodes)
    each += FLOPS_PER_BYTE * sum(node.output.size_bytes for node in nodes)
    return each * batch_size + optimizer_work(graph, vnode)


def optimizer_work(graph: CompiledGraph, vnode: str) -> int:
    """The part of `work_of` that does not depend on the batch size."""
    return FLOPS_PER_VALUE * graph.held_values(vnode) + muon_flops(graph, vnode)


def packed_work(
    graph: CompiledGraph, vnode: str, tokens: int, samples: Samples, recomputed: float = 0.0
) -> int:
    """`work_of` for a packed network, if that share of its layers' forward passes is repeated."""
    length = min(samples.tokens, graph.max_length)
    sized, each = at_length(graph, length), 0.0
    for node in map(sized.node, graph.entries(vnode)):
        if node.id == graph.head:
            each += (node.flops_forward + node.flops_backward) * samples.trained
        elif node.id not in (graph.output, graph.loss.id):  # the head does their work
            once = node.flops_forward + FLOPS_PER_BYTE * node.output.size_bytes / 2
            each += once * (1 + recomputed) + node.flops_backward + once - node.flops_forward
    return int(each * tokens / length) + optimizer_work(graph, vnode)


def usual_batch(graph: CompiledGraph) -> int:
    """The batch size that a placement is optimized for."""
    mode = mode_of(graph)
    return mode.size_of(mode.placed_batch_size, USUAL_SAMPLES.tokens)


def batch_size_of(graph: CompiledGraph, predictions: int) -> int:
    """The batch size of a step whose metrics count that many predictions.

    A classifier makes one per label, such as each token of a sample. Ignored labels do not count,
    so the result may be too small, which errs towards fewer replicas.
    """
    if mode_of(graph).counts_tokens or graph.target.dtype == DTYPE:
        return predictions
    return -(-predictions // math.prod(graph.target.shape))


def compute_ns(work: int, host: HostView, parts: int = 1) -> int:
    """A VNode's compute time for one of `parts` micro-batches."""
    return VNODE_NS + int(work / speed_of(host)) // parts


def without_vnodes(hosts: Iterable[HostView], placed_on: Iterable[str]) -> list[HostView]:
    """The hosts with one VNode fewer for each time that `placed_on` names them."""
    counts = Counter(placed_on)
    return [replace(host, vnodes=max(0, host.vnodes - counts[host.peer_id])) for host in hosts]


def needs_of(graph: CompiledGraph, vnodes: Iterable[str]) -> tuple[str, ...]:
    """The other systems that a host of these VNodes needs a gateway to, sorted."""
    kinds = (neighbour_of(graph.node(entry).type) for v in vnodes for entry in graph.entries(v))
    return tuple(sorted(dict.fromkeys(kind for kind in kinds if kind)))


def reaches(host: HostView, needs: Iterable[str]) -> bool:
    """Whether a host has gateways to all of these systems."""
    return all(kind in host.gateways for kind in needs)


def sources_of(graph: CompiledGraph, vnode: str) -> tuple[str, ...]:
    """The other VNodes whose outputs this one takes, each once; excludes network inputs."""
    refs = (ref for entry in graph.entries(vnode) for ref in graph.node(entry).inputs)
    homes = (graph.home(ref) for ref in refs if ref not in graph.inputs and ref != TARGET)
    return tuple(dict.fromkeys(home for home in homes if home != vnode))


def slowed(loads: Iterable[tuple[HostView, int]]) -> int:
    """The time of the slowest machine, when the workers of its hosts share its CPUs."""
    total, cpus = Counter[str](), Counter[str]()
    for host, load in loads:
        if load:
            machine = host.machine or host.peer_id
            total[machine] += load
            cpus[machine] = max(1, cpus[machine], int(host.cpus))
    return max((total[machine] // cpus[machine] for machine in total), default=0)


# Links


class Distances:
    """Round-trip times (from Vivaldi coordinates) and bandwidths between hosts, by index.

    A host without a coordinate gets the average distance between the others.
    """

    def __init__(self, hosts: Sequence[HostView]) -> None:
        self._hosts = hosts
        self.index = {host.peer_id: number for number, host in enumerate(hosts)}
        self._places = [None if h.coordinate is None else _micros(h.coordinate) for h in hosts]
        # Peer ids are hashes, so adjacent hosts in this order are random pairs.
        order = sorted(range(len(hosts)), key=lambda index: hosts[index].peer_id)
        known = [place for index in order if (place := self._places[index]) is not None]
        pairs = [_apart_ns(a, b) for a, b in pairwise(known)]
        # Rounded up, so that no host appears near two sites that are far apart.
        self._unknown_ns = -(-sum(pairs) // max(1, len(pairs) * NEAR_NS)) * NEAR_NS

    def between_ns(self, one: int, other: int) -> int:
        """The round-trip time between two hosts, a multiple of NEAR_NS; 0 within a site."""
        if one == other:
            return 0
        here, there = self._places[one], self._places[other]
        apart_ns = self._unknown_ns if here is None or there is None else _apart_ns(here, there)
        return apart_ns + RELAY_NS * self._relayed(one, other)

    def bytes_per_s(self, one: int, other: int) -> int:
        """The bandwidth from one host to the other."""
        here, there = self._hosts[one], self._hosts[other]
        apart_ns = self.between_ns(one, other)
        knows_no_other = all(h.near_bytes_per_s and not h.up_bytes_per_s for h in (here, there))
        if not apart_ns or (apart_ns <= LATE_NS and knows_no_other):
            # A host that has measured only its uplink may have no local peer, and not know it yet.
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
        return max(ADVERTISED_BYTES_PER_S_MIN, min(rates))

    def transfer_ns(self, one: int, other: int, size_bytes: int) -> int:
        """The transfer time to the other host, excluding latency."""
        return size_bytes * 1_000_000_000 // self.bytes_per_s(one, other)

    def edge_ns(self, one: int, other: int, size_bytes: int) -> int:
        """The time to send an activation to the other host, and its gradient back."""
        if one == other:
            return 0
        both_ns = sum(self.transfer_ns(*ends, size_bytes) for ends in ((one, other), (other, one)))
        return EDGE_NS + self.between_ns(one, other) + both_ns

    def all_reduce_ns(self, one: int, other: int, size_bytes: int, replicas: int) -> int:
        """The time of an all-reduce of gradients of this size among that many replicas."""
        sent = 2 * size_bytes * (replicas - 1) // replicas  # and as many bytes are received
        cpu_ns = 2 * sent * 1_000_000_000 // EXCHANGE_BYTES_PER_S
        line_ns = max(self.transfer_ns(one, other, sent), self.transfer_ns(other, one, sent))
        return 2 * self.between_ns(one, other) + max(cpu_ns, line_ns)

    def _relayed(self, one: int, other: int) -> bool:
        """Whether two hosts can reach each other only through a relay."""
        ends = (self._hosts[one].coordinate, self._hosts[other].coordinate)
        return sum(end.hidden for end in ends if end is not None) > 2


def gradient_bytes(graph: CompiledGraph) -> int:
    """The size of a whole network's gradients in the all-reduce."""
    values = sum(map(graph.held_values, graph.vnodes()))
    return values + values // 64 if graph.exchange == "int8" else 4 * values  # a scale per 256


_Place = tuple[tuple[int, ...], int]  # axes and height, µs


def _micros(coordinate: Coordinate) -> _Place:
    return tuple(round(axis * 1e6) for axis in coordinate.axes), round(coordinate.height * 1e6)


def _apart_ns(here: _Place, there: _Place) -> int:
    # For integers below 2^26, the root of a sum of squares is never so close to a half that its
    # last bit, which may differ between machines, changes the rounding.
    far_us = round(math.dist(here[0], there[0])) + here[1] + there[1]
    return far_us // (NEAR_NS // 1000) * NEAR_NS


# Predicting the step time
#
# A step takes as long as the graph's critical path: each VNode's work on its host (forward and
# backward), edges between hosts, and waiting for busy hosts and links. A host does one thing at a
# time, in the graph's order, and finishes all work for other networks first. A tensor is sent once
# to each host that needs it, and costs nothing within a host.
#
# With micro-batches, that is the latency of the first. The others follow at the pace of the busiest
# host or link (Huang et al., "GPipe", 2019). A host computes as many at a time as it has workers.


@dataclass(frozen=True, slots=True)
class Prediction:
    """A predicted step: its duration and its critical path.

    Attributes:
        slowest_host: has the largest share of the critical path.
        slowest_edge: the path's slowest edge between hosts (source, target, seconds), if any.
        busiest_host: has the most work in a step, on the critical path or not.
        took_ms: what each VNode adds to a step, from when its host became free.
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
    micro_batches: int = 0,
) -> Prediction:
    """Predicts the step time of one placement; see `Forecast`."""
    forecast = Forecast(graph, hosts, batch_size=batch_size, micro_batches=micro_batches)
    return forecast.step(assignments)


class Forecast:
    """Predicts a network's step time for different placements on the same hosts.

    Args:
        current: the placement that the hosts' advertised VNode counts already include.
        micro_batches: overrides the graph's setting.
        for_token: predicts the decoding of one token of a language model instead.

    Attributes:
        sources: by VNode, the VNodes whose outputs it takes.
        work: by VNode, in FLOPs.
        sizes: by VNode, its output's bytes for one micro-batch.
        parts: the number of micro-batches.
        others_ns: by a host's index, its work for other networks.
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
        self.index = self.distances.index
        ours = Counter((current or {}).values())
        self.others_ns = [max(0, host.vnodes - ours[host.peer_id]) * OTHERS_NS for host in hosts]
        self.parallelism = parallelism_of(graph, batch_size, micro_batches)
        self.parts = self.parallelism.parts
        self.tile_speedups = [self.parallelism.tile_speedup(host.workers) for host in hosts]
        self.sources = {vnode: sources_of(graph, vnode) for vnode in self.vnodes}
        tokens = next(iter(graph.inputs.values())).shape[0] if for_token else 1
        self.work = {vnode: work_of(graph, vnode, batch_size) // tokens for vnode in self.vnodes}
        self.sizes = {
            vnode: graph.node(vnode).output.size_bytes * batch_size // self.parts // tokens
            for vnode in self.vnodes
        }
        if graph.is_packed:  # the head sends only its loss
            self.sizes = {vnode: size // graph.part_tokens for vnode, size in self.sizes.items()}
            self.sizes |= {vnode: 8 for vnode in (graph.head, graph.output) if vnode in self.sizes}

    def step(self, assignments: Mapping[str, str]) -> Prediction:
        """Predicts a step with every VNode on one of the hosts; linear in the graph's edges."""
        step = _Step(self, assignments)
        for vnode in self.vnodes:
            step.compute(vnode)
        path = step.longest_path()
        on_path = Counter[str]()
        for vnode in path:
            on_path[assignments[vnode]] += step.spent[vnode]
        slowest = max(sorted(on_path), key=lambda peer_id: on_path[peer_id])
        used = {peer: self.hosts[self.index[peer]] for peer in step.load}
        turns = {peer: self.parallelism.waves(host.workers) for peer, host in used.items()}
        busy = {p: self.others_ns[self.index[p]] + turns[p] * ns for p, ns in step.load.items()}
        busiest = max(sorted(busy), key=lambda peer_id: busy[peer_id])
        first_wave = self.parallelism.used(max(host.workers for host in used.values()))
        rest_ns = max(
            *((turns[peer] - 1) * ns for peer, ns in step.load.items()),
            (self.parts - 1) * max(step.link_load.values(), default=0),
            (self.parts - first_wave) * slowed((used[p], ns) for p, ns in step.load.items()),
        )
        return Prediction(
            (step.done_at[path[-1]] + rest_ns) / 1e9,
            path,
            slowest,
            on_path[slowest] / 1e9,
            step.slowest_edge(path),
            busiest,
            busy[busiest] / 1e9,
            {vnode: round(ns / 1e6, 3) for vnode, ns in step.took.items()},
        )


class _Step:
    """Simulates the first micro-batch; call `compute` for each VNode in the graph's order.

    All times are in nanoseconds.

    Attributes:
        done_at: by VNode.
        took: by VNode, measured from when its host became free.
        load: by host, its busy time per micro-batch.
        link_load: by (sender, receiver), the link's busy time per micro-batch.
    """

    def __init__(self, forecast: Forecast, assignments: Mapping[str, str]) -> None:
        self.done_at: dict[str, int] = {}
        self.took: dict[str, int] = {}
        self.load: Counter[str] = Counter()
        self.link_load: Counter[tuple[int, int]] = Counter()
        self._of = forecast
        self._hosts, self._distances = forecast.hosts, forecast.distances
        self._at = {vnode: forecast.index[assignments[vnode]] for vnode in forecast.vnodes}
        self._last_on: dict[int, str] = {}  # by host
        self._after: dict[str, str] = {}  # the last VNode that each VNode waited for
        self.spent: dict[str, int] = {}  # time on its host, excluding waits for this network
        self._arrived: dict[tuple[str, int], int] = {}  # by VNode and receiving host
        self._link_free_at: Counter[tuple[int, int]] = Counter()

    def compute(self, vnode: str) -> None:
        """Runs a VNode once its inputs have arrived and its host is free."""
        at = self._at[vnode]
        host = self._hosts[at]
        ready, free_at = self._inputs_at(vnode), 0
        begin = ready
        if at not in self._last_on:
            begin += self._of.others_ns[at]
        elif (free_at := self.done_at[self._last_on[at]]) > ready:
            begin = ready = free_at
            self._after[vnode] = self._last_on[at]
        work = compute_ns(
            int(self._of.work[vnode] / self._of.tile_speedups[at]), host, self._of.parts
        )
        self.load[host.peer_id] += work
        self.done_at[vnode] = begin + work
        self.took[vnode] = begin + work - free_at
        self.spent[vnode] = begin + work - ready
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
        """When an output arrives at another host; adds the transfer to the link and CPU loads."""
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

    # Results

    def longest_path(self) -> tuple[str, ...]:
        """The critical path: the chain of VNodes that the last one waited for."""
        path = [max(self._of.vnodes, key=lambda vnode: self.done_at[vnode])]
        while path[-1] in self._after:
            path.append(self._after[path[-1]])
        return tuple(reversed(path))

    def slowest_edge(self, path: Sequence[str]) -> tuple[str, str, float] | None:
        """A path's slowest edge between hosts, as (source, target, seconds), if it has one."""
        edges = [
            (self._distances.edge_ns(self._at[a], self._at[b], self._of.sizes[a]), a, b)
            for a, b in pairwise(path)
            if a in self._of.sources[b]
        ]
        ns, source, target = max(edges, default=(0, "", ""), key=lambda edge: edge[0])
        return (source, target, ns / 1e9) if ns else None
