"""The error for a network that does not fit into the swarm's free memory."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from p2pnet.base.units import format_size
from p2pnet.errors import UsageError
from p2pnet.graph.catalogue.components import needs_gateway, neighbour_of
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.default_split import default_micro_batches, has_default_split
from p2pnet.graph.draft import USUAL_BATCH
from p2pnet.graph.memory import host_bytes
from p2pnet.graph.training_mode import mode_of
from p2pnet.orchestrator.placement.cost_model import HostView, reaches
from p2pnet.orchestrator.placement.host_memory import memory_by_host
from p2pnet.orchestrator.placement.partitioning import Unit, units_of


@dataclass(frozen=True, slots=True)
class Shortage:
    """What the swarm lacks; the field names are keys of `p2pnet plan --json`.

    Attributes:
        memory_missing_bytes: the shortfall; 0 if there is enough memory, but fragmented.
        peers_missing: how many more peers with `peer_bytes` free would be enough.
        peer_bytes: the most that a peer has free, or what the largest VNode needs if more.
        batch_max: a batch size with which the network probably fits; 0 if there is none.
    """

    memory_missing_bytes: int
    peers_missing: int
    peer_bytes: int
    batch_max: int = 0


class SwarmTooSmallError(UsageError):
    """The network does not fit into the free memory."""

    def __init__(self, text: str, shortage: Shortage) -> None:
        super().__init__(text)
        self.shortage = shortage


def too_small(
    graph: CompiledGraph,
    hosts: Sequence[HostView],
    unplaced: Sequence[Unit],
    current: Mapping[str, str],
) -> SwarmTooSmallError:
    """Builds the error, with a message that explains what would help."""
    for unit in unplaced:
        if unit.needs and not any(reaches(host, unit.needs) for host in hosts):
            node = next(graph.node(v) for v in unit.vnodes if neighbour_of(graph.node(v).type))
            text = f"{node.id} {needs_gateway(neighbour_of(node.type))}, and no usable peer has one"
            return SwarmTooSmallError(text, Shortage(0, 1, unit.memory_bytes))
    there = {host.peer_id for host in hosts}
    ours = memory_by_host(graph, (p for p in current.items() if p[1] in there), hosts).total()
    shared = {vnode for host in hosts for vnode in host.shared}
    total = host_bytes(graph) - sum(graph.weight_bytes(vnode) for vnode in shared)
    once = mode_of(graph).working_bytes(alone=len(hosts) == 1)
    free = [host.memory_free_bytes for host in hosts]
    largest, need = max(free, default=0), unplaced[0].memory_bytes + once
    each = max(largest, *(unit.memory_bytes + once for unit in unplaced))
    peers = _bins([unit.memory_bytes for unit in unplaced], each - once)
    missing = max(0, total - sum(free) - ours)
    smaller, other = 0, ""
    if graph.is_packed:
        other = f", or perhaps a --max-length below {graph.max_length}"
    elif smaller := _smaller_batch(graph, sum(free) + ours, largest):
        other = f", or `batch_max: {smaller}`"
    if not hosts:
        text = (
            f"no peer here hosts VNodes: start one with `p2pnet join`; the network needs "
            f"{format_size(total)}, on one peer or on several"
        )
    else:
        have = "1 peer has" if len(hosts) == 1 else f"{len(hosts)} peers have"
        sum_free = format_size(sum(free) + ours)
        lack = f"and {have} {sum_free} free, but in pieces that are too small or too few"
        if missing:
            lack = f"{format_size(missing)} more than the {sum_free} that {have} free"
        most = f"and the most that a peer has free is {format_size(largest)}"
        if need <= largest:
            most = "and does not fit once the others are placed"
        text = (
            f"the swarm is too small: VNode {unplaced[0].vnodes[0]} needs {format_size(need)} "
            f"{most}; the network needs {format_size(total)} in all, {lack}: {peers} more "
            f"peer{'s' if peers > 1 else ''} with {format_size(each)} free would do, or a larger "
            f"--memory on existing peers{other}"
        )
    return SwarmTooSmallError(text, Shortage(missing, peers, each, smaller))


def _smaller_batch(graph: CompiledGraph, free_bytes: int, largest_bytes: int) -> int:
    """The largest batch size, up to the usual one, that fits into memory; 0 if none does."""
    size = USUAL_BATCH
    while size >= (1 if has_default_split(graph) else graph.micro_batches):
        if size < graph.batch_max:
            smaller = replace(graph, batch_max=size)
            if has_default_split(graph):  # as the spec would be compiled with this `batch_max`
                smaller = replace(smaller, micro_batches=default_micro_batches(smaller))
            needs = [unit.memory_bytes for unit in units_of(smaller)]
            if sum(needs) <= free_bytes and max(needs) <= largest_bytes:
                return size
        size //= 2
    return 0


def _bins(needs: Sequence[int], size: int) -> int:
    """The number of bins of that size that hold all needs, by next-fit decreasing."""
    boxes, room = 0, 0
    for need in sorted(needs, reverse=True):
        if need > room:
            boxes, room = boxes + 1, size
        room -= need
    return boxes
