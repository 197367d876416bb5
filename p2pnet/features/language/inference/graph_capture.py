"""Notes the calls that compute a token, and repeats them for the next ones, as CUDA graphs do.

A token is a few hundred numbers. To find out what comes next, check it and allocate its output
takes longer than most operations on it, and is the same each time.
"""

from __future__ import annotations

import operator
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial, reduce
from typing import TYPE_CHECKING, Protocol

import numpy as np

from p2pnet.hops.tensors import Array

if TYPE_CHECKING:
    from p2pnet.features.language.kernels.launch import Plan
    from p2pnet.features.language.layers.kv_cache import KVCacheBatch

Call = Callable[..., Array]  # of arrays, and of `caches` if it has some
Step = Callable[[], object]


class Dispatch(Protocol):
    """Makes a call. What takes one computes nothing by itself: a tape would not repeat that."""

    def __call__(
        self, call: Call, /, *inputs: Array, caches: KVCacheBatch | None = None
    ) -> Array: ...


def run_eagerly(call: Call, /, *inputs: Array, caches: KVCacheBatch | None = None) -> Array:
    """The `Dispatch` that notes nothing."""
    return call(*inputs) if caches is None else call(*inputs, caches=caches)


@dataclass(frozen=True, slots=True)
class _Noted:
    """A call; `inputs` are numbers of values."""

    call: Call
    inputs: tuple[int, ...]
    cached: str | None  # the node whose caches it takes


class GraphRecorder:
    """The `Dispatch` that notes calls, beginning with these inputs and caches."""

    def __init__(self, inputs: Sequence[Array], caches: Mapping[str, KVCacheBatch]) -> None:
        self._nodes = {id(it): node for node, it in caches.items()}
        self._values = list(inputs)  # then the output of each call
        self._numbers = {id(it): number for number, it in enumerate(inputs)}
        self._noted: list[_Noted] = []

    def __call__(self, call: Call, /, *inputs: Array, caches: KVCacheBatch | None = None) -> Array:
        found = run_eagerly(call, *inputs, caches=caches).view()  # a call may return its input
        cached = None if caches is None else self._nodes[id(caches)]
        self._noted.append(_Noted(call, self._numbered(inputs), cached))
        self._numbers[id(found)] = len(self._values)
        self._values.append(found)
        return found

    def tape(self, outputs: Sequence[Array]) -> CapturedGraph:
        """What repeats the calls so far, and gives these."""
        return CapturedGraph(self._noted, self._values, self._numbered(outputs))

    def _numbered(self, values: Sequence[Array]) -> tuple[int, ...]:
        return tuple(self._numbers[id(it)] for it in values)


class CapturedGraph:
    """Calls on arrays that stay where they are.

    A call with a method `plan(output, *inputs)` is one of kernels. One that takes caches has
    `plan_for_caches` instead, which also gives what points the plan at those of each run.

    Attributes:
        size_bytes: of its arrays.
    """

    def __init__(
        self, noted: Sequence[_Noted], values: Sequence[Array], outputs: Sequence[int]
    ) -> None:
        given = len(values) - len(noted)
        self._caches: dict[str, KVCacheBatch] = {}
        arrays = _places(noted, values, outputs)
        self.size_bytes = sum({id(array): array.nbytes for array in arrays}.values())
        self._inputs, self._outputs = arrays[:given], [arrays[it] for it in outputs]
        self._steps = _steps(noted, arrays, self._caches)

    def play(self, inputs: Sequence[Array], caches: Mapping[str, KVCacheBatch]) -> list[Array]:
        """The outputs for other inputs of the same forms."""
        for place, array in zip(self._inputs, inputs, strict=True):
            place[...] = array
        self._caches.update(caches)
        try:
            for step in self._steps:
                step()
        finally:
            self._caches.clear()
        return [it.copy() for it in self._outputs]


def _places(noted: Sequence[_Noted], values: Sequence[Array], kept: Sequence[int]) -> list[Array]:
    """An array for each value; one that nobody needs any more serves again."""
    given = len(values) - len(noted)
    last = {number: at for at, it in enumerate(noted) for number in it.inputs}
    arrays = [np.empty(it.shape, it.dtype) for it in values[:given]]
    free: dict[object, list[Array]] = defaultdict(list)
    for at, (it, value) in enumerate(zip(noted, values[given:], strict=True)):
        alike = free[value.shape, value.dtype]
        arrays.append(alike.pop() if alike else np.empty(value.shape, value.dtype))
        for number in set(it.inputs):
            if last[number] == at and number not in kept:
                free[arrays[number].shape, arrays[number].dtype].append(arrays[number])
    return arrays


def _steps(
    noted: Sequence[_Noted], arrays: Sequence[Array], caches: Mapping[str, KVCacheBatch]
) -> list[Step]:
    """Kernels that follow each other become one step, after those that tell them their caches."""
    steps: list[Step] = []
    plans: list[Plan] = []
    for it, found in zip(noted, arrays[len(arrays) - len(noted) :], strict=True):
        inputs = [arrays[number] for number in it.inputs]
        if hasattr(it.call, "plan_for_caches"):
            plan, point = it.call.plan_for_caches(found, *inputs)
            steps.append(partial(_point, point, caches, it.cached or ""))
            plans.append(plan)
        elif hasattr(it.call, "plan"):
            plans.append(it.call.plan(found, *inputs))
        else:
            steps += [*_as_one(plans), partial(_repeat, it, found, inputs, caches)]
            plans = []
    return steps + _as_one(plans)


def _as_one(plans: Sequence[Plan]) -> list[Step]:
    return [reduce(operator.add, plans)] if plans else []


def _point(
    point: Callable[[KVCacheBatch], None], caches: Mapping[str, KVCacheBatch], node: str
) -> None:
    point(caches[node])


def _repeat(
    it: _Noted, found: Array, inputs: list[Array], caches: Mapping[str, KVCacheBatch]
) -> None:
    np.copyto(found, run_eagerly(it.call, *inputs, caches=caches[it.cached] if it.cached else None))
