"""Hosts that return wrong results in more ways than the demo's."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np

from p2pnet.compute.state import to_array, to_tensor
from p2pnet.demo.faulty_hosts import HELD, OUTPUTS, RETURNED, Fault, FaultyRunner
from p2pnet.hops.tensors import Array

STATE = "state"
Corrupt = Callable[[Array, Array], Array]  # (correct value, the previous step's value)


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


class _Runner(FaultyRunner):
    """Applies any of `CORRUPTIONS`."""

    def __init__(self, *args: Any, **named: Any) -> None:
        super().__init__(*args, **named)
        self._before: dict[object, Array] = {}

    @property
    def _corruption(self) -> Corruption:
        return CORRUPTIONS[self._fault()[0]]

    def _corrupts(self, what: str, step: int) -> bool:
        if not super()._corrupts(what, step) or what not in self._corruption.what:
            return False
        return not self._corruption.accuses or step == self._again

    def _corrupt(self, about: object, array: Array) -> Array:
        before = self._before.get(about)
        self._before[about] = array
        if before is None or before.shape != array.shape:
            before = np.zeros_like(array)
        return self._corruption.how(array, before) if array.dtype.kind == "f" else array

    def do_apply(self, step: int, norm: float) -> None:
        super().do_apply(step, norm)
        if self._corrupts(STATE, step):
            for component in self._components.values():
                for param in component.params.values():
                    weights = to_array(param)
                    param.detach().copy_(to_tensor(self._corruption.how(weights, weights)))


def faulty_runner(fault: Fault) -> Callable[..., FaultyRunner]:
    """A replacement for `StageRunner` that corrupts its results according to `fault`."""
    return partial(_Runner, fault=fault)
