"""Lays a network's parameters out as a checkpoint's tensors, reversing `Source`. Sans-I/O."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

import numpy as np

from p2pnet.errors import UsageError
from p2pnet.graph.catalogue.components import ADAPTER
from p2pnet.graph.compiled import CompiledGraph, Node
from p2pnet.hops.tensors import Array
from p2pnet.language.export.lora_merge import MergedWeight
from p2pnet.language.models.architecture import Source

# Encodes some rows of a weight. A block of quantized values is one element of the result.
Encoder = Callable[[MergedWeight, slice], Array]


@dataclass(frozen=True, slots=True)
class Param:
    """A parameter, named VNODE.NAME, and its place in a checkpoint."""

    name: str
    node: Node
    shape: tuple[int, ...]
    source: Source

    def view(self, tensor: Array, block: int = 1) -> Array:
        """Its part of a tensor whose elements have `block` values each."""
        source = self.source
        tensor = tensor if source.part is None else tensor[source.part]
        tensor = tensor.T if source.turned else tensor
        if source.columns is not None:
            tensor = tensor[:, source.columns.start // block : source.columns.stop // block]
        return tensor[source.begin :: source.step][: self.shape[0]]


@dataclass(frozen=True, slots=True)
class Tensor:
    """A checkpoint's tensor, and the parameters that it consists of."""

    name: str
    params: Sequence[Param]

    @property
    def shape(self) -> tuple[int, ...]:
        first, sources = self.params[0], [param.source for param in self.params]
        last_rows = ((p.source.begin or 0) + (p.shape[0] - 1) * p.source.step for p in self.params)
        shape = (max(last_rows) + 1, *first.shape[1:])
        if first.source.columns is not None:
            shape = shape[0], max(source.columns.stop for source in sources if source.columns)
        shape = shape[::-1] if first.source.turned else shape
        if first.source.part is None:
            return shape
        return max(source.part or 0 for source in sources) + 1, *shape

    def assembled(
        self, weights: Mapping[str, MergedWeight], encode: Encoder, dtype: str, block: int = 1
    ) -> Array:
        """The encoded tensor, whose elements have this dtype and `block` values each.

        Raises:
            UsageError: parameters that share their place differ.
        """
        *rows, columns = self.shape
        whole = np.zeros((*rows, columns // block), dtype)
        filled: set[Source] = set()
        for param in self.params:
            weight, view = _unscaled(weights[param.name], param.source), param.view(whole, block)
            for some in weight.base.blocks():
                encoded = encode(weight, some)
                if param.source in filled and not np.array_equal(view[some], encoded):
                    raise UsageError(
                        f"training has changed the layers' copies of {self.name} differently, but "
                        "a checkpoint has only one: export the weights with --output "
                        "weights.safetensors"
                    )
                view[some] = encoded
            filled.add(param.source)
        return whole


def _unscaled(weight: MergedWeight, source: Source) -> MergedWeight:
    if not source.plus and source.times == 1.0:
        return weight
    return MergedWeight.of(weight.values(slice(None)) / source.times - source.plus)


def tensors_of(
    graph: CompiledGraph, groups: Sequence[Sequence[str]], locate: Callable[[str], Source]
) -> list[Tensor]:
    """A checkpoint's tensors, in the order in which they are complete as `groups` of VNodes arrive.

    Args:
        locate: returns a parameter's place.
    """
    found: dict[str, list[Param]] = {}
    for node in (graph.node(vnode) for group in groups for vnode in group):
        for name, shape in node.param_shapes.items() if node.type != ADAPTER else ():
            param = Param(f"{node.id}.{name}", node, shape, locate(f"{node.id}.{name}"))
            found[param.source.tensor] = [*found.pop(param.source.tensor, ()), param]
    return [Tensor(name, params) for name, params in found.items()]
