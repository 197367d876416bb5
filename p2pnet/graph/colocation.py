"""Puts a norm beside the layers that it serves, so that less crosses where a network is cut. Pure.

A traced model's cheap operations share the group of their input. But a residual is needed on both
sides of a norm: with that in the group before it, each cut would send the residual and its norm.
"""

from __future__ import annotations

import dataclasses
import math

from p2pnet.graph.compiled import CompiledGraph, Node
from p2pnet.graph.draft import CHAIN, CLOSED, FORWARD

CHEAP_FLOPS = 16  # for each value of the output: a norm takes 8, a layer of 64 inputs 128


def regrouped(graph: CompiledGraph) -> CompiledGraph:
    """The same network, with such nodes in the only group that they serve.

    Only among groups that are named after a node, as those of traced models are: others are as
    somebody wants them.
    """
    if graph.learning != CHAIN or graph.experts not in (CLOSED, FORWARD):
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
    """Whether two networks differ in their groups at most."""
    return _ungrouped(one).digest == _ungrouped(other).digest


def _ungrouped(graph: CompiledGraph) -> CompiledGraph:
    nodes = tuple(dataclasses.replace(node, group="") for node in graph.nodes)
    return dataclasses.replace(graph, nodes=nodes, loss=dataclasses.replace(graph.loss, group=""))


def _is_cheap(graph: CompiledGraph, node: Node) -> bool:
    shares_weights = node.tied or len(graph.entries(node.id)) > 1
    return not shares_weights and node.flops_forward <= CHEAP_FLOPS * math.prod(node.output.shape)


def _leaves(graph: CompiledGraph, ref: str, taker: Node) -> bool:
    """Whether others outside the taker's group need what it takes, which is no larger."""
    if ref in graph.inputs or graph.tensor(ref).size_bytes > taker.output.size_bytes:
        return False
    return any(graph.node(end).group != taker.group for end, _ in graph.consumers(ref))
