"""Creates a VNode's component as its network's settings require. Imports torch at first use."""

from __future__ import annotations

from typing import TYPE_CHECKING

from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.muon import hidden_matrices, needs_equal_bits
from p2pnet.graph.parameter_groups import groups_by_vnode

if TYPE_CHECKING:
    from p2pnet.vnode.training.component import Component


def make_component(
    graph: CompiledGraph,
    vnode: str,
    device: str = "cpu",
    *,
    empty: bool = False,
    kernels: bool = True,
) -> Component:
    """Creates a VNode's component from the seed; raises SpecError, ResourceError.

    An `empty` one is frozen and has no weights yet: it can only `load` them.
    """
    from p2pnet.vnode.training.component import Component

    node = graph.node(vnode)
    return Component(
        vnode,
        node.type,
        node.config,
        seed=None if empty else graph.seed,
        optimizer=graph.optimizer.type,
        optimizer_config=graph.optimizer.config,
        groups=groups_by_vnode(graph).get(vnode),
        decay=graph.decay,
        hidden=hidden_matrices(graph, vnode),
        exact=needs_equal_bits(graph),
        device=device,
        stash=graph.staleness,
        spread=graph.micro_batches if graph.copied else 0,
        frozen=graph.is_frozen(vnode),
        kernels=kernels,
        packed=graph.is_packed,
    )
