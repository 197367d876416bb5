"""The memory that a placement takes on each host, given the weights that it shares. Sans-I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace

from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.memory import growth_bytes, host_bytes
from p2pnet.graph.training_mode import mode_of
from p2pnet.orchestrator.placement.cost_model import HostView


def shared_bytes(graph: CompiledGraph, vnodes: Iterable[str], host: HostView) -> int:
    """The size of these VNodes' weights that the host has already."""
    return sum(graph.weight_bytes(vnode) for vnode in vnodes if vnode in host.shared)


def memory_by_host(
    graph: CompiledGraph, placed: Iterable[tuple[str, str]], hosts: Iterable[HostView] = ()
) -> Counter[str]:
    """The memory that the (VNode, host) pairs in `placed` use, without what `hosts` share."""
    on: dict[str, list[str]] = {}
    for vnode, peer in placed:
        on.setdefault(peer, []).append(vnode)
    taken = Counter({peer: host_bytes(graph, vnodes) for peer, vnodes in on.items()})
    for host in hosts:
        if host.peer_id in on:
            taken[host.peer_id] -= shared_bytes(graph, on[host.peer_id], host)
    return taken


def with_working_memory(
    graph: CompiledGraph,
    hosts: Sequence[HostView],
    begun: Collection[str],
    *,
    may_be_alone: bool,
    tokens: int = 0,
) -> Sequence[HostView]:
    """The hosts without the memory that they need once, unless they are in `begun`."""
    mode = mode_of(graph, tokens)
    if not mode.working_bytes(alone=False):
        return hosts
    whole = host_bytes(graph, tokens=tokens)

    def left(host: HostView) -> int:
        fits = host.memory_free_bytes >= whole - shared_bytes(graph, host.shared, host)
        return max(0, host.memory_free_bytes - mode.working_bytes(alone=may_be_alone and fits))

    return [h if h.peer_id in begun else replace(h, memory_free_bytes=left(h)) for h in hosts]


def with_growth(
    graph: CompiledGraph, hosts: Sequence[HostView], placed: Mapping[str, str], tokens: int
) -> list[HostView]:
    """The hosts without the `growth_bytes` of the VNodes that are `placed` on them."""

    def grown(host: HostView) -> HostView:
        vnodes = [vnode for vnode, peer in placed.items() if peer == host.peer_id]
        left = host.memory_free_bytes - growth_bytes(graph, vnodes, tokens)
        return replace(host, memory_free_bytes=left)

    begun = set(placed.values())
    return [grown(host) if host.peer_id in begun else host for host in hosts]


def with_memory_freed(
    graph: CompiledGraph, hosts: Sequence[HostView], placed: Iterable[tuple[str, str]]
) -> list[HostView]:
    """The hosts as if the (VNode, host) pairs in `placed` used no memory."""
    taken = memory_by_host(graph, placed, hosts)
    return [replace(h, memory_free_bytes=h.memory_free_bytes + taken[h.peer_id]) for h in hosts]
