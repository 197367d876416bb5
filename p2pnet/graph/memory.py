"""The memory that hosts reserve for a network. Sans-I/O.

A host needs `vnode_bytes` for each of its VNodes, and `TrainingMode.working_bytes` once. That
covers a short text or pack. For a longer one it reserves `growth_bytes` more, while that is in use.
"""

from __future__ import annotations

import sys
from collections.abc import Collection

from p2pnet.base.keys import sha256
from p2pnet.graph.compiled import (
    CompiledGraph,
    per_graph,
)
from p2pnet.graph.training_mode import TrainingMode, mode_of, whole_steps

# Memory of a hosted VNode besides its tensors: objects, queues and buffers.
VNODE_OVERHEAD_BYTES = 256 << 10
LOADING_SHARE = 8  # loading leaves about 1/8 of the received weights' size in the heap
# LLVM and the code that it compiles; shared by all networks, and never freed.
KERNEL_BYTES = 100 << 20
# Enough for the captured graphs of a few batch sizes, each with its logits.
_CAPTURED_BYTES = 16 << 20

LONGEST = sys.maxsize  # as `tokens`: the whole context, or a packed network's `max_length`


def host_bytes(graph: CompiledGraph, vnodes: Collection[str] | None = None, tokens: int = 0) -> int:
    """The memory of a host with these VNodes, by default all, if it shares no weights.

    For `tokens`, see `mode_of`.
    """
    vnodes = graph.vnodes() if vnodes is None else vnodes
    is_alone, sizes = len(vnodes) == len(graph.vnodes()), _bytes_by_vnode(graph, tokens)
    once = mode_of(graph, tokens).working_bytes(alone=is_alone) if vnodes else 0
    return once + sum(sizes[vnode] for vnode in vnodes)


def growth_bytes(graph: CompiledGraph, vnodes: Collection[str], tokens: int) -> int:
    """What a text, or a packed network's pack, of this length adds to a host's reservation."""
    return host_bytes(graph, vnodes, tokens) - host_bytes(graph, vnodes)


def vnode_bytes(graph: CompiledGraph, vnode: str, tokens: int = 0) -> int:
    """The memory that a host needs for a VNode with the largest batches.

    With replicas it also covers the all-reduce: the host's own sums, those that it reduces for
    others, and the result.
    """
    return _bytes_by_vnode(graph, tokens)[vnode]


def _bytes_by_vnode(graph: CompiledGraph, tokens: int) -> dict[str, int]:
    if (key := (_bytes_by_vnode, whole_steps(tokens))) not in graph.computed:
        mode = mode_of(graph, tokens)
        graph.computed[key] = {vnode: _vnode_bytes(graph, mode, vnode) for vnode in graph.vnodes()}
    sizes: dict[str, int] = graph.computed[key]
    return sizes


def _vnode_bytes(graph: CompiledGraph, mode: TrainingMode, vnode: str) -> int:
    if not graph.trainable:
        return _inference_bytes(graph, vnode) + mode.kv_cache_bytes([vnode]) + VNODE_OVERHEAD_BYTES
    sums = 2 if graph.replicas_max > 1 else 0
    sums += graph.lanes if graph.is_rounded else 0  # quantized sums are added only after rounding
    reduced = sums * 4 * graph.held_values(vnode) * (1 + graph.staleness)
    return mode.training_bytes(vnode) + reduced + VNODE_OVERHEAD_BYTES


def ram_beside_gpu_bytes(graph: CompiledGraph, vnodes: Collection[str], *, infers: bool) -> int:
    """Estimates the part of `host_bytes` that is in the main memory even if a GPU computes.

    Args:
        infers: the VNodes may be used for inference, not only for training.
    """
    total = 0
    for vnode in vnodes:
        node = graph.node(vnode)
        if not graph.is_frozen(vnode):
            # The states before and after a round, and the outer step; or else a snapshot.
            total += 6 * node.param_bytes if graph.rounds else node.state_bytes
        elif graph.weights == "int4" and infers and mode_of(graph).keeps_quantized:
            # The GPU has int4 matrices only in its kernel's layout.
            total += graph.weight_bytes(vnode) - node.int8_values
    return min(total, host_bytes(graph, vnodes))


def worker_bytes(graph: CompiledGraph, vnodes: Collection[str], tokens: int = 0) -> int:
    """What each compute worker after the first needs beyond the reservation of these VNodes.

    Its parameter gradients wait until those of earlier micro-batches are added.
    """
    trained = (vnode for vnode in vnodes if not graph.is_frozen(vnode))
    gradients = sum(graph.node(vnode).param_bytes * len(graph.entries(vnode)) for vnode in trained)
    return gradients + mode_of(graph, tokens).pass_bytes(vnodes)


def sharing_key(graph: CompiledGraph, vnode: str, state_digest: bytes) -> bytes:
    """Identifies a language model's frozen VNode across networks; b"" for other VNodes.

    A host holds the weights of VNodes with equal keys once: they are their `weight_bytes`.
    """
    node = graph.node(vnode)
    is_shared = mode_of(graph).keeps_quantized and (graph.trainable or graph.context)
    if not (is_shared and graph.is_frozen(vnode) and node.param_shapes and state_digest):
        return b""
    what = vnode, node.type, sorted(node.config.items()), graph.weight_bytes(vnode), state_digest
    return sha256(repr(what).encode())


def shareable_bytes(graph: CompiledGraph, vnodes: Collection[str]) -> int:
    """The part of a frozen model's reservation that adapters on the same host may use.

    The model needs it only while it loads, and computes only one layer at a time.
    """
    if graph.trainable:
        return 0
    passing = [_passing_bytes(graph).get(vnode, 0) * graph.batch_max for vnode in vnodes]
    loading = sum(graph.node(vnode).state_bytes // LOADING_SHARE for vnode in vnodes)
    return loading + sum(passing) - max(passing, default=0)


def uses_kernels(graph: CompiledGraph) -> bool:
    """Whether a CPU host with enough memory runs the network with JIT-compiled kernels."""
    is_quantized = graph.weights != "float32" and mode_of(graph).keeps_quantized
    return is_quantized or graph.is_frozen_sequence_model


def headroom_bytes(graph: CompiledGraph) -> int:
    """The memory that each host needs besides its VNodes to run the network at full speed."""
    return KERNEL_BYTES + _CAPTURED_BYTES if uses_kernels(graph) else 0


def _inference_bytes(graph: CompiledGraph, vnode: str) -> int:
    """The weights, and one batch at a time."""
    loading = graph.node(vnode).state_bytes // LOADING_SHARE
    passing = _passing_bytes(graph).get(vnode, 0) * graph.batch_max
    return graph.weight_bytes(vnode) + loading + passing


@per_graph
def _passing_bytes(graph: CompiledGraph) -> dict[str, int]:
    """Bytes per sample of inputs and outputs, which live only while a VNode computes.

    The VNodes of a group run one after another on one host, so only the largest counts.
    """
    largest: dict[str, tuple[int, str]] = {}
    for node in (*graph.nodes, graph.loss):
        size = (node.activation_bytes // 2, graph.home(node.id))  # without gradients
        block = graph.block(node.id)
        largest[block] = max(size, largest.get(block, size))
    return {vnode: size_bytes for size_bytes, vnode in largest.values()}
