"""A cheater's room: the largest change of an honest update that a community still accepts.

Each strategy makes a false update whose change grows with an amount, which bisection maximizes.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import cached_property

import numpy as np

from p2pnet.graph.compiled import CompiledGraph
from p2pnet.hops.tensors import Array
from p2pnet.rounds.algorithm import outer_step
from p2pnet.rounds.algorithm.update_comparison import COMMUNITY_DISTANCE_MAX, is_near

GRAINS = {4: outer_step.GRAIN, 8: 1}  # by an update's bits
HALVINGS = 14
FEW_VALUES = 16


@dataclass(frozen=True)
class RawUpdate:
    """An update before quantization.

    Attributes:
        graph: from `local_graph`, whose seed gives the noise of stochastic rounding.
        states: the weights that it starts from.
        changes: by `VNODE/NAME`.
    """

    graph: CompiledGraph
    states: outer_step.States
    changes: Mapping[str, Array]

    @cached_property
    def values(self) -> Array:
        """All changes as one vector."""
        return np.concatenate([each.ravel() for each in self.changes.values()])

    def encode(self, values: Array, bits: int) -> bytes:
        """Encodes any vector like `values`, as an honest peer would."""
        ends = np.cumsum([each.size for each in self.changes.values()])
        parts = np.split(values.astype(np.float32), ends[:-1])
        changes = dict(zip(self.changes, parts, strict=True))
        return outer_step.encode_gradient(self.graph, self.states, changes, 0, GRAINS[bits])

    def decode(self, update: bytes) -> Array:
        """The vector that the outer step gets from an update."""
        zeros = {key: np.zeros_like(each) for key, each in self.changes.items()}
        negated = outer_step.apply_delta(zeros, update)
        return -np.concatenate([negated[key].ravel() for key in self.changes])

    def quantized(self, bits: int) -> Array:
        """`values` as the outer step gets them."""
        return self.decode(self.encode(self.values, bits))


def norm(values: Array) -> float:
    """The Euclidean norm, summed in float64."""
    return float(np.linalg.norm(values.astype(np.float64)))


def _random_signs(honest: RawUpdate, count: int) -> Array:
    """A vector with the update's norm, in which only so many values are not zero."""
    rng, found = np.random.default_rng(0), np.zeros_like(honest.values)
    found[rng.choice(found.size, count, replace=False)] = rng.choice((-1, 1), count)
    return found * (norm(honest.values) / norm(found))


Forger = Callable[[float], bytes]  # makes a false update for an amount from 0 to 1


def dense_shift(honest: RawUpdate, bits: int) -> Forger:
    """Shifts all values. It uses all 8 bits, which the format allows in any round."""
    values, shift = honest.quantized(bits), _random_signs(honest, honest.values.size)
    return lambda amount: honest.encode(values + amount * shift, 8)


def concentrated_change(honest: RawUpdate, bits: int) -> Forger:
    """Makes a few values very large."""
    values, shift = honest.quantized(bits), _random_signs(honest, FEW_VALUES)
    return lambda amount: honest.encode(values + amount * shift, 8)


def larger_scales(honest: RawUpdate, bits: int) -> Forger:
    """Keeps the codes, and raises the scales of all blocks."""
    values = honest.quantized(bits)
    return lambda amount: honest.encode(values * (1 + amount), 8)


def biased_rounding(honest: RawUpdate, bits: int) -> Forger:
    """Shifts all values before they are rounded, so that only those near a boundary move."""
    shift = _random_signs(honest, honest.values.size)
    return lambda amount: honest.encode(honest.values + amount * shift, bits)


STRATEGIES = dense_shift, concentrated_change, larger_scales, biased_rounding


def room(honest: RawUpdate, bits: int, strategy: Callable[[RawUpdate, int], Forger]) -> float:
    """The largest change that passes, relative to the norm before quantization.

    The cheater knows the verifier's exact result. Either update may be the reference.
    """
    replay, forge = honest.encode(honest.values, bits), strategy(honest, bits)

    def passes(update: bytes) -> bool:
        pairs = (replay, update), (update, replay)
        given = honest.graph, honest.states
        return any(is_near(*given, *pair, COMMUNITY_DISTANCE_MAX) for pair in pairs)

    low, high = 0.0, 4 * COMMUNITY_DISTANCE_MAX
    for _ in range(HALVINGS):
        amount = (low + high) / 2
        low, high = (amount, high) if passes(forge(amount)) else (low, amount)
    return norm(honest.decode(forge(low)) - honest.decode(replay)) / norm(honest.values)
