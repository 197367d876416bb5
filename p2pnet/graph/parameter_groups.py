"""An optimizer's parameter groups: parameters with settings of their own, as in torch. Sans-I/O."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from p2pnet.errors import SpecError
from p2pnet.graph.catalogue.config import Config, fill
from p2pnet.graph.catalogue.losses_and_optimizers import find_optimizer, nearest
from p2pnet.graph.compiled import CompiledGraph, Optimizer, ParameterGroup, per_graph

PARAMETER_GROUPS_MAX = 1024


def compile_optimizer(
    type: str, config: Mapping[str, object], groups: Sequence[ParameterGroup]
) -> Optimizer:
    """Fills in the defaults; those of a group are the optimizer's settings. Raises SpecError."""
    kind = find_optimizer(type)

    def filled(where: str, given: Mapping[str, object]) -> Config:
        found = fill(where, kind.keys, given)
        if conflict := kind.conflict(found):
            raise SpecError(f"{where}: {conflict}")
        return found

    if len(groups) > PARAMETER_GROUPS_MAX:
        raise SpecError(f"an optimizer has at most {PARAMETER_GROUPS_MAX} groups: merge some")
    usual = filled("optimizer", config)
    compiled = []
    for number, group in enumerate(groups, 1):
        where = f"the optimizer's group {number}"
        if not group.params or not all(isinstance(name, str) for name in group.params):
            raise SpecError(f"{where} needs params: a list of names such as fc1.bias")
        if group.config and not group.trainable:
            raise SpecError(f"{where} is frozen, so it takes no settings: leave them out")
        own = filled(where, {**usual, **group.config}) if group.trainable else {}
        compiled.append(ParameterGroup(group.params, own, group.trainable))
    return Optimizer(type, usual, tuple(compiled))


def check_groups(graph: CompiledGraph) -> None:
    """Raises SpecError unless the groups name parameters of the network, each at most once."""
    known = _parameters(graph) if graph.optimizer.groups else {}
    seen: set[str] = set()
    for name in (name for group in graph.optimizer.groups for name in group.params):
        if name not in known:
            raise SpecError(
                f"the optimizer has the unknown parameter {name[:80]!r}: {nearest(name, known)}"
            )
        if name in seen:
            raise SpecError(f"{name} is twice in the optimizer's groups: list it once")
        seen.add(name)


@per_graph
def groups_by_vnode(graph: CompiledGraph) -> dict[str, dict[str, ParameterGroup]]:
    """The group of each parameter that has one, by its VNode and its name in that."""
    known = _parameters(graph)
    found: dict[str, dict[str, ParameterGroup]] = {}
    for group in graph.optimizer.groups:
        for vnode, name in map(known.__getitem__, group.params):
            found.setdefault(vnode, {})[name] = group
    return found


def _parameters(graph: CompiledGraph) -> dict[str, tuple[str, str]]:
    nodes = (*graph.nodes, graph.loss)
    return {f"{node.id}.{name}": (node.id, name) for node in nodes for name in node.param_shapes}
