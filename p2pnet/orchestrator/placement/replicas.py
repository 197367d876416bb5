"""Places the replicas of VNodes, and predicts the speedup of data parallelism. Sans-I/O.

Replicas should fail independently, so they get different hosts, in different IP groups if possible.
Replicas that do not fit are omitted: the network still trains, but rolls back to its last commit
when a host dies. All choices are deterministic.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.data_parallel import Replicas
from p2pnet.graph.memory import vnode_bytes
from p2pnet.graph.settings import OFF
from p2pnet.orchestrator.placement.cost_model import (
    Distances,
    Forecast,
    HostView,
    gradient_bytes,
    reaches,
    slowed,
    usual_batch,
    without_vnodes,
)
from p2pnet.orchestrator.placement.host_memory import shared_bytes, with_working_memory
from p2pnet.orchestrator.placement.out_of_memory import SwarmTooSmallError
from p2pnet.orchestrator.placement.partitioning import reports_of
from p2pnet.orchestrator.placement.placer import place
from p2pnet.v1.records_pb2 import Limits

NO_LIMITS = Limits()
WORTH = 1.1  # another replica must speed up a step by this factor


def replica_count(replicas: Replicas) -> int:
    """The total number of VNode replicas."""
    return sum(map(len, replicas.values()))


def full_replicas(replicas: Replicas) -> int:
    """The number of complete replicas of the network; 1 if it is not placed."""
    return min(map(len, replicas.values()), default=1)


def vnodes_per_host(replicas: Replicas) -> Counter[str]:
    """How many VNodes each host has."""
    return Counter(host for hosts in replicas.values() for host in hosts)


def add_replicas(
    graph: CompiledGraph,
    hosts: Sequence[HostView],
    placed: Mapping[str, str],
    *,
    current: Replicas,
    hosts_max: int = 0,
) -> Replicas:
    """Adds further replicas to a placement, as many as the spec asks for and as fit.

    Args:
        placed: the hosts of the first replicas.
        current: the current replicas, whose memory this network may reuse.
        hosts_max: the maximum number of hosts, including those in `placed`; 0 means no limit.
    """
    begun = {peer for peers in current.values() for peer in peers}
    hosts = with_working_memory(graph, hosts, begun, may_be_alone=False)
    free = {host.peer_id: host.memory_free_bytes for host in hosts}
    by_id = {host.peer_id: host for host in hosts}

    def need_on(peer: str, *vnodes: str) -> int:
        own = sum(vnode_bytes(graph, vnode) for vnode in vnodes)
        return own - shared_bytes(graph, vnodes, by_id[peer])

    groups = {host.peer_id: host.ip_group or host.peer_id for host in hosts}
    usable = [host for host in hosts if not host.suspect]
    for vnode in graph.vnodes():
        for peer in current.get(vnode, ()):
            if peer in free:
                free[peer] += need_on(peer, vnode)
        if placed[vnode] in free:
            free[placed[vnode]] -= need_on(placed[vnode], vnode)
    chosen: dict[str, tuple[str, ...]] = {vnode: (host,) for vnode, host in placed.items()}
    used = dict.fromkeys(placed.values())
    load = dict.fromkeys(free, 0)
    for unit in reports_of(graph):
        first = unit.vnodes[0]
        taken = [placed[first]]
        reaching = [host.peer_id for host in usable if reaches(host, unit.needs)]
        for _ in range(graph.replicas - 1):
            near = {groups.get(peer, peer) for peer in taken}
            full = 0 < hosts_max <= len(used)
            had = current.get(first, ())[1:]  # its current hosts are preferred
            able = [
                (peer not in had, groups[peer] in near, load[peer], -free[peer], peer)
                for peer in reaching
                if peer not in taken
                and (peer in used or not full)
                and free[peer] >= need_on(peer, *unit.vnodes)
            ]
            if not able:
                break
            peer = min(able)[-1]
            taken.append(peer)
            used[peer] = None
            free[peer] -= need_on(peer, *unit.vnodes)
            load[peer] += len(unit.vnodes)
        for vnode in unit.vnodes:
            chosen[vnode] = (placed[vnode], *taken[1:])
    return chosen


def latencies_ns(hosts: Sequence[HostView], me: str) -> dict[str, int]:
    """Each host's latency to `me`, where steps are decided and most networks are fed."""
    distances = Distances(hosts)
    if (here := distances.index.get(me)) is None:
        return {}
    return {peer: distances.edge_ns(here, at, 0) for peer, at in distances.index.items()}


