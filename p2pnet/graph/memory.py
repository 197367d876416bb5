"""Memory that a host needs once, in addition to each VNode's (`CompiledGraph.memory_bytes`)."""

from __future__ import annotations

from p2pnet.graph.compiled import CompiledGraph

# LLVM and the code that it compiles; shared by all networks, and never freed.
KERNEL_BYTES = 100 << 20
# Enough for the captured graphs of a few batch sizes, each with its logits.
_CAPTURED_BYTES = 16 << 20


def uses_kernels(graph: CompiledGraph) -> bool:
    """Whether a CPU host with enough memory runs the network with JIT-compiled kernels."""
    return not graph.trainable and (graph.context > 0 or graph.weights != "float32")


def headroom_bytes(graph: CompiledGraph) -> int:
    """The memory that each host needs besides its VNodes to run the network at full speed."""
    return KERNEL_BYTES + _CAPTURED_BYTES if uses_kernels(graph) else 0
