"""The error for a network that does not fit into the swarm's free memory."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from p2pnet.base.keys import short
from p2pnet.base.memory_advice import join_advice
from p2pnet.base.text import counted
from p2pnet.base.units import format_size
from p2pnet.errors import UsageError
from p2pnet.graph.catalogue.components import needs_gateway, neighbour_of
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.default_split import default_micro_batches, has_default_split
from p2pnet.graph.memory import headroom_bytes, host_bytes
from p2pnet.graph.packed import PACK_TOKENS
from p2pnet.graph.settings import USUAL_BATCH
from p2pnet.graph.training_mode import mode_of
from p2pnet.orchestrator.placement.cost_model import HostView, reaches
from p2pnet.orchestrator.placement.host_memory import (
    memory_by_host,
    shared_bytes,
    with_memory_freed,
)
from p2pnet.orchestrator.placement.partitioning import Unit, reports_of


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
    """Builds the error, whose two sentences are a command that would help, and the cause."""
    for unit in unplaced:
        if unit.needs and not any(reaches(host, unit.needs) for host in hosts):
            node = next(graph.node(v) for v in unit.vnodes if neighbour_of(graph.node(v).type))
            text = f"{node.id} {needs_gateway(neighbour_of(node.type))}, and no usable peer has one"
            return SwarmTooSmallError(text, Shortage(0, 1, unit.memory_bytes))
    there = {host.peer_id for host in hosts}
    placed = [(vnode, peer) for vnode, peer in current.items() if peer in there]
    ours = memory_by_host(graph, placed, hosts).total()
    shared = {vnode for host in hosts for vnode in host.shared}
    total = host_bytes(graph) - sum(graph.weight_bytes(vnode) for vnode in shared)
    once = mode_of(graph).working_bytes(alone=len(hosts) == 1)
    free = [host.memory_free_bytes for host in hosts]
    largest, need = max(free, default=0), unplaced[0].memory_bytes + once
    each = max(largest, *(unit.memory_bytes + once for unit in unplaced))
    peers = _bins([unit.memory_bytes for unit in unplaced], each - once)
    missing = max(0, total - sum(free) - ours)
    smaller = 0 if graph.is_packed else _smaller_batch(graph, sum(free) + ours, largest)
    needs = f"it needs {format_size(total)}"
    if shared:
        needs += " besides its base model"
    elif graph.weights != "float32":
        needs += f" in {graph.weights}"
    if not hosts:
        cause = f"no peer here hosts VNodes, and {needs}, on one peer or on several"
    else:
        have = "1 peer has" if len(hosts) == 1 else f"{len(hosts)} peers have"
        lack = f"{needs}, and {have} {format_size(sum(free) + ours)} free"
        is_most_of_it = 2 * unplaced[0].memory_bytes > host_bytes(graph)
        if need > largest and (is_most_of_it or not missing):
            lack = (
                f"its {_name_of(graph, unplaced[0])} alone needs {format_size(need)}, and no "
                f"peer has more than {format_size(largest)} free"
            )
        elif not missing:
            lack += ", but in pieces that are too small or too few"
        cause = f"the swarm is too small: {lack}"
        if not _is_whole(graph):
            cause += f"; {counted(peers, 'more peer')} with {format_size(each)} free would do too"
            cause += f", or `batch_max: {smaller}`" if smaller else ""
    advice = _more_memory(graph, with_memory_freed(graph, hosts, placed))
    return SwarmTooSmallError(f"{advice} Now {cause}", Shortage(missing, peers, each, smaller))


def too_large_for_rounds(graph: CompiledGraph, hosts: Sequence[HostView], tokens: int) -> str:
    """The message for a network in rounds that these hosts could only train together."""
    return (
        f"{_more_memory(graph, hosts, max(tokens, PACK_TOKENS))} In rounds each peer trains the "
        "whole network; with rounds=0 or --rounds 0 it trains without rounds, as a pipeline"
    )


def _is_whole(graph: CompiledGraph) -> bool:
    """Whether one host must have room for the whole network."""
    return bool(graph.is_packed and graph.rounds)


def _name_of(graph: CompiledGraph, unit: Unit) -> str:
    group = graph.node(unit.vnodes[0]).group
    return f"group {group}" if group else f"layer {unit.vnodes[0]}"


def _more_memory(graph: CompiledGraph, hosts: Sequence[HostView], tokens: int = PACK_TOKENS) -> str:
    """Advises a `--memory` for one host, with room for the kernels and texts of this length."""
    kernels = headroom_bytes(graph)
    whole = host_bytes(graph, tokens=tokens) + kernels
    if not hosts:
        return join_advice(graph.name, "", whole)

    def saved(host: HostView) -> int:
        return shared_bytes(graph, host.shared, host)

    *others, best = sorted(hosts, key=lambda h: (h.memory_free_bytes + saved(h), h.peer_id))
    needed = whole - saved(best)
    if not _is_whole(graph):
        # The placer gives up only when each other host has less left than the largest unit.
        units = [unit.memory_bytes for unit in reports_of(graph, tokens)]
        once, most = mode_of(graph, tokens).working_bytes(alone=False) + kernels, max(units)
        elsewhere = sum(max(0, host.memory_free_bytes - once - most) for host in others)
        if (rest := once + max(most, sum(units) - elsewhere)) > best.memory_free_bytes:
            needed = min(needed, rest)  # otherwise the owner limits the number of hosts
    used = max(0, best.memory_bytes - best.memory_free_bytes)
    return join_advice(graph.name, short(best.peer_id), used + needed)


def _smaller_batch(graph: CompiledGraph, free_bytes: int, largest_bytes: int) -> int:
    """The largest batch size, up to the usual one, that fits into memory; 0 if none does."""
    size = USUAL_BATCH
    while size >= (1 if has_default_split(graph) else graph.micro_batches):
        if size < graph.batch_max:
            smaller = replace(graph, batch_max=size)
            if has_default_split(graph):  # as the spec would be compiled with this `batch_max`
                smaller = replace(smaller, micro_batches=default_micro_batches(smaller))
            needs = [unit.memory_bytes for unit in reports_of(smaller)]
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
