"""Hosts that return wrong results, for the demo and for tests of verification."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Self

import numpy as np

from p2pnet.graph.attestations import gradient_name, output_name
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.hops.tensors import INT8_BLOCK, Array
from p2pnet.vnode.state import PARAM, HeldGradients, decode_state, encode_state, to_array, to_tensor
from p2pnet.vnode.training.stage_runner import StageRunner
from p2pnet.vnode.training.step_events import Metrics

OUTPUTS, RETURNED, HELD, STATE = "outputs", "returned gradients", "held gradients", "state"
Corrupt = Callable[[Array, Array], Array]  # (correct value, the previous step's value)
Fault = Callable[[], tuple[str, int]]  # returns the corruption's name (or "") and its first step
_HONEST: Fault = lambda: ("", 0)  # noqa: E731


@dataclass(frozen=True, slots=True)
class Corruption:
    """Which tensors a faulty host corrupts, and how. With `accuses`, only as a verifier."""

    what: tuple[str, ...]
    how: Corrupt
    accuses: bool = False


def _noise(array: Array, before: Array) -> Array:
    return np.asarray(np.random.default_rng(array.size).standard_normal(array.shape, np.float32))


def _one_off(array: Array, before: Array) -> Array:
    array = array.copy()
    array.flat[0] += 1
    return array


def _one_sample(array: Array, before: Array) -> Array:
    array = array.copy()
    array[:1] *= 1.1
    return array


_ALL = (OUTPUTS, RETURNED, HELD)
_LARGER: Corrupt = lambda array, before: array * array.dtype.type(1.01)  # noqa: E731
CORRUPTIONS: Mapping[str, Corruption] = {
    "random": Corruption(_ALL, _noise),
    "larger": Corruption(_ALL, _LARGER),
    "flipped": Corruption(_ALL, lambda array, before: -array),
    "stale": Corruption(_ALL, lambda array, before: before),
    "zeros": Corruption(_ALL, lambda array, before: np.zeros_like(array)),
    "one-off": Corruption(_ALL, _one_off),
    "nan": Corruption(_ALL, lambda array, before: np.full_like(array, np.nan)),
    "gradients": Corruption((RETURNED, HELD), _LARGER),
    "held": Corruption((HELD,), _LARGER),
    "one-sample": Corruption((OUTPUTS,), _one_sample),
    "state": Corruption((STATE,), _LARGER),
    "accuser": Corruption(_ALL, _LARGER, accuses=True),
}


class FaultyRunner(StageRunner):
    """A stage runner that corrupts its results on command."""

    def __init__(
        self, graph: CompiledGraph, vnodes: Sequence[str], device: str, fault: Fault = _HONEST
    ) -> None:
        super().__init__(graph, vnodes, device)
        self._fault = fault
        self._before: dict[object, Array] = {}

    def beside(self, vnode: str, step: int) -> Self:
        other = super().beside(vnode, step)
        other._fault = self._fault
        return other

    def _corruption(self, what: str, step: int) -> Corrupt | None:
        name, from_step = self._fault()
        if not name or step < from_step or what not in CORRUPTIONS[name].what:
            return None
        if CORRUPTIONS[name].accuses and step != self._again:
            return None
        return CORRUPTIONS[name].how

    def _corrupt(self, how: Corrupt, about: object, array: Array) -> Array:
        before = self._before.get(about, np.zeros_like(array))
        self._before[about] = array
        if array.dtype.kind != "f":
            return array
        return how(array, before if before.shape == array.shape else np.zeros_like(array))

    def do_forward(
        self, stage: int, step: int, micro_batch: int, inputs: Sequence[Array], *batch: int
    ) -> tuple[tuple[Array, ...], Metrics | None]:
        outputs, metrics = super().do_forward(stage, step, micro_batch, inputs, *batch)
        if (how := self._corruption(OUTPUTS, step)) is None:
            return outputs, metrics
        found: dict[str, Array] = {}
        for edge, array in zip(self.stages[stage].outputs, outputs, strict=True):
            if edge.node not in found:
                found[edge.node] = self._corrupt(how, edge.node, array)
                self._state(step, output_name(micro_batch, edge.node), found[edge.node])
        if metrics is not None:
            metrics = replace(metrics, loss=metrics.loss * 1.01)
        return tuple(found[edge.node] for edge in self.stages[stage].outputs), metrics

    def do_backward(
        self, stage: int, step: int, micro_batch: int, gradients: Sequence[Array | None]
    ) -> tuple[Array | None, ...]:
        found = [*super().do_backward(stage, step, micro_batch, gradients)]
        if (how := self._corruption(RETURNED, step)) is None:
            return tuple(found)
        for place, edge in enumerate(self.stages[stage].gradients_out):
            if (array := found[place]) is not None:
                found[place] = corrupted = self._corrupt(how, edge, array)
                self._state(step, gradient_name(micro_batch, edge.node, edge.slot), corrupted)
        return tuple(found)

    def _state(self, step: int, name: str, array: Array) -> None:
        if self.statements is not None:
            self.statements.made(self.repeats, step, name, array)

    def _share(self, step: int, vnode: str, held: HeldGradients) -> None:
        if (how := self._corruption(HELD, step)) is not None:
            for place, shard_sum in held.sums.items():
                for number, tensor in enumerate(shard_sum.total):
                    right = to_array(tensor).copy()
                    tensor.copy_(to_tensor(self._corrupt(how, (vnode, place, number), right)))
        super()._share(step, vnode, held)

    def do_apply(self, step: int, norm: float) -> None:
        super().do_apply(step, norm)
        if (how := self._corruption(STATE, step)) is not None:
            for component in self._components.values():
                for param in component.params.values():
                    weights = to_array(param)
                    param.detach().copy_(to_tensor(how(weights, weights)))


def faulty_runner(fault: Fault) -> Callable[..., FaultyRunner]:
    """A replacement for `StageRunner` that corrupts its results according to `fault`."""
    return partial(FaultyRunner, fault=fault)


def reversed_update(update: bytes) -> bytes:
    """A well-formed pseudo-gradient that would undo the training of the true one."""
    tensors, step = decode_state(update)
    found = dict(tensors)
    for name, packed in tensors.items():
        if f"/{PARAM}" in name:
            is_value = (
                np.arange(packed.size) % (4 + INT8_BLOCK) >= 4
            )  # a block begins with its scale
            found[name] = np.where(is_value, -packed, packed)
    return encode_state(found, step)
