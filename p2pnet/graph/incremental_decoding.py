"""Whether a language model supports incremental decoding: processing a sequence in chunks.

Causal attention has a KV cache, and recurrent layers have their state. Any other layer that mixes
tokens would see only the current chunk, and would silently produce different output.

Sans-I/O.
"""

from __future__ import annotations

from p2pnet.graph.catalogue.components import COMPONENTS
from p2pnet.graph.compiled import CompiledGraph, Node

_WITH_DIM = ("Function", "Softmax", "LogSoftmax", "Concat", "Narrow", "Mean")
_BIDIRECTIONAL = ("Conv1d", "MaxPool1d", "AvgPool1d", "AdaptiveAvgPool1d")


def first_noncausal_node(graph: CompiledGraph) -> str:
    """The first node that needs the whole sequence at once; "" if there is none."""
    found = (node.id for node in graph.nodes if _needs_whole_sequence(graph, node))
    return next(found, "")


def _needs_whole_sequence(graph: CompiledGraph, node: Node) -> bool:
    config = node.config
    if COMPONENTS[node.type].cached(config) or node.type == "PositionalEmbedding":
        return False
    if config.get("ahead"):
        return True
    if "causal" in config or config.get("bidirectional") or node.type in _BIDIRECTIONAL:
        return not config.get("causal", False) or node.type == "MaskedAttention"
    shape = graph.tensor(node.inputs[0]).shape
    if config.get("function") == "matmul" and len(node.inputs) == 2:
        return graph.part_tokens in graph.tensor(node.inputs[1]).shape[-2:]
    if node.type not in _WITH_DIM or not shape or shape[0] != graph.part_tokens:
        return False  # if it has a token dimension, that is the first
    dims = config.get("dim", 0)
    return any(dim in (1, -len(shape)) for dim in (dims if isinstance(dims, tuple) else (dims,)))
