"""Runs the components of a network on this host for inference, on numpy arrays.

The `do_...` methods run in compute workers, the only threads that import torch.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from typing import TYPE_CHECKING

import numpy as np

from p2pnet import wiring
from p2pnet.base.core import keep_latest
from p2pnet.errors import MalformedError, UsageError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.stages import stages_of
from p2pnet.hops.tensors import Array, through
from p2pnet.vnode.inference.decoder import Decoder
from p2pnet.vnode.stage_plan import Operation, StagePlanner
from p2pnet.vnode.state import to_array, to_tensor

if TYPE_CHECKING:
    from torch import Tensor

    from p2pnet.graph.compiled import GraphPart
    from p2pnet.vnode.training.component import Component

_Sources = Mapping[str, Sequence[str]]
_STAGES_KEPT = 64

DECODER: wiring.Hook[Callable[[InferenceRunner], Decoder]] = wiring.Hook("decoder")


class InferenceRunner:
    """Runs inference on some VNodes of a network. The subclass `StageRunner` loads them.

    Attributes:
        device: torch's name of the device for the components that are created from now on.
        kernels: whether components that are created from now on may use compiled CPU kernels.
        cores: how many threads those kernels may use in inference.
    """

    def __init__(self, graph: CompiledGraph, vnodes: Sequence[str], device: str) -> None:
        self.graph = graph
        self.vnodes = tuple(vnode for vnode in graph.vnodes() if vnode in vnodes)
        self.stages = stages_of(graph, self.vnodes)
        self.device = device
        self.step = 0  # the step of the current states
        self._components: dict[str, Component] = {}
        self._made = StagePlanner(graph)
        self._runs = tuple(map(self._made.of_stage, self.stages))
        self._op_of = {op.node: op for run in self._runs for op in run.ops}
        self._done: dict[tuple[tuple[str, ...], tuple[str, ...]], _Sources] = {}
        # Created here, as the gRPC thread and a compute worker would otherwise race to do so.
        frozen_sequences = graph.is_frozen_sequence_model and DECODER.is_installed
        self._fast_decoder = self.decoder if frozen_sequences else None
        self.kernels = True
        self.cores = 1

    @cached_property
    def decoder(self) -> Decoder:
        """Runs sessions; raises UsageError if the feature is not installed."""
        return DECODER.load()(self)

    def component(self, vnode: str) -> Component:
        """The component of a VNode that is loaded."""
        return self._components[vnode]

    def operation(self, node: str) -> Operation:
        """How inference computes a node of these VNodes."""
        return self._op_of[node]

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

    def evaluate(
        self,
        nodes: tuple[str, ...],
        inputs: Mapping[tuple[str, int], Array],
        outputs: tuple[str, ...],
        compute: Callable[[Operation, list[Array]], Array],
    ) -> list[Array]:
        """Like `do_infer`, calling `compute` for each node with its inputs."""
        values = {self._op_of[node].sources[slot]: array for (node, slot), array in inputs.items()}
        keeps_all = self.graph.trainable and not self._fast_decoder
        done = {} if keeps_all else self._last_uses(nodes, outputs)
        for node in nodes:
            op = self._op_of[node]
            values[node] = compute(op, [values[source] for source in op.sources])
            for source in done.get(node, ()):
                del values[source]
        return finite_outputs(values, nodes, outputs)

    def _last_uses(self, nodes: tuple[str, ...], outputs: tuple[str, ...]) -> _Sources:
        """For each node, the values that can be freed after it; a large model has many."""
        if (nodes, outputs) not in self._done:
            last = {source: node for node in nodes for source in self._op_of[node].sources}
            found: dict[str, list[str]] = {}
            for source in nodes:
                if source in last and source not in outputs:
                    found.setdefault(last[source], []).append(source)
            keep_latest(self._done, (nodes, outputs), found, _STAGES_KEPT)
        return self._done[nodes, outputs]

    def do_part(self, part: GraphPart, inputs: Sequence[Array]) -> list[Array]:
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
        self, part: GraphPart, inputs: Sequence[Array], gradients: Sequence[Array]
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


def finite_outputs(
    values: Mapping[str, Array], nodes: Sequence[str], outputs: Sequence[str]
) -> list[Array]:
    """The values of `outputs`. If one has NaN or infinity, MalformedError names the first node."""
    found = [to_array(values[node]) for node in outputs]
    if not all(np.isfinite(array).all() for array in found):
        known = (node for node in nodes if node in values)
        culprit = next(node for node in known if not np.isfinite(to_array(values[node])).all())
        raise MalformedError(
            f"the output of {culprit} has NaN or infinity: check the input, or if training has "
            "diverged, undo it with `p2pnet revert`"
        )
    return found


def array_as_received(op: Operation, array: Array) -> Array:
    """`as_received` for a node's output as an array."""
    return to_array(as_received(to_tensor(array), op.codec, op.node))


def as_received(tensor: Tensor, codec: str, node: str, step: int = 0) -> Tensor:
    """Round-trips a tensor through a lossy codec, so that local and remote receivers agree.

    Raises:
        MalformedError: it has a value that the codec cannot represent.
    """
    if not codec:
        return tensor
    try:
        return to_tensor(through(to_array(tensor), codec))
    except UsageError as error:
        where = f" in step {step}" if step else ""
        raise MalformedError(f"{node}{where}: {error}") from None


def finite(tensor: Tensor) -> bool:
    """Whether there is neither NaN nor infinity."""
    if not tensor.is_floating_point():
        return True
    # Summing is much faster than testing each value, which is needed only if the sum overflows.
    return math.isfinite(tensor.sum().item()) or bool(tensor.isfinite().all())
