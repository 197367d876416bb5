"""Decides how many compute workers a network's training can use, and what each costs in memory.

Results never depend on this choice.
"""

from __future__ import annotations

from collections.abc import Sequence

from p2pnet.graph import packed_memory
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.memory import IN_FLIGHT_MAX

# Of the average node's forward pass. With less, workers mostly wait for Python's global lock.
CALL_FLOPS_MIN = 4_000_000
_PASSING_TENSORS = 3  # a node's output gradient, its input gradient, and a temporary


def useful_workers(graph: CompiledGraph, vnodes: Sequence[str], batch_samples: int) -> int:
    """The most workers that speed up these VNodes."""
    nodes = [graph.node(entry) for vnode in vnodes for entry in graph.entries(vnode)]
    samples = batch_samples / graph.micro_batches
    if graph.max_length:
        samples = graph.max_length / graph.part_tokens
    flops = samples * sum(node.flops_forward for node in nodes)
    return IN_FLIGHT_MAX if flops >= CALL_FLOPS_MIN * len(nodes) else 1


def worker_bytes(graph: CompiledGraph, vnodes: Sequence[str]) -> int:
    """What each worker after the first needs beyond the reservation of these VNodes.

    Its parameter gradients wait until those of earlier micro-batches are added.
    """
    entries = [entry for vnode in vnodes for entry in graph.entries(vnode)]
    homes = [graph.home(entry) for entry in entries]
    gradients = sum(graph.node(home).param_bytes for home in homes if not graph.is_frozen(home))
    if graph.max_length:
        checkpoints = sum(packed_memory.checkpoint_bytes(graph, entry) for entry in entries)
        return gradients + checkpoints + packed_memory.working_bytes(graph)
    samples = -(-graph.batch_max // graph.micro_batches)
    largest = max((graph.node(entry).activation_bytes for entry in entries), default=0)
    return gradients + _PASSING_TENSORS * samples * largest
