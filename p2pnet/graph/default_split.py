"""Chooses `micro_batches` for a spec that leaves it open, so that several cores can share a step.

The choice depends only on the spec, so the same spec gives the same bits in every swarm. Feeders,
hosts and auditors all derive `has_fillers` from it, so it is part of the protocol. Sans-I/O.
"""

from __future__ import annotations

from collections.abc import Sequence

from p2pnet.graph.catalogue.components import neighbour_of
from p2pnet.graph.catalogue.losses_and_optimizers import GIVEN_GRADIENT, IGNORED
from p2pnet.graph.catalogue.operator_graphs import OPERATOR_LOSS
from p2pnet.graph.compiled import CompiledGraph, per_graph
from p2pnet.graph.settings import CHAIN, IN_FLIGHT_MAX, INTEGER_DTYPE, USUAL_BATCH

# What one more micro-batch costs, in equivalent FLOPs: per node for Python, and per trained value
# for reading the weights again and adding another gradient.
NODE_FLOPS, VALUE_FLOPS = 5_000_000, 100
OVERHEAD_MAX = 0.05  # of a step on one core
STEP_FLOPS_MIN = 4 * 10**9  # smaller networks stay bit-identical to plain torch
# Of the average node's forward pass. With less, workers mostly wait for Python's global lock.
CALL_FLOPS_MIN = 4_000_000
IN_ROUNDS_MAX = 4  # each peer needs a sample for every micro-batch, which limits their number


def is_splittable(graph: CompiledGraph) -> bool:
    """Whether a batch's gradient equals the sum over its micro-batches."""
    loss = graph.loss
    return (
        graph.learning == CHAIN
        and loss.type not in (GIVEN_GRADIENT, OPERATOR_LOSS)
        and not graph.mixes_samples
        and not loss.config.get("weight")
        and loss.config.get("ignore_index", IGNORED) == IGNORED
        and not any(
            "running_mean" in node.buffers or neighbour_of(node.type) for node in graph.nodes
        )
    )


def useful_workers(graph: CompiledGraph, vnodes: Sequence[str], batch_samples: int) -> int:
    """The most workers that speed up these VNodes."""
    nodes = [graph.node(entry) for vnode in vnodes for entry in graph.entries(vnode)]
    samples = batch_samples / graph.micro_batches
    if graph.is_packed:
        samples = graph.max_length / graph.part_tokens
    flops = samples * sum(node.flops_forward for node in nodes)
    return IN_FLIGHT_MAX if flops >= CALL_FLOPS_MIN * len(nodes) else 1


def worthwhile_split(graph: CompiledGraph, batch_size: int) -> int:
    """The most micro-batches, a power of two, that barely slow down a step on one core."""
    if not graph.trainable or graph.is_packed or graph.staleness or not is_splittable(graph):
        return 1
    work = batch_size * sum(node.flops_forward + node.flops_backward for node in graph.nodes)
    each = NODE_FLOPS * len(graph.nodes)
    each += VALUE_FLOPS * sum(map(graph.gradient_values, graph.vnodes()))
    most = min(IN_FLIGHT_MAX, batch_size, 1 + int(OVERHEAD_MAX * work / each))
    return 1 << (most.bit_length() - 1) if work >= STEP_FLOPS_MIN else 1


@per_graph
def default_micro_batches(graph: CompiledGraph) -> int:
    """The micro-batches of a spec that states neither them nor `lanes`."""
    # Verifiers assume even micro-batches, and conversations have ignored labels in every batch.
    if graph.in_rows or graph.tokenizer:
        return 1
    parts = worthwhile_split(graph, min(USUAL_BATCH, graph.batch_max))
    most = IN_ROUNDS_MAX if graph.rounds else parts
    while parts > 1 and (parts > most or graph.batch_max % (2 * parts)):
        parts //= 2  # uneven micro-batches, or a repeated short batch, would need more memory
    return parts


def has_default_split(graph: CompiledGraph) -> bool:
    """Whether a network has several micro-batches, as many as it would get by default."""
    return 1 < graph.micro_batches == default_micro_batches(graph)


def has_fillers(graph: CompiledGraph) -> bool:
    """Whether a batch with ignored labels stays whole, beside micro-batches without labels."""
    return graph.target.dtype == INTEGER_DTYPE and not graph.rounds and has_default_split(graph)
