"""The graph of a release or a merged network, and the formats of its weights. Sans-I/O."""

from __future__ import annotations

import math
from dataclasses import replace

from p2pnet.errors import UsageError
from p2pnet.graph.adapters import adapters_of, updated_matrices
from p2pnet.graph.catalogue.components import COMPONENTS
from p2pnet.graph.catalogue.losses_and_optimizers import MUON
from p2pnet.graph.catalogue.shapes import matrices
from p2pnet.graph.compiled import CompiledGraph, Node, Optimizer, per_graph
from p2pnet.graph.compiler import changed, draft_of
from p2pnet.graph.settings import FORWARD_ONLY, TRAIN, WEIGHTS, Settings

_KEPT = (  # the settings that a frozen network keeps; the others only concern training
    "learning", "seed", "micro_batches", "batch_max", "codec", "may_train", "may_infer",
    "may_export", "context", "weights", "tokenizer", "data_dtypes", "exact_target",
)  # fmt: skip


def frozen(graph: CompiledGraph, name: str) -> CompiledGraph:
    """Returns the same graph under another name, made untrainable. Raises SpecError."""
    nodes = [replace(draft_of(node), frozen=False) for node in graph.nodes]
    return changed(graph, _settings(graph), name=name, nodes=nodes, optimizer=_optimizer(graph))


def merged_graph(graph: CompiledGraph, name: str, weights: str = "") -> CompiledGraph:
    """Like `frozen`, without the adapters. See `merged_format` and `merged_in_int8`."""
    adapters = {node.id for node in adapters_of(graph).values()}
    nodes = [
        replace(
            draft_of(node),
            inputs=tuple(ref for ref in node.inputs if ref not in adapters),
            frozen=False,
            in_int8=merged_in_int8(graph, node.id, weights),
        )
        for node in graph.nodes
        if node.id not in adapters
    ]
    settings = replace(_settings(graph), weights=merged_format(graph, weights))
    if graph.context:  # like an imported model, it reserves memory for one sequence at a time
        settings = replace(settings, batch_max=1, micro_batches=1)
    return changed(graph, settings, name=name, nodes=nodes, optimizer=_optimizer(graph))


@per_graph
def merged_bytes(graph: CompiledGraph) -> int:
    """The size of the states that merging changes. A release shares the others with its base."""
    total = 0
    for node in map(graph.node, adapters_of(graph)):
        widened = set(merged_in_int8(graph, node.id)) - set(node.in_int8)
        values = sum(math.prod(node.param_shapes[name]) for name in widened)
        total += node.state_bytes + values * (WEIGHTS["int8"] - WEIGHTS["int4"]) // 8
    return total


def merged_format(graph: CompiledGraph, wanted: str = "") -> str:
    """The format of a network's merged weights; raises UsageError for an unknown one."""
    if wanted and wanted not in WEIGHTS:
        raise UsageError(f"weights are {', '.join(WEIGHTS)}, not {wanted!r}")
    return wanted or graph.weights


def merged_in_int8(graph: CompiledGraph, node_id: str, wanted: str = "") -> tuple[str, ...]:
    """A node's `in_int8` after merging; none if one format is `wanted` for all weights.

    In int4, the noise of stochastic rounding would cost much of what an adapter has learned.
    """
    return () if wanted or graph.weights != "int4" else _in_int8(graph).get(node_id, ())


@per_graph
def _in_int8(graph: CompiledGraph) -> dict[str, tuple[str, ...]]:
    found = {node.id: node.in_int8 for node in graph.nodes}
    for node_id, adapter in adapters_of(graph).items():
        node = graph.node(node_id)
        if COMPONENTS[node.type].packed:
            found[node_id] = _widened(node, adapter)
    return found


def _widened(node: Node, adapter: Node) -> tuple[str, ...]:
    """All matrices of an adapted node, except int4 layers that its adapter skips."""
    updated = updated_matrices(node, adapter).values()
    kept = matrices(node.param_shapes).keys() - {*updated, *node.in_int8}
    shapes = node.param_shapes
    return tuple(name for name in shapes if len(shapes[name]) == 2 and name not in kept)


def _optimizer(graph: CompiledGraph) -> Optimizer:
    """A frozen network's optimizer is unused, but stored releases have hashed this choice."""
    return Optimizer("SGD", {}) if graph.optimizer.type == MUON else graph.optimizer


def _settings(graph: CompiledGraph) -> Settings:
    experts = FORWARD_ONLY if graph.experts == TRAIN else graph.experts
    kept = {name: getattr(graph, name) for name in _KEPT}
    return Settings(trainable=False, experts=experts, **kept)
