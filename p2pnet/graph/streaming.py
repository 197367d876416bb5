"""The memory of an inner loop that streams its frozen weights from the disk. Sans-I/O.

It holds the quantized matrices of two layers: the one that computes, and the next. Embeddings and
the output layer are read a few rows at a time. See `p2pnet.compute.weights`.
"""

from __future__ import annotations

import math
from collections import Counter

from p2pnet.graph import packed_memory
from p2pnet.graph.catalogue.components import COMPONENTS, TIED_HOME
from p2pnet.graph.compiled import CompiledGraph, Node, per_graph
from p2pnet.graph.settings import DTYPE, DTYPE_BYTES, WEIGHTS
from p2pnet.graph.training_mode import mode_of

_LOOKED_UP = (TIED_HOME, "TokenEmbedding")
# Of the trained weights: the round's states, the parameters, their gradients, and two moments.
_INNER_COPIES = 5
_REFERENCE_COPIES = 2  # the states and the parameters of a reference model
_OUTER_COPIES = 6  # the states before and after a round, and the outer step


@per_graph
def streamed_vnodes(graph: CompiledGraph) -> dict[str, int | None]:
    """The VNodes whose weights can stay on the disk, each with the number of its layer.

    Those that are read by rows have None. It is empty if the network cannot stream.
    """
    if not graph.is_packed or graph.weights == DTYPE:
        return {}
    layers, found = dict[str, int](), dict[str, int | None]()
    for node in graph.nodes:
        if not (node.frozen and COMPONENTS[node.type].packed):
            continue
        if node.type in _LOOKED_UP or node.id == graph.head:
            found[node.id] = None
        else:
            found[node.id] = layers.setdefault(graph.block(node.id), len(layers))
    return found


def looked_up_vnodes(graph: CompiledGraph) -> tuple[str, ...]:
    """Those `streamed_vnodes` of which a pass reads only its tokens' rows, which costs little."""
    return tuple(
        vnode
        for vnode in streamed_vnodes(graph)
        if graph.node(vnode).type in _LOOKED_UP and vnode != graph.home(graph.head)
    )


def streaming_bytes(
    graph: CompiledGraph, tokens: int, *, has_reference: bool = True, aggregates: bool = False
) -> int:
    """What an inner loop needs for packs of this length, without the compiled kernels.

    Args:
        has_reference: its objective compares with the job's starting weights.
        aggregates: this machine also computes outer steps.
    """
    sized = packed_memory.with_packs_of(graph, mode_of(graph, tokens).tokens)
    checkpoints = sum(packed_memory.checkpoint_bytes(sized, node.id) for node in graph.nodes)
    copies = _INNER_COPIES + has_reference * _REFERENCE_COPIES + aggregates * _OUTER_COPIES
    trained = DTYPE_BYTES[DTYPE] * sum(map(graph.gradient_values, graph.vnodes()))
    working = packed_memory.trimmed_working_bytes(sized)
    return _frozen_bytes(graph) + copies * trained + checkpoints + working


@per_graph
def _frozen_bytes(graph: CompiledGraph) -> int:
    """The weights that always stay in memory, two layers, and a matrix while it is laid out."""
    streamed, layers = streamed_vnodes(graph), Counter[int]()
    resident = largest = 0
    for node in graph.nodes:
        if node.id not in streamed:
            resident += node.state_bytes if node.frozen else 0
            continue
        resident += _unquantized_bytes(node)
        if (layer := streamed[node.id]) is not None:
            layers[layer] += node.state_bytes
            for name, shape in node.param_shapes.items():
                bits = WEIGHTS["int8" if name in node.in_int8 else graph.weights]
                largest = max(largest, math.prod(shape) * bits // 8)
    return resident + 2 * max(layers.values(), default=0) + largest


def _unquantized_bytes(node: Node) -> int:
    """The size of a node's biases, norms and whatever else is no linear layer's matrix."""
    return DTYPE_BYTES[DTYPE] * sum(
        math.prod(shape)
        for name, shape in node.param_shapes.items()
        if len(shape) != 2 or name.rpartition(".")[2] != "weight"
    )
