"""The memory of a packed network's passes on a GPU, and what they recompute to fit. Sans-I/O.

These are the sizes of `p2pnet.compute.backends.gpu`, which keeps most activations as float16.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection
from itertools import groupby
from typing import NamedTuple

from p2pnet.graph.catalogue.components import ADAPTER
from p2pnet.graph.catalogue.shapes import as_int, matrices
from p2pnet.graph.compiled import CompiledGraph, Node, per_graph
from p2pnet.graph.packed_memory import checkpoint_bytes, saved_bytes

# A pass converts all weights twice, which from the first size on takes under a tenth of its time.
PACK_TOKENS_MIN, PACK_TOKENS_MAX = 2048, 16384
_TRAINED_COPIES = 4  # the weight, its gradient, and Adam's two moments


class Checkpointing(NamedTuple):
    """Gradient checkpointing (Chen et al., 2016).

    Attributes:
        kept: how many of the last blocks keep their activations.
        stride: of the others, only every so many keep their inputs. Above 1, a forward pass is
            repeated twice.
    """

    kept: int = 0
    stride: int = 1


class _Sizes(NamedTuple):
    """In bytes per token, for the largest block; `matrix` is the float16 copy of its weights."""

    blocks: int
    checkpoint: int
    saved: int
    passing: int
    matrix: int


@per_graph
def blocks_of(graph: CompiledGraph) -> list[tuple[Node, ...]]:
    """The nodes before the head, by the blocks that are recomputed as a whole."""
    nodes = (node for node in graph.nodes if node.id not in (graph.head, graph.output))
    return [tuple(block) for _, block in groupby(nodes, lambda node: graph.block(node.id))]


def pass_bytes(graph: CompiledGraph, tokens: int, plan: Checkpointing) -> int:
    """The most that the forward and backward pass of a pack need, besides small temporaries."""
    sizes = _sizes(graph)
    others = sizes.blocks - plan.kept
    checkpoints = math.ceil(others / plan.stride) + min(others, plan.stride - 1)
    per_token = checkpoints * sizes.checkpoint + max(1, plan.kept) * sizes.saved + sizes.passing
    return tokens * per_token + sizes.matrix


def keeping_all(graph: CompiledGraph) -> Checkpointing:
    """The plan that recomputes nothing."""
    return Checkpointing(_sizes(graph).blocks)


def checkpointing(graph: CompiledGraph, tokens: int, room_bytes: int) -> Checkpointing:
    """The fastest plan within some memory, or else the one that needs the least."""
    blocks = _sizes(graph).blocks
    plans = [Checkpointing(kept) for kept in range(blocks, 0, -1)]
    plans += [Checkpointing(0, stride) for stride in range(1, math.isqrt(blocks) + 2)]
    return min(plans, key=lambda plan: max(room_bytes, pass_bytes(graph, tokens, plan)))


def least_pass_bytes(graph: CompiledGraph, tokens: int) -> int:
    """The `pass_bytes` with the most recomputation."""
    return pass_bytes(graph, tokens, checkpointing(graph, tokens, 0))


def pack_tokens_max(graph: CompiledGraph, room_bytes: int) -> int:
    """Up to how many tokens packs are joined; 0 if they are not.

    Above `PACK_TOKENS_MIN`, a larger pack gains less than recomputation costs.
    """
    tokens = PACK_TOKENS_MAX
    while tokens > PACK_TOKENS_MIN and pass_bytes(graph, tokens, keeping_all(graph)) > room_bytes:
        tokens //= 2
    return tokens if least_pass_bytes(graph, tokens) <= room_bytes else 0


def inner_loop_bytes(graph: CompiledGraph, tokens: int, on_disk: Collection[str] = ()) -> int:
    """The least memory with which a GPU trains packs of this length, if some VNodes stay off it."""
    here = [vnode for vnode in graph.vnodes() if vnode not in on_disk]
    frozen = sum(graph.weight_bytes(vnode) for vnode in here if graph.is_frozen(vnode))
    trained = sum(graph.node(vnode).param_bytes for vnode in here if not graph.is_frozen(vnode))
    # Between passes, the optimizer needs one more copy for a moment.
    return frozen + _TRAINED_COPIES * trained + max(trained, least_pass_bytes(graph, tokens))


@per_graph
def _sizes(graph: CompiledGraph) -> _Sizes:
    blocks, saved, checkpoints = blocks_of(graph), Counter[int](), Counter[int]()
    widest = matrix = 0
    for index, block in enumerate(blocks):
        for node in (node for node in block if node.type != ADAPTER):
            saved[index] += _saved_bytes(graph, node)
            checkpoints[index] += checkpoint_bytes(graph, node.id) // graph.max_length
            if node.type in ("GatedMLP", "RotaryAttention"):
                shapes = matrices(node.param_shapes).values()
                widest = max(widest, *map(max, shapes))
                matrix = max(matrix, 4 * max(map(math.prod, shapes)))
    # The gradients of an MLP's branches, and some tensors as wide as the residual stream.
    passing = 4 * widest + 24 * graph.tensor(graph.hidden).shape[-1]
    return _Sizes(len(blocks), max(checkpoints.values()), max(saved.values()), passing, matrix)


def _saved_bytes(graph: CompiledGraph, node: Node) -> int:
    """What a node keeps of each token for its backward pass."""
    config, width = node.config, node.output.shape[-1]
    if node.type in ("Add", "Scale"):
        return 0
    if node.type == "GatedMLP" and not config["bias"]:
        return 2 * width + 6 * as_int(config["hidden"])
    if node.type == "RotaryAttention":  # one kernel repeats the KV heads
        queries = as_int(config["num_heads"]) * as_int(config["head_dim"])
        return 2 * width + queries * (10 + 8 * bool(config["qk_norm"]) + 12 * bool(config["gated"]))
    return saved_bytes(graph, node.id) // graph.max_length
