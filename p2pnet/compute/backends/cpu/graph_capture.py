"""Graph capture, like CUDA graphs: records the calls of one decode step and replays them.

A token is only a few hundred numbers. Dispatch, validation and allocation take longer than most
operations on it, and are the same in every step. That also holds for a short prefill.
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
    from p2pnet.compute.backends.cpu.kernels.launch import Plan
    from p2pnet.compute.operations.kv_cache import KVCacheBatch

Call = Callable[..., Array]  # takes arrays, and `caches` if it has any
Step = Callable[[], object]
Caches = Mapping[str, "KVCacheBatch"]  # by node


class Dispatch(Protocol):
    """Executes a call. Code that is captured must compute only through it, or is not replayed."""

    def __call__(
        self, call: Call, /, *inputs: Array, caches: KVCacheBatch | None = None
    ) -> Array: ...


def run_eagerly(call: Call, /, *inputs: Array, caches: KVCacheBatch | None = None) -> Array:
    """The `Dispatch` that records nothing."""
    return call(*inputs) if caches is None else call(*inputs, caches=caches)


class OutputMeter:
    """The `Dispatch` that adds up the outputs, all of which a `GraphRecorder` would keep."""

    size_bytes = 0

    def __call__(self, call: Call, /, *inputs: Array, caches: KVCacheBatch | None = None) -> Array:
        found = run_eagerly(call, *inputs, caches=caches)
        self.size_bytes += found.nbytes
        return found


@dataclass(frozen=True, slots=True)
class _RecordedCall:
    """A recorded call; `inputs` are indices of values."""

    call: Call
    inputs: tuple[int, ...]
    cached: str | None  # the node whose caches it takes


class GraphRecorder:
    """The `Dispatch` that records calls, starting from these inputs and caches."""

    def __init__(self, inputs: Sequence[Array], caches: Caches) -> None:
        self._nodes = {id(batch): node for node, batch in caches.items()}
        self._values = list(inputs)  # followed by each call's output
        self._numbers = {id(array): number for number, array in enumerate(inputs)}
        self._calls: list[_RecordedCall] = []

    def __call__(self, call: Call, /, *inputs: Array, caches: KVCacheBatch | None = None) -> Array:
        found = run_eagerly(call, *inputs, caches=caches).view()  # a call may return its input
        cached = None if caches is None else self._nodes[id(caches)]
        self._calls.append(_RecordedCall(call, self._numbered(inputs), cached))
        self._numbers[id(found)] = len(self._values)
        self._values.append(found)
        return found

    def finish(self, outputs: Sequence[Array]) -> CapturedGraph:
        """The graph of the calls so far, with these outputs."""
        return CapturedGraph(self._calls, self._values, self._numbered(outputs))

    def _numbered(self, values: Sequence[Array]) -> tuple[int, ...]:
        return tuple(self._numbers[id(array)] for array in values)


class CapturedGraph:
    """Recorded calls on preallocated arrays.

    A kernel call has a method `plan(output, *inputs)`. One that takes caches has `plan_with_caches`
    instead, which also returns a function that binds the plan to each run's caches.

    Attributes:
        size_bytes: the size of its arrays.
    """

    def __init__(
        self, calls: Sequence[_RecordedCall], values: Sequence[Array], outputs: Sequence[int]
    ) -> None:
        given = len(values) - len(calls)
        self._caches: dict[str, KVCacheBatch] = {}
        arrays = _allocate(calls, values, outputs)
        self.size_bytes = sum({id(array): array.nbytes for array in arrays}.values())
        self._inputs, self._outputs = arrays[:given], [arrays[index] for index in outputs]
        self._steps = _steps(calls, arrays, self._caches)

    def replay(self, inputs: Sequence[Array], caches: Caches) -> list[Array]:
        """Replays the graph on inputs of the same shapes and dtypes."""
        for place, array in zip(self._inputs, inputs, strict=True):
            place[...] = array
        self._caches.update(caches)
        try:
            for step in self._steps:
                step()
        finally:
            self._caches.clear()
        return [array.copy() for array in self._outputs]


def _allocate(
    calls: Sequence[_RecordedCall], values: Sequence[Array], kept: Sequence[int]
) -> list[Array]:
    """Allocates an array for each value, reusing those of values that are no longer needed."""
    given = len(values) - len(calls)
    last = {number: at for at, record in enumerate(calls) for number in record.inputs}
    arrays = [np.empty(array.shape, array.dtype) for array in values[:given]]
    free: dict[object, list[Array]] = defaultdict(list)
    for at, (record, value) in enumerate(zip(calls, values[given:], strict=True)):
        alike = free[value.shape, value.dtype]
        arrays.append(alike.pop() if alike else np.empty(value.shape, value.dtype))
        for number in set(record.inputs):
            if last[number] == at and number not in kept:
                free[arrays[number].shape, arrays[number].dtype].append(arrays[number])
    return arrays


def _steps(calls: Sequence[_RecordedCall], arrays: Sequence[Array], caches: Caches) -> list[Step]:
    """Merges consecutive kernels into one step, which follows the steps that bind their caches."""
    steps: list[Step] = []
    plans: list[Plan] = []
    for record, found in zip(calls, arrays[len(arrays) - len(calls) :], strict=True):
        inputs = [arrays[number] for number in record.inputs]
        if hasattr(record.call, "plan_with_caches"):
            plan, bind = record.call.plan_with_caches(found, *inputs)
            steps.append(partial(_bind, bind, caches, record.cached or ""))
            plans.append(plan)
        elif hasattr(record.call, "plan"):
            plans.append(record.call.plan(found, *inputs))
        else:
            steps += [*_merged(plans), partial(_replay, record, found, inputs, caches)]
            plans = []
    return steps + _merged(plans)


def _merged(plans: Sequence[Plan]) -> list[Step]:
    return [reduce(operator.add, plans)] if plans else []


def _bind(bind: Callable[[KVCacheBatch], None], caches: Caches, node: str) -> None:
    bind(caches[node])


def _replay(record: _RecordedCall, found: Array, inputs: list[Array], caches: Caches) -> None:
    batch = caches[record.cached] if record.cached else None
    np.copyto(found, run_eagerly(record.call, *inputs, caches=batch))
