"""Hosts that return wrong results, for the demo and for tests of verification."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Self

import numpy as np

from p2pnet.compute.state import (
    PARAM,
    HeldGradients,
    decode_state,
    encode_state,
    to_array,
    to_tensor,
)
from p2pnet.graph.attestations import gradient_name, output_name
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.hops.tensors import INT8_BLOCK, Array
from p2pnet.vnode.training.stage_runner import StageRunner
from p2pnet.vnode.training.step_events import Metrics

OUTPUTS, RETURNED, HELD = "outputs", "returned gradients", "held gradients"
Fault = Callable[[], tuple[str, int]]  # returns the corruption's name (or "") and its first step
_HONEST: Fault = lambda: ("", 0)  # noqa: E731

_SMALL = 0x38  # as every byte of a block, it gives values of 0.002


class FaultyRunner(StageRunner):
    """A stage runner that makes its results 1 % larger on command."""

    def __init__(
        self, graph: CompiledGraph, vnodes: Sequence[str], device: str, fault: Fault = _HONEST
    ) -> None:
        super().__init__(graph, vnodes, device)
        self._fault = fault

    def beside(self, vnode: str, step: int) -> Self:
        other = super().beside(vnode, step)
        other._fault = self._fault
        return other

    def _corrupts(self, what: str, step: int) -> bool:
        """Whether a step's tensors of a kind are wrong."""
        name, from_step = self._fault()
        return bool(name) and step >= from_step

    def _corrupt(self, about: object, array: Array) -> Array:
        """The wrong value of a tensor, which `about` identifies across steps."""
        return array * array.dtype.type(1.01) if array.dtype.kind == "f" else array

    def do_forward(
        self, stage: int, step: int, micro_batch: int, inputs: Sequence[Array], *batch: int
    ) -> tuple[tuple[Array, ...], Metrics | None]:
        outputs, metrics = super().do_forward(stage, step, micro_batch, inputs, *batch)
        if not self._corrupts(OUTPUTS, step):
            return outputs, metrics
        found: dict[str, Array] = {}
        for edge, array in zip(self.stages[stage].outputs, outputs, strict=True):
            if edge.node not in found:
                found[edge.node] = self._corrupt(edge.node, array)
                self._state(step, output_name(micro_batch, edge.node), found[edge.node])
        if metrics is not None:
            metrics = replace(metrics, loss=metrics.loss * 1.01)
        return tuple(found[edge.node] for edge in self.stages[stage].outputs), metrics

    def do_backward(
        self, stage: int, step: int, micro_batch: int, gradients: Sequence[Array | None]
    ) -> tuple[Array | None, ...]:
        found = [*super().do_backward(stage, step, micro_batch, gradients)]
        if not self._corrupts(RETURNED, step):
            return tuple(found)
        for place, edge in enumerate(self.stages[stage].gradients_out):
            if (array := found[place]) is not None:
                found[place] = corrupted = self._corrupt(edge, array)
                self._state(step, gradient_name(micro_batch, edge.node, edge.slot), corrupted)
        return tuple(found)

    def _state(self, step: int, name: str, array: Array) -> None:
        if self.options.recorder is not None:
            self.options.recorder.made(self.repeats, step, name, array)

    def _share(self, step: int, vnode: str, held: HeldGradients) -> None:
        if self._corrupts(HELD, step):
            for place, shard_sum in held.sums.items():
                for number, tensor in enumerate(shard_sum.total):
                    right = to_array(tensor).copy()
                    tensor.copy_(to_tensor(self._corrupt((vnode, place, number), right)))
        super()._share(step, vnode, held)


def reversed_update(update: bytes) -> bytes:
    """A well-formed pseudo-gradient that would undo the training of the true one."""
    tensors, step = decode_state(update)
    found = dict(tensors)
    for name, packed in tensors.items():
        if f"/{PARAM}" in name:
            # A block begins with its scale.
            is_value = np.arange(packed.size) % (4 + INT8_BLOCK) >= 4
            # An update of zeros, as GRPO gives without a signal, would stay true.
            false = np.where(is_value, -packed, packed)
            found[name] = false if packed[is_value].any() else np.full_like(packed, _SMALL)
    return encode_state(found, step)
