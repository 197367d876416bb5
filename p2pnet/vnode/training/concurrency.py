"""The memory that a network's further compute workers need.

Results never depend on their number.
"""

from __future__ import annotations

from collections.abc import Sequence

from p2pnet.graph import packed_memory
from p2pnet.graph.compiled import CompiledGraph

HELPER_BYTES = 32 << 20  # of a worker that computes only tiles: weights, logits, BLAS buffers
_PASSING_TENSORS = 3  # a node's output gradient, its input gradient, and a temporary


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
