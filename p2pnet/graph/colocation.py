"""Co-locates norms with the layers that consume them, to cut traffic between pipeline stages.

In a traced model, cheap operations join the group of their input. But the residual stream is needed
on both sides of a norm: with the norm in the earlier group, each stage boundary would send both the
residual and its normalized copy.

Sans-I/O.
"""

from __future__ import annotations

import dataclasses
import math

from p2pnet.graph.compiled import CompiledGraph, Node
from p2pnet.graph.settings import CHAIN, FORWARD_ONLY, NO_CALLS

CHEAP_FLOPS = 16  # per output value: a norm takes 8, a linear layer with 64 inputs 128


def regrouped(graph: CompiledGraph) -> CompiledGraph:
    """The same network, with each such node moved to the only group that consumes it.

    This affects only groups named after a node, as in traced models; others were chosen by a user.
    """
    if graph.learning != CHAIN or graph.experts not in (NO_CALLS, FORWARD_ONLY):
        return graph  # their results depend on groups
    groups = {node.id: node.group for node in (*graph.nodes, graph.loss)}
    made = {node.group for node in graph.nodes if groups.get(node.group) == node.group != ""}
    for node in reversed(graph.nodes):
        served = {groups[end] for end, _ in graph.consumers(node.id)}
        if node.group == node.id or len(served) != 1 or not {node.group, *served} <= made:
            continue
        if _is_cheap(graph, node) and all(_leaves(graph, ref, node) for ref in node.inputs):
            (groups[node.id],) = served
    if all(groups[node.id] == node.group for node in graph.nodes):
        return graph
    nodes = tuple(dataclasses.replace(node, group=groups[node.id]) for node in graph.nodes)
    return dataclasses.replace(graph, nodes=nodes)


def is_same(one: CompiledGraph, other: CompiledGraph) -> bool:
    """Whether two networks are equal except for their groups."""
    return _ungrouped(one) == _ungrouped(other)


def _ungrouped(graph: CompiledGraph) -> CompiledGraph:
    nodes = tuple(dataclasses.replace(node, group="") for node in graph.nodes)
    return dataclasses.replace(graph, nodes=nodes, loss=dataclasses.replace(graph.loss, group=""))


def _is_cheap(graph: CompiledGraph, node: Node) -> bool:
    shares_weights = node.tied or len(graph.entries(node.id)) > 1
    return not shares_weights and node.flops_forward <= CHEAP_FLOPS * math.prod(node.output.shape)


def _leaves(graph: CompiledGraph, ref: str, taker: Node) -> bool:
    """Whether an input of `taker`, no larger than its output, leaves its group anyway."""
    if ref in graph.inputs or graph.tensor(ref).size_bytes > taker.output.size_bytes:
        return False
    return any(graph.node(end).group != taker.group for end, _ in graph.consumers(ref))
