"""Maps a network's weights to the keys of its module's state_dict. Does not import torch."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from p2pnet.compute.constants import constant_array
from p2pnet.graph.catalogue.components import LOCAL_HEAD
from p2pnet.graph.catalogue.operator_graphs import CONSTANT_KIND, OPERATOR_GRAPH, program_of
from p2pnet.graph.compiled import CompiledGraph, Node
from p2pnet.hops.tensors import Array


def weight_places(graph: CompiledGraph) -> dict[str, tuple[str, str]]:
    """For each name of a parameter or buffer in the model: its VNode, and its name in that."""
    return {
        key: (node.tied or node.id, name)
        for node in graph.nodes
        for name, keys, _ in keys_of(node)
        for key in keys
    }


def torch_names(graph: CompiledGraph, weights: Mapping[str, Array]) -> dict[str, Array]:
    """Renames weights from VNODE.NAME to the keys of the model's state_dict.

    Shared weights appear under each of their names, as in torch. The auxiliary heads of local
    learning are omitted.
    """
    found: dict[str, Array] = {}
    for node in graph.nodes:
        is_batched = node.config.get("kept_as") == "batched parameter"
        for name, keys, is_exported in keys_of(node):
            array = weights[f"{node.tied or node.id}.{name}"]
            found |= dict.fromkeys(
                keys if is_exported else (), array[None] if is_batched else array
            )
        for each in (
            program_of(node.config).of_kind(CONSTANT_KIND) if node.type == OPERATOR_GRAPH else ()
        ):
            if each.is_exported:
                found |= {key: constant_array(each) for key in each.keys}
    return found


def vnode_names(graph: CompiledGraph, state_dict: Mapping[str, Array]) -> dict[str, Array]:
    """The inverse of `torch_names`, for the weights that the state_dict has."""
    found: dict[str, Array] = {}
    for node in graph.nodes:
        for name, keys, _ in keys_of(node) if not node.tied else ():
            if keys and keys[0] in state_dict:
                array = state_dict[keys[0]]
                is_batched = node.config.get("kept_as") == "batched parameter" and array.ndim
                found[f"{node.id}.{name}"] = array[0] if is_batched else array
    return found


def has_all_weights(graph: CompiledGraph) -> bool:
    """Whether `torch_names` omits nothing: no auxiliary heads, and no buffers that torch omits."""
    return all(
        node.type != LOCAL_HEAD and all(is_exported for *_, is_exported in keys_of(node))
        for node in graph.nodes
    )


def keys_of(node: Node) -> Iterator[tuple[str, tuple[str, ...], bool]]:
    """A node's weights: the name of each, its keys in the model, and if its state_dict has them."""
    if node.type == OPERATOR_GRAPH:
        for each in program_of(node.config).tensors:
            if each.kind != CONSTANT_KIND:
                yield each.name, each.keys, each.is_exported
    elif node.type != LOCAL_HEAD:
        kept_as = str(node.config.get("kept_as", ""))
        shared = ("weight",) if node.tied and kept_as == "module" else ()
        for name in (*node.param_shapes, *node.buffers, *shared):
            yield name, (node.id if kept_as.endswith("parameter") else f"{node.id}.{name}",), True
