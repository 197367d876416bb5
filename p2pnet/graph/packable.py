"""Whether a network can train on packed samples, and which of its nodes mix tokens. Sans-I/O.

In a pack, samples follow each other in one sequence. A layer either treats each token separately,
or is causal and is told where samples begin. Any other layer could silently let one sample see
another, so only the types listed here are allowed.
"""

from __future__ import annotations

from p2pnet.graph.catalogue.components import ADAPTER, SOFT_CAP
from p2pnet.graph.catalogue.losses_and_optimizers import IGNORED
from p2pnet.graph.catalogue.operator_graphs import OPERATOR_GRAPH, program_of
from p2pnet.graph.compiled import CompiledGraph, Node
from p2pnet.graph.settings import INTEGER_DTYPE

USUAL_MAX_LENGTH = 2048  # tokens

_PER_TOKEN = frozenset((
    "Embedding", "TokenEmbedding", "Linear", "TiedLinear", "GatedMLP", "Router", "Experts",
    "KVProjection", "Add", "Mul", "Scale", "Identity", "Dropout", SOFT_CAP, "ReLU", "ReLU6", "GELU",
    "SiLU", "Tanh", "Sigmoid", "LeakyReLU", "ELU", "SELU", "Softplus", "Mish",
    "Hardswish", "Hardsigmoid", "Hardtanh", "LogSigmoid",
))  # fmt: skip
_NORMS = ("LayerNorm", "RMSNorm")
_ALONG_DIM = ("Concat", "Narrow", "Softmax", "LogSoftmax")
_ELEMENTWISE = frozenset((
    "add", "sub", "mul", "div", "maximum", "minimum", "add_number", "subtract_from", "divide_by",
    "power", "clamp_min", "clamp_max", "abs", "exp", "log", "log1p", "sqrt", "rsqrt", "reciprocal",
    "sin", "cos", "erf",
))  # fmt: skip
_MIXERS = frozenset((
    "PositionalEmbedding", "MultiheadAttention", "RotaryAttention", "SharedKVAttention",
    "GatedDeltaNet", "ShortConv", "LSTM", "GRU",
))  # fmt: skip


def usual_max_length(graph: CompiledGraph) -> int:
    """The default limit of a sample's tokens: the model's context, up to `USUAL_MAX_LENGTH`."""
    return min(graph.context_tokens, USUAL_MAX_LENGTH)


def mixes_tokens(node: Node) -> bool:
    """Whether a node's output for a token depends on earlier tokens, or on its position."""
    return node.type in _MIXERS


def why_not_packable(graph: CompiledGraph) -> str:
    """Why a network cannot train on packed samples; "" if it can."""
    tokens, *others = graph.inputs.values()
    if others or tokens.dtype != INTEGER_DTYPE or len(tokens.shape) != 1:
        return "its input is not one sequence of tokens, int64[length]"
    loss = graph.loss.config
    options = loss.get("label_smoothing"), loss.get("weight"), loss.get("ignore_index") != IGNORED
    if graph.loss.type != "CrossEntropyLoss" or loss["class_dim"] != -1 or any(options):
        return "its loss is not CrossEntropyLoss with class_dim: -1 and no other options"
    if not graph.hidden or len(graph.node(graph.head).inputs) > 1:
        return "its last layer is not a Linear or TiedLinear over each token"
    for node in graph.nodes:
        is_sequence = node.output.shape[:-1] == tokens.shape
        if node.type != ADAPTER and not (is_sequence and (_is_per_token(node) or _is_causal(node))):
            return f"{node.id} ({node.type}) could let samples of one pack see each other"
    return ""


def _is_per_token(node: Node) -> bool:
    config = node.config
    if node.type in _NORMS:
        return config["normalized_shape"] == node.output.shape[1:]
    if node.type == OPERATOR_GRAPH:
        return program_of(config).is_identity
    if node.type == "Weighted":
        return config["function"] in _ELEMENTWISE and len(node.param_shapes["weight"]) <= 1
    if node.type in _ALONG_DIM:
        return config["dim"] in (-1, 2)
    if node.type == "Function":
        return config["function"] in _ELEMENTWISE
    return node.type in _PER_TOKEN


def _is_causal(node: Node) -> bool:
    looks_ahead = node.config.get("ahead") or node.config.get("bidirectional")
    return mixes_tokens(node) and bool(node.config.get("causal", True)) and not looks_ahead
