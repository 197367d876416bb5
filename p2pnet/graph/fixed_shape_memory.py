"""The memory of training on batches of a fixed shape, with `batch_max` samples. Sans-I/O."""

from __future__ import annotations

from p2pnet.graph.compiled import (
    INPUT_GRADIENTS_KEPT,
    PART_GRADIENTS_KEPT,
    CompiledGraph,
    learns,
    per_graph,
)
from p2pnet.graph.settings import DTYPE, IN_FLIGHT_MAX, LOCAL, OFF, TARGET, TRAIN

SNAPSHOTS_HELD = 3  # snapshots that local learning holds until newer ones exist
# Their `Component.saved` counts im2col buffers, which torch's kernels do not allocate.
_KEEP_NOTHING = ("Conv2d",)


def training_bytes(graph: CompiledGraph, vnode: str) -> int:
    """The state and a snapshot of it, and the activations of all micro-batches in flight.

    Also a stashed copy of the weights per step of `staleness`; and with `local`, outputs queued for
    a slower block.
    """
    home = graph.node(vnode)
    samples = -(-graph.batch_max // graph.micro_batches)
    in_flight = min(graph.micro_batches * (1 + graph.staleness), IN_FLIGHT_MAX)
    if graph.checked != OFF:
        in_flight = graph.micro_batches
    active = 0
    for entry in graph.entries(vnode):
        kept, passing = _step_bytes(graph, entry)
        if graph.checked != OFF:  # verification across different hardware keeps a whole step
            kept, passing = graph.node(entry).activation_bytes, 0
        active += kept * (in_flight if graph.is_reached(entry) else 1) + passing
    # without gradients; serializing makes a copy
    stored = (home.state_bytes - home.param_bytes) * 3 // 2
    stored *= SNAPSHOTS_HELD if graph.learning == LOCAL else 1
    # a round's initial weights and its pseudo-gradient
    stored += 2 * home.param_bytes if graph.rounds else 0
    stashed = 0 if home.frozen else home.param_bytes * graph.staleness
    waiting = _outgoing_bytes(graph, vnode) * graph.window if graph.learning == LOCAL else 0
    waiting += _input_gradient_bytes(graph, vnode) * INPUT_GRADIENTS_KEPT
    waiting += _part_gradient_bytes(graph).get(vnode, 0) * PART_GRADIENTS_KEPT
    return home.state_bytes + stored + stashed + (active + waiting) * samples


def _step_bytes(graph: CompiledGraph, node_id: str) -> tuple[int, int]:
    """Bytes per sample that a node saves for its backward pass, and that are transient.

    Within a block, which is on one host, each tensor exists once and its gradient is freed
    immediately. A tensor that crosses blocks may cross hosts: then both hold it, and briefly its
    gradient.
    """
    node, block = graph.node(node_id), graph.block(node_id)
    if node_id == graph.loss.id:
        return node.activation_bytes, 0
    taken = {ref: graph.tensor(ref) for ref in node.inputs}
    times = 2 if graph.is_reached(node_id) else 1  # `activation_bytes` has all gradients
    edges = [*(taken[ref] for ref in node.inputs), node.output]
    counted = sum(edge.size_bytes * (times if edge.dtype == DTYPE else 1) for edge in edges)
    kept = node.output.size_bytes
    if node.type not in _KEEP_NOTHING:
        kept += (node.activation_bytes - counted) // times
    fed = (*graph.inputs, TARGET)
    crossing = [ref for ref in taken if ref in fed or graph.block(ref) != block]
    kept += sum(taken[ref].size_bytes for ref in crossing)
    passing = sum(taken[ref].size_bytes for ref in crossing if taken[ref].dtype == DTYPE)
    if graph.leaves_block(node_id):
        passing += node.output.size_bytes
    return kept, passing * (times - 1)


def _outgoing_bytes(graph: CompiledGraph, vnode: str) -> int:
    """Bytes per sample of a VNode's outputs for other blocks."""
    leaving = filter(graph.leaves_block, graph.entries(vnode))
    return sum(graph.tensor(entry).size_bytes for entry in leaving)


def _input_gradient_bytes(graph: CompiledGraph, vnode: str) -> int:
    """Bytes per sample of input gradients, which are held until the caller fetches them."""
    return sum(
        graph.inputs[ref].size_bytes
        for entry in graph.entries(vnode)
        for slot, ref in enumerate(graph.node(entry).inputs)
        if ref in graph.inputs and graph.gradient_flows(entry, slot)
    )


@per_graph
def _part_gradient_bytes(graph: CompiledGraph) -> dict[str, int]:
    """Bytes per sample, by VNode, of the input gradients of trainable subgraphs."""
    found: dict[str, int] = {}
    for part in graph.parts.values() if graph.experts == TRAIN else ():
        if learns(graph, part):
            home = graph.home(part.nodes[0])
            taken = (graph.tensor(ref) for ref in part.inputs)
            size_bytes = sum(spec.size_bytes for spec in taken if spec.dtype == DTYPE)
            found[home] = found.get(home, 0) + size_bytes
    return found
