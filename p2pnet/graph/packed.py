"""Derives the graph that a packed network (`Settings.max_length`) runs in training. Sans-I/O.

A network's signed graph is the model as inference sees it, from tokens to logits. In training, a
micro-batch is a *pack*: samples concatenated to one sequence, of shape [1, tokens]. The training
graph has the same VNodes, with these differences:

- its shapes are those of the longest pack;
- nodes that mix tokens take `POSITIONS` as their last input. Positions restart at 0 with each
  sample, which keeps samples apart. An objective's samples may share a prefix (`SharedPrefixes`);
- the head takes the target as its last input, and returns the summed loss and the number of correct
  predictions instead of logits. It also applies a SoftCap that follows it, which is left out;
- the loss divides that sum by the number of trained tokens.
"""

from __future__ import annotations

from dataclasses import replace

from p2pnet.graph.compiled import CompiledGraph, Node, per_graph
from p2pnet.graph.compiler import at_length
from p2pnet.graph.packable import mixes_tokens, why_not_packable
from p2pnet.graph.settings import TARGET, TensorSpec

# Enough for matrix products to run at full speed, and to amortize dequantization. A longer sample
# is a pack of its own.
PACK_TOKENS = 1024
POSITIONS = "@positions"  # not a valid id, so no node or input of a spec has this name
SOFT_CAP_KEY = "soft_cap"  # in the head's config; 0: none


def training_graph(graph: CompiledGraph) -> CompiledGraph:
    """The graph that training runs: `graph` itself, unless it is packed. Idempotent and cached."""
    return _derive(graph) if graph.is_packed and POSITIONS not in graph.inputs else graph


def pack_tokens(graph: CompiledGraph, longest: int, samples: int) -> int:
    """The pack length whose memory is enough for any batch of so many samples of up to `longest`.

    A pack with shared prefixes may stand for `max_length` tokens. Only attention repeats those, and
    needs less than half of a layer's memory.
    """
    total = min(graph.max_length, samples * longest)
    return min(total, max(longest, PACK_TOKENS, total // 2))


def scores_whole_samples(graph: CompiledGraph) -> bool:
    """Whether evaluation takes samples of any length up to the context, which hosts score."""
    return graph.is_packed or (graph.context > 0 and not why_not_packable(graph))


def extra_input(graph: CompiledGraph, node: Node) -> str:
    """The last input of a training graph's node if it is `POSITIONS` or the target, or else ""."""
    last = node.inputs[-1] if POSITIONS in graph.inputs else ""
    return last if last in (POSITIONS, TARGET) else ""


@per_graph
def _derive(graph: CompiledGraph) -> CompiledGraph:
    graph = at_length(graph, graph.max_length)
    head, last = graph.node(graph.head), graph.node(graph.output)
    nodes = []
    for node in graph.nodes:
        if node is head:
            cap = 0.0 if last is head else last.config["cap"]
            node = replace(
                node,
                config={**node.config, SOFT_CAP_KEY: cap},
                inputs=(*node.inputs, TARGET),
                output=TensorSpec((2,)),
                codec="raw",
                activation_bytes=2 * graph.tensor(graph.hidden).size_bytes,
            )
        elif node is last:
            continue
        elif mixes_tokens(node):
            node = replace(node, inputs=(*node.inputs, POSITIONS))
        nodes.append(node)
    loss = replace(graph.loss, inputs=(head.id, TARGET), activation_bytes=graph.target.size_bytes)
    inputs = {**graph.inputs, POSITIONS: graph.target}
    return replace(graph, inputs=inputs, nodes=tuple(nodes), loss=loss)
