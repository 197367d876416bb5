"""Evaluates a network's nodes in topological order, and checks the values that they return."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING

import numpy as np

from p2pnet.base.core import keep_latest
from p2pnet.compute.state import to_array, to_tensor
from p2pnet.errors import MalformedError, UsageError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.stages import stages_of
from p2pnet.hops.tensors import Array, through
from p2pnet.vnode.stage_plan import Operation, StagePlanner

if TYPE_CHECKING:
    from torch import Tensor

    from p2pnet.vnode.training.component import Component


_Sources = Mapping[str, Sequence[str]]
_STAGES_KEPT = 64


class NodeEvaluator:
    """The components of some VNodes of a network, and the order in which their nodes run.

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
        self.kernels = True
        self.cores = 1

    def component(self, vnode: str) -> Component:
        """The component of a VNode that is loaded."""
        return self._components[vnode]

    def operation(self, node: str) -> Operation:
        """How inference computes a node of these VNodes."""
        return self._op_of[node]

    def evaluate(
        self,
        nodes: tuple[str, ...],
        inputs: Mapping[tuple[str, int], Array],
        outputs: tuple[str, ...],
        compute: Callable[[Operation, list[Array]], Array],
    ) -> list[Array]:
        """Calls `compute` for each of `nodes` with its inputs; returns the values of `outputs`."""
        values = {self._op_of[node].sources[slot]: array for (node, slot), array in inputs.items()}
        keeps_all = self.graph.trainable and not self.graph.is_frozen_sequence_model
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
