"""How long a slow machine may take for training work, as the basis of timeouts. Sans-I/O.

A step of a packed network may take hours, so its hosts say in heartbeat replies that they are still
working. The feeder reports a stall when none has said so for a while, or when the step is overdue
all the same. The orchestrator then blames the hosts that still claim to work.
"""

from __future__ import annotations

from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.packed import training_graph

SLOW_FLOPS = 5 * 10**9  # per second, of a busy old core
SLOW_BYTES_PER_S = 1_000_000  # of a volunteer's link


def slow_step_s(graph: CompiledGraph, tokens: int = 0) -> float:
    """The time for a step; in a packed network, for that many tokens, by default two full packs.

    A host queues two computations, so that is the longest that anything waits for it. In a packed
    network the time includes loading the weights, or all-reducing the gradients.
    """
    if not graph.max_length:
        return graph.slow_step_s
    nodes = training_graph(graph).nodes
    per_token = sum(node.flops_forward + node.flops_backward for node in nodes) / graph.max_length
    moving_s = sum(node.state_bytes for node in nodes) / SLOW_BYTES_PER_S
    return per_token * (tokens or 2 * graph.max_length) / SLOW_FLOPS + moving_s
