"""Runs the components of a network on this host for inference, on numpy arrays.

The `do_...` methods run in compute workers, the only threads that import torch.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import TYPE_CHECKING

import numpy as np

from p2pnet.compute.state import to_array, to_tensor
from p2pnet.errors import MalformedError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.hops.tensors import Array
from p2pnet.vnode.inference.decoder import Decoder
from p2pnet.vnode.inference.evaluator import (
    NodeEvaluator,
    array_as_received,
    finite,
)
from p2pnet.vnode.stage_plan import Operation

if TYPE_CHECKING:
    from p2pnet.graph.compiled import Subgraph
    from p2pnet.vnode.training.component import Component


class InferenceRunner(NodeEvaluator):
    """Runs inference on some VNodes of a network. The subclass `ComponentStates` loads them."""

    def __init__(self, graph: CompiledGraph, vnodes: Sequence[str], device: str) -> None:
        super().__init__(graph, vnodes, device)
        # Created here, as the gRPC thread and a compute worker would otherwise race to do so.
        self._fast_decoder = self.decoder if graph.is_frozen_sequence_model else None

    @cached_property
    def decoder(self) -> Decoder:
        """Runs sessions: prefill and decode with KV caches."""
        return Decoder(self)

    def _add(self, vnode: str, component: Component) -> None:
        self._components[vnode] = component
        if self._fast_decoder:
            self._fast_decoder.do_compile(vnode)

    def do_recompile(self, vnode: str) -> None:
        """Drops what was derived from a component's module, which has been replaced."""
        if self._fast_decoder:
            self._fast_decoder.drop_captured()
            self._fast_decoder.do_compile(vnode)

    def do_infer(
        self, nodes: Sequence[str], inputs: Mapping[tuple[str, int], Array], outputs: Sequence[str]
    ) -> list[Array]:
        """Runs `nodes`, which are in topological order; returns the values of `outputs`.

        `inputs` are the values from outside `nodes`, by node and slot.

        Raises:
            MalformedError: unsupported inputs, or a result with NaN or infinity.
        """
        import torch

        if self._fast_decoder:
            return self._fast_decoder.do_infer(nodes, inputs, outputs)
        writable = {end: np.require(array, requirements="W") for end, array in inputs.items()}
        with torch.no_grad(), np.errstate(all="ignore"):
            return self.evaluate(tuple(nodes), writable, tuple(outputs), self._infer_node)

    def _infer_node(self, op: Operation, inputs: list[Array]) -> Array:
        output = self._components[op.vnode].infer_arrays(op.entry, *inputs)
        return array_as_received(op, output) if op.codec else output

    def do_part(self, part: Subgraph, inputs: Sequence[Array]) -> list[Array]:
        """Runs a subgraph for inference; raises the same errors as `do_infer`."""
        given = dict(zip(part.inputs, inputs, strict=True))
        outside = {
            (node, slot): given[ref]
            for node in part.nodes
            for slot, ref in enumerate(self.graph.node(node).inputs)
            if ref in given
        }
        return self.do_infer(part.nodes, outside, part.outputs)

    def do_part_backward(
        self, part: Subgraph, inputs: Sequence[Array], gradients: Sequence[Array]
    ) -> list[Array]:
        """Computes the gradients of a subgraph's float inputs from those of its outputs.

        It recomputes the forward pass of `do_part`, and changes no weights.

        Raises:
            MalformedError: unsupported inputs, or a result with NaN or infinity.
        """
        import torch

        values = {ref: to_tensor(array) for ref, array in zip(part.inputs, inputs, strict=True)}
        leaves = {ref: leaf for ref, leaf in values.items() if leaf.is_floating_point()}
        if not leaves:
            return []  # integers have no gradients
        values |= {ref: leaf.detach().requires_grad_() for ref, leaf in leaves.items()}
        for node in part.nodes:
            op = self._op_of[node]
            taken = [values[source] for source in op.sources]
            values[node] = self._components[op.vnode].flow(taken, entry=op.entry)
        given = zip(part.outputs, map(to_tensor, gradients), strict=True)
        # Outputs that depend only on integer inputs have no gradients.
        ends = [(values[node], gradient) for node, gradient in given if values[node].requires_grad]
        found = torch.autograd.grad(
            [end for end, _ in ends],
            [values[ref] for ref in leaves],
            [gradient.to(end.device) for end, gradient in ends],
            allow_unused=True,
            materialize_grads=True,
        )
        for ref, gradient in zip(leaves, found, strict=True):
            if not finite(gradient):
                raise MalformedError(f"the gradient of {ref} has NaN or infinity")
        return [to_array(gradient.contiguous()) for gradient in found]