def place_replicas(
    graph: CompiledGraph,
    hosts: Sequence[HostView],
    *,
    current: Replicas,
    limits: Limits = NO_LIMITS,
    count: int = 0,
    me: str = "",
) -> Replicas:
    """Places complete replicas of the network ("rows"), for data parallelism.

    Each row gets its own hosts, so a shard stays within them, and its own IP groups if it fits
    there. There are `count` rows, or as many as the spec asks for, as far as they fit. The first is
    placed near `me`, and the others where the all-reduce with it is fastest. This network's own
    memory must count as free in `hosts`. See `add_replicas` for the other arguments.

    Raises:
        SwarmTooSmallError: not even one row fits.
    """
    left = {host.peer_id: host for host in hosts}
    most = min(len(hosts), limits.hosts_max or len(hosts))
    wanted = count or graph.replicas_max
    fewest = max(1, most // wanted)
    found: list[Mapping[str, str]] = []
    used: Counter[str] = Counter()  # hosts by IP group
    adds_ns = latencies_ns(hosts, me)
    for number in range(wanted):
        before = {vnode: peers[number] for vnode, peers in current.items() if peers[number:]}
        row: Mapping[str, str] = before if len(before) == len(graph.vnodes()) else {}
        if not row or not all(peer in left for peer in row.values()):
            apart = [
                host for host in left.values() if not host.ip_group or host.ip_group not in used
            ]
            least = max(0, -(-(limits.hosts_min - used.total()) // (wanted - number)))
            attempt = partial(place, graph, current=before, hosts_min=least, adds_ns=adds_ns)
            for able in (apart, list(left.values())):
                try:
                    row = _narrow(partial(attempt, able), max(least, fewest), most)
                    break
                except SwarmTooSmallError:
                    if number == 0:
                        raise
            else:
                break
        found.append(row)
        if number == 0 and wanted > 1:
            adds_ns = _all_reduces_ns(graph, hosts, row[graph.vnodes()[0]], wanted)
        for peer in dict.fromkeys(row.values()):
            used[left.pop(peer).ip_group] += 1
            most -= 1
        if most < 1:
            break
    return {vnode: tuple(row[vnode] for row in found) for vnode in graph.vnodes()}


def _narrow(attempt: Callable[..., dict[str, str]], fewest: int, most: int) -> dict[str, str]:
    """Calls `attempt` with a doubling `hosts_max`, from `fewest` on, until the row fits."""
    while fewest < most:
        with suppress(SwarmTooSmallError):
            return attempt(hosts_max=fewest)
        fewest = min(2 * fewest, most)
    return attempt(hosts_max=fewest)


def _all_reduces_ns(
    graph: CompiledGraph, hosts: Sequence[HostView], first: str, replicas: int
) -> dict[str, int]:
    """For each host, the time of an all-reduce with the host `first`."""
    distances, size = Distances(hosts), gradient_bytes(graph)
    index = distances.index
    return {
        peer: 0 if peer == first else distances.all_reduce_ns(index[first], number, size, replicas)
        for peer, number in index.items()
    }


@dataclass(frozen=True, slots=True)
class ReplicatedStep:
    """A predicted step of `count` replicas, including `exchange_s` for the all-reduce."""

    count: int
    step_s: float
    exchange_s: float
    replicas: Replicas


def predict_replicated(
    graph: CompiledGraph,
    hosts: Sequence[HostView],
    replicas: Replicas,
    *,
    batch_size: int,
    current: Replicas | None = None,
) -> ReplicatedStep:
    """Predicts the step time when the replicas divide the data-parallel shards."""
    count = full_replicas(replicas)
    shards = -(-graph.lanes // count)  # on the replica that has the most
    all_rows = [{vnode: peers[at] for vnode, peers in replicas.items()} for at in range(count)]
    free = without_vnodes(hosts, vnodes_per_host(current or {}).elements())
    size, parts = (max(1, n * shards // graph.lanes) for n in (batch_size, graph.micro_batches))
    forecast = Forecast(graph, free, batch_size=size, micro_batches=parts)
    rows_s = [forecast.step(row).step_s for row in all_rows]
    there, first = {host.peer_id: host for host in hosts}, graph.vnodes()[0]
    loads = (  # CPU time
        (host, int(step_s * 1e9 * forecast.parallelism.speedup(host.workers)))
        for host, step_s in zip((there[row[first]] for row in all_rows), rows_s, strict=True)
    )
    compute_s = max(*rows_s, slowed(loads) / 1e9)
    exchange_s = 0.0
    if count > 1:
        all_reduce_ns = _all_reduces_ns(graph, hosts, replicas[graph.vnodes()[0]][0], count)
        exchange_s = max(all_reduce_ns[peer] for row in all_rows[1:] for peer in row.values()) / 1e9
    return ReplicatedStep(count, compute_s + exchange_s, exchange_s, replicas)


def predict_with_replicas(
    graph: CompiledGraph,
    hosts: Sequence[HostView],
    count: int,
    *,
    batch_size: int,
    current: Replicas | None = None,
    limits: Limits = NO_LIMITS,
    me: str = "",
) -> ReplicatedStep:
    """Places up to `count` replicas with `place_replicas`, and predicts the step time."""
    found = place_replicas(graph, hosts, current=current or {}, limits=limits, count=count, me=me)
    return predict_replicated(graph, hosts, found, batch_size=batch_size, current=current)


def fastest_replication(
    graph: CompiledGraph,
    hosts: Sequence[HostView],
    *,
    current: Replicas,
    limits: Limits = NO_LIMITS,
    me: str = "",
    batch_size: int = 0,
    measured_s: Mapping[int, float] | None = None,
) -> ReplicatedStep:
    """Implements `replicas: auto`: adds replicas on idle hosts while steps get clearly faster.

    A verified network gets at least two.

    Args:
        batch_size: samples per step; 0 means the graph's maximum.
        measured_s: measured step times by number of replicas. They override predictions, and
            other predictions are scaled by the error for the current number.
    """
    needed = 1 if graph.checked == OFF else 2
    ours = vnodes_per_host(current)
    idle = [host for host in hosts if host.vnodes <= ours[host.peer_id]]
    found: list[ReplicatedStep] = []
    size = batch_size or usual_batch(graph)
    attempt = partial(predict_with_replicas, batch_size=size, current=current, limits=limits, me=me)
    for count in range(1, graph.replicas_max + 1):
        try:
            more = attempt(graph, hosts if count <= needed else idle, count)
        except SwarmTooSmallError:
            if not found:
                raise
            break
        if more.count < count:
            break
        found.append(more)
    measured_s = measured_s or {}
    known = {s.count: measured_s[s.count] / s.step_s for s in found if s.count in measured_s}
    usual = known.get(full_replicas(current), 1.0)
    steps_s = [step.step_s * known.get(step.count, usual) for step in found]
    best = 0
    for number, step_s in enumerate(steps_s):
        if found[number].count <= needed or steps_s[best] >= WORTH * step_s:
            best = number
    return found[best]
