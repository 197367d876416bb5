"""Selects the linear layers that an adapter changes, by names as in PEFT's `target_modules`.

A name selects every module whose dotted path ends with it: `q_proj`, `self_attn.q_proj` or
`layers.3.self_attn.q_proj`.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence

from p2pnet.base.text import listed
from p2pnet.errors import SpecError
from p2pnet.graph.catalogue.components import COMPONENTS
from p2pnet.graph.catalogue.shapes import matrices
from p2pnet.graph.compiled import CompiledGraph

ALL_LINEAR = "all-linear"  # PEFT's name for every module that can be adapted
MODULES_SHOWN = 24

# The path of a weight's module in the model's checkpoint, by VNODE.NAME. The layers of a fused
# module have the same path. A weight that is missing here is named as in the graph.
ModulePaths = Mapping[str, str]


def adaptable_modules(graph: CompiledGraph, paths: ModulePaths) -> dict[str, list[str]]:
    """For each node that accepts an adapter, the module of each of its `matrices`."""
    found: dict[str, list[str]] = {}
    for node in graph.nodes:
        if COMPONENTS[node.type].adapted and node.id != graph.head:
            weights = [f"{node.id}.{name}" for name in matrices(node.param_shapes)]
            found[node.id] = [paths.get(weight, _own_path(weight)) for weight in weights]
    return found


def _own_path(weight: str) -> str:
    return weight.removesuffix(".weight").removesuffix("_weight")


def matching(name: str, modules: Sequence[str]) -> set[str]:
    """The modules whose path ends with a name."""
    return {module for module in modules if f".{module}".endswith(f".{name}")}


def select(names: Sequence[str], modules: Sequence[str], model: str) -> set[str]:
    """The modules that some names select; all of them if there are no names.

    Raises:
        SpecError: a name selects nothing.
    """
    selected: set[str] = set()
    for name in names or [ALL_LINEAR]:
        found = set(modules) if name == ALL_LINEAR else matching(name, modules)
        if not found:
            choices = listed(shortest_names(modules, modules), MODULES_SHOWN)
            raise SpecError(
                f"{model} has no module {name[:80]!r} that can be adapted (embeddings, routers, "
                f"experts and the head cannot): choose target_modules from {choices}"
            )
        selected |= found
    return selected


def shortest_names(selected: Collection[str], modules: Sequence[str]) -> list[str]:
    """The shortest names that select just these modules, in the model's order."""
    others = set(modules) - set(selected)
    ambiguous = {name for module in others for name in _names_of(module)}
    names = [
        next((name for name in _names_of(module) if name not in ambiguous), module)
        for module in modules
        if module not in others
    ]
    return list(dict.fromkeys(names))


def _names_of(module: str) -> Iterator[str]:
    """The ends of a path, shortest first, without those that begin with a layer's number."""
    parts = module.split(".")
    for begin in reversed(range(len(parts))):
        if not parts[begin].isdigit():
            yield ".".join(parts[begin:])
