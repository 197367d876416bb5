"""Notes the calls that compute a token, and repeats them for the next ones, as CUDA graphs do.

A token is a few hundred numbers. To find out what comes next, check it and allocate its output
takes longer than most operations on it, and is the same each time.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Protocol

import numpy as np

from p2pnet.hops.tensors import Array

if TYPE_CHECKING:
    from p2pnet.vnode.caches import Caches

Call = Callable[..., Array]  # of arrays, and of `caches` if it has some
Step = Callable[[], object]


class Do(Protocol):
    """Makes a call. What takes one computes nothing by itself: a tape would not repeat that."""

    def __call__(self, call: Call, /, *inputs: Array, caches: Caches | None = None) -> Array: ...


def just_do(call: Call, /, *inputs: Array, caches: Caches | None = None) -> Array:
    """The `Do` that notes nothing."""
    return call(*inputs) if caches is None else call(*inputs, caches=caches)


@dataclass(frozen=True, slots=True)
class _Noted:
    """A call; `inputs` are numbers of values."""

    call: Call
    inputs: tuple[int, ...]
    cached: str | None  # the node whose caches it takes


class Recorder:
    """The `Do` that notes calls, beginning with these inputs and caches."""

    def __init__(self, inputs: Sequence[Array], caches: Mapping[str, Caches]) -> None:
        self._nodes = {id(it): node for node, it in caches.items()}
        self._values = list(inputs)  # then the output of each call
        self._numbers = {id(it): number for number, it in enumerate(inputs)}
        self._noted: list[_Noted] = []

    def __call__(self, call: Call, /, *inputs: Array, caches: Caches | None = None) -> Array:
        found = just_do(call, *inputs, caches=caches).view()  # a call may return its input
        cached = None if caches is None else self._nodes[id(caches)]
        self._noted.append(_Noted(call, self._numbered(inputs), cached))
        self._numbers[id(found)] = len(self._values)
        self._values.append(found)
        return found

    def tape(self, outputs: Sequence[Array]) -> Tape:
        """What repeats the calls so far, and gives these."""
        return Tape(self._noted, self._values, self._numbered(outputs))

    def _numbered(self, values: Sequence[Array]) -> tuple[int, ...]:
        return tuple(self._numbers[id(it)] for it in values)


class Tape:
    """Calls on arrays that stay where they are.

    A call with a method `bound(output, *inputs)` gives its own step, which writes into the output.
    """

    def __init__(
        self, noted: Sequence[_Noted], values: Sequence[Array], outputs: Sequence[int]
    ) -> None:
        given = len(values) - len(noted)
        self._noted, self._caches = noted, dict[str, "Caches"]()
        self._arrays = arrays = _places(noted, values, outputs)  # steps have their addresses
        self._inputs, self._outputs = arrays[:given], [arrays[it] for it in outputs]
        self._steps = [
            _step(it, found, [arrays[number] for number in it.inputs], self._caches)
            for it, found in zip(noted, arrays[given:], strict=True)
        ]

    def play(self, inputs: Sequence[Array], caches: Mapping[str, Caches]) -> list[Array]:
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


def _step(it: _Noted, found: Array, inputs: list[Array], caches: Mapping[str, Caches]) -> Step:
    call, node = it.call, it.cached
    if node is not None:
        return lambda: np.copyto(found, call(*inputs, caches=caches[node]))
    if isinstance(call, np.ufunc):
        return partial(call, *inputs, found)
    if hasattr(call, "bound"):
        step: Step = call.bound(found, *inputs)
        return step
    return lambda: np.copyto(found, call(*inputs))
