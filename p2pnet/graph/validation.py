"""Checks a compiled network as a whole: its nodes are used, can learn, and suit its settings."""

from __future__ import annotations

from p2pnet.errors import SpecError
from p2pnet.graph.catalogue.components import LOCAL_HEAD, neighbour_of
from p2pnet.graph.catalogue.losses_and_optimizers import GIVEN_GRADIENT
from p2pnet.graph.catalogue.operator_graphs import OPERATOR_GRAPH, program_of
from p2pnet.graph.catalogue.shapes import as_int
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.packable import why_not_packable
from p2pnet.graph.parameter_groups import check_groups
from p2pnet.graph.settings import LOCAL, TRAIN


def check_graph(graph: CompiledGraph) -> None:
    """Raises SpecError, with one sentence that names the node and what was expected."""
    _check_all_used(graph)
    check_groups(graph)
    loss = graph.loss
    elsewhere = next((node.id for node in graph.nodes if neighbour_of(node.type)), "")
    if elsewhere and (graph.in_rows or graph.rounds):
        need = "lanes: 1" if graph.lanes > 1 else "no rounds" if graph.rounds else "check: off"
        raise SpecError(f"{elsewhere} needs {need}, as another system computes it")
    if loss.type == GIVEN_GRADIENT and graph.micro_batches > 1:
        raise SpecError(f"{loss.id}: {GIVEN_GRADIENT} needs micro_batches: 1, as it is not a mean")
    if graph.experts == TRAIN and loss.type != GIVEN_GRADIENT:
        raise SpecError(
            f"experts: train needs the loss {GIVEN_GRADIENT}, as callers send the gradient of the "
            f"output, but {loss.id} is {loss.type}"
        )
    if graph.copied and graph.micro_batches > 1:
        _check_no_updates(graph)
    if graph.learning == LOCAL:
        _check_all_taught(graph)
    if graph.is_packed:
        _check_packable(graph)


def _check_all_used(graph: CompiledGraph) -> None:
    # With `chain`, a node learns from its consumers' gradients.
    for node in graph.nodes:
        if graph.consumers(node.id):
            if graph.takes_target(node.id):
                raise SpecError(f"{node.id} is a {LOCAL_HEAD}: its output cannot be an input")
        elif not graph.takes_target(node.id):
            raise SpecError(f"{node.id} is unused: no node takes its output")
        elif graph.learning != LOCAL:
            raise SpecError(f"{node.id} is a {LOCAL_HEAD}, which needs learning: local")
    for name in graph.inputs:
        if not graph.consumers(name):
            raise SpecError(f"no node takes the input {name}")
    for node in graph.nodes if graph.learning != LOCAL else ():
        if node.param_shapes and not node.frozen and not graph.is_reached(node.id):
            raise SpecError(
                f"{node.id} would not learn, as no gradient flows back from its consumers: "
                "freeze it (trainable: false, or requires_grad_(False))"
            )


def _check_no_updates(graph: CompiledGraph) -> None:
    # Replicas can join BatchNorm's statistics, but not the results of any function.
    for node in graph.nodes:
        if node.type == OPERATOR_GRAPH and program_of(node.config).updates:
            raise SpecError(
                f"{node.id} changes buffers in its forward, so with replicas it needs "
                "micro_batches: 1"
            )


def _check_packable(graph: CompiledGraph) -> None:
    if why := why_not_packable(graph):
        raise SpecError(f"max_length needs a causal language model, but {why}")
    if graph.max_length > graph.context_tokens:
        raise SpecError(
            f"max_length must be at most the model's context of {graph.context_tokens} tokens, not "
            f"{graph.max_length}: lower it, or raise the context"
        )
    for node in graph.nodes:
        rows = node.config.get("num_embeddings")
        if node.type == "PositionalEmbedding" and graph.max_length > as_int(rows):
            raise SpecError(
                f"max_length must be at most the {rows} positions of {node.id}, not "
                f"{graph.max_length}"
            )


def _check_all_taught(graph: CompiledGraph) -> None:
    # With `local`, no gradient comes from another block.
    for node in graph.nodes:
        if neighbour_of(node.type):
            raise SpecError(
                f"{node.id}: {node.type} needs learning: chain, as it learns from gradients of "
                "later nodes"
            )
        if node.tied:
            raise SpecError(
                f"{node.id} shares the weight of {node.tied}, which needs learning: chain"
            )
        if node.param_shapes and not node.frozen and node.id not in graph.taught:
            raise SpecError(
                f"{node.id} would not learn: neither a {LOCAL_HEAD} nor the loss follows it in its "
                f"block {graph.block(node.id)}"
            )
