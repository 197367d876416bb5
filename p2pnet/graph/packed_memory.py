"""The memory of training a packed network (`Settings.max_length`), for full packs. Sans-I/O.

Hosts reserve what gradient checkpointing needs (Chen et al., "Training Deep Nets with Sublinear
Memory Cost", 2016): the tensors between blocks, and the activations of one block at a time. See
`p2pnet.vnode.training.recomputation`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import replace
from itertools import accumulate

from p2pnet.graph.catalogue.components import ADAPTER, COMPONENTS
from p2pnet.graph.compiled import CompiledGraph, Node, per_graph
from p2pnet.graph.settings import DTYPE, DTYPE_BYTES

_QUEUED_PACKS = 12  # the inputs of eight packs in flight, and some outputs and gradients
# What layers save in a pack, relative to `Component.saved`. Experts save half too, but may get more
# than their share of the tokens.
_SAVED = {"GatedMLP": 0.5, "GatedDeltaNet": 1.8}
_HEAP = 1.4  # temporary tensors fragment the heap
_BLAS_BYTES = 12 << 20  # the BLAS library's buffers
_DEQUANTIZED_BYTES = 12 << 20  # a block of weights
_LOGITS_BYTES = 64 << 20  # the most that the head has at a time


def with_packs_of(graph: CompiledGraph, tokens: int) -> CompiledGraph:
    """A graph for which these functions give the memory of shorter packs. It cannot be trained."""
    if tokens >= graph.max_length:
        return graph
    if (key := (with_packs_of, tokens)) not in graph.computed:
        graph.computed[key] = replace(graph, max_length=tokens)
    shorter: CompiledGraph = graph.computed[key]
    return shorter


def training_bytes(graph: CompiledGraph, vnode: str) -> int:
    """What a VNode needs besides its state: a snapshot unless it is frozen, and checkpoints."""
    home = graph.node(vnode)
    # A snapshot has no gradients, but some of their freed memory stays in the heap.
    copies = 0 if home.frozen else home.state_bytes - home.param_bytes * 3 // 4
    if graph.rounds and not home.frozen:  # the states before and after a round, and the outer step
        copies += 6 * home.param_bytes
    checkpoints = sum(checkpoint_bytes(graph, node) for node in graph.entries(vnode))
    return copies + checkpoints


def checkpoint_bytes(graph: CompiledGraph, node_id: str) -> int:
    """The size of a node's output if other blocks are recomputed from it, or else 0."""
    return _output_bytes(graph, graph.node(node_id)) if graph.leaves_block(node_id) else 0


def saved_bytes(graph: CompiledGraph, node_id: str) -> int:
    """What a node keeps for its backward pass, unless it is recomputed."""
    node = graph.node(node_id)
    return _output_bytes(graph, node) + _inner_bytes(graph, node)


def activation_bytes(graph: CompiledGraph, vnodes: Iterable[str]) -> int:
    """What these VNodes keep of a pack if they recompute nothing."""
    return sum(saved_bytes(graph, node) for vnode in vnodes for node in graph.entries(vnode))


@per_graph
def working_bytes(graph: CompiledGraph) -> int:
    """The most that computing one block, or serializing one state, needs for a moment."""
    return _working_bytes(graph, _HEAP)


@per_graph
def trimmed_working_bytes(graph: CompiledGraph) -> int:
    """Like `working_bytes`, if the heap's free pages go back to the system after each node."""
    return _working_bytes(graph, 1.0)


def _working_bytes(graph: CompiledGraph, heap: float) -> int:
    saved, passing = Counter[str](), Counter[str]()
    for node in graph.nodes:
        block, home = graph.block(node.id), graph.node(graph.home(node.id))
        saved[block] += saved_bytes(graph, node.id)
        gradients = 5 * _inner_bytes(graph, node) // 2 + 3 * _output_bytes(graph, node)
        if node.id == graph.head:
            logits = _per_pack(graph, node.output.size_bytes)
            gradients = min(logits, _LOGITS_BYTES) + 3 * saved_bytes(graph, graph.hidden)
        gradients += 0 if home.frozen else home.param_bytes * len(graph.entries(home.id))
        passing[block] = max(passing[block], gradients)
    computing = max(saved[block] + passing[block] for block in saved)
    largest = max(node.param_bytes for node in graph.nodes)
    products = _BLAS_BYTES + (graph.weights != "float32") * _DEQUANTIZED_BYTES
    return int(heap * computing) + min(products, 8 * largest)


@per_graph
def queue_bytes(graph: CompiledGraph) -> int:
    """The tensors that wait on a host of a pipeline, wherever it is split."""
    place = {node.id: at for at, node in enumerate((*graph.nodes, graph.loss))}
    changes = [0] * len(place)
    for node in graph.nodes:
        size = checkpoint_bytes(graph, node.id)
        changes[place[node.id]] += size
        changes[max(place[end] for end, _ in graph.consumers(node.id))] -= size
    return _QUEUED_PACKS * max(accumulate(changes))


def _output_bytes(graph: CompiledGraph, node: Node) -> int:
    if node.id in (graph.head, graph.output, graph.loss.id):
        return 0  # logits never exist whole
    size = node.output.size_bytes
    return size if node.type == ADAPTER else _per_pack(graph, size)


def _inner_bytes(graph: CompiledGraph, node: Node) -> int:
    """The intermediate values that a node saves."""
    if node.type not in COMPONENTS or node.tied:
        return 0
    shapes = tuple(graph.tensor(ref).shape for ref in node.inputs)
    values = int(COMPONENTS[node.type].saved(node.config, shapes) * _SAVED.get(node.type, 1))
    return _per_pack(graph, values * DTYPE_BYTES[DTYPE])


def _per_pack(graph: CompiledGraph, size_bytes: int) -> int:
    """Scales a size from the length of the graph's input to that of the longest pack."""
    return size_bytes * graph.max_length // graph.part_tokens
