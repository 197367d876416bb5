"""Whether a language model can read a text in parts, as it does to continue one. Pure.

Causal attention and recurrent layers keep what they need of earlier tokens. Whatever else looks at
several tokens would see those of one part alone, and without a word the text would be another.
"""

from __future__ import annotations

from p2pnet.graph.catalogue.components import COMPONENTS
from p2pnet.graph.compiled import CompiledGraph, Node

_ALONG = ("Function", "Softmax", "LogSoftmax", "Concat", "Narrow", "Mean")
_BOTH_WAYS = ("Conv1d", "MaxPool1d", "AvgPool1d", "AdaptiveAvgPool1d")


def first_noncausal_node(graph: CompiledGraph) -> str:
    """The first node for which a text must be there as a whole; "" if there is none."""
    found = (node.id for node in graph.nodes if _looks_around(graph, node))
    return next(found, "")


def _looks_around(graph: CompiledGraph, node: Node) -> bool:
    config = node.config
    if COMPONENTS[node.type].cached(config) or node.type == "PositionalEmbedding":
        return False
    if config.get("ahead"):
        return True
    if "causal" in config or config.get("bidirectional") or node.type in _BOTH_WAYS:
        return not config.get("causal", False) or node.type == "MaskedAttention"
    shape = graph.tensor(node.inputs[0]).shape
    if config.get("function") == "matmul" and len(node.inputs) == 2:
        return graph.part_tokens in graph.tensor(node.inputs[1]).shape[-2:]
    if node.type not in _ALONG or not shape or shape[0] != graph.part_tokens:
        return False  # the tokens are its first dimension, if any
    dims = config.get("dim", 0)
    return any(dim in (1, -len(shape)) for dim in (dims if isinstance(dims, tuple) else (dims,)))
