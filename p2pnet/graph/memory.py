"""Memory that a host needs once, beside that of each VNode (`CompiledGraph.memory_bytes`)."""

from __future__ import annotations

from p2pnet.graph.compiled import CompiledGraph

# LLVM and the code that it compiles. It is shared by all networks, and stays until the node ends.
KERNEL_BYTES = 100 << 20
# Enough for the captured graphs of a few batch sizes, each with its logits.
_CAPTURED_BYTES = 16 << 20


def uses_kernels(graph: CompiledGraph) -> bool:
    """Whether a CPU computes the network with `p2pnet.features.language.kernels`, if it has memory
    for them.
    """
    return not graph.trainable and (graph.context > 0 or graph.weights != "float32")


def headroom_bytes(graph: CompiledGraph) -> int:
    """What each host should have free beside its VNodes to compute the network at full speed."""
    return KERNEL_BYTES + _CAPTURED_BYTES if uses_kernels(graph) else 0
