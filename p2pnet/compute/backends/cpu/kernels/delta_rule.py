"""The recurrent kernel of Gated DeltaNet (see `layers.gated_delta_net`)."""

from __future__ import annotations

import math

import numpy as np

from p2pnet.compute.backends.cpu.kernels.codegen import F32, Code, Variable, compiled
from p2pnet.compute.backends.cpu.kernels.launch import Plan, floats
from p2pnet.graph.catalogue.sequences import DELTA_EPS
from p2pnet.hops.tensors import Array


class DeltaRule:
    """Updates `heads` state matrices [key_size, value_size]; several heads can share keys."""

    def __init__(self, heads: int, key_heads: int, key_size: int, value_size: int) -> None:
        self._matrices = heads, key_size, value_size
        self._channels = 2 * key_heads * key_size + heads * value_size
        self._kernel = compiled(_recur, heads, key_heads, key_size, value_size)

    def __call__(self, mixed: Array, shares: Array, matrices: Array) -> Array:
        """Returns the outputs [samples, tokens, heads, values], and updates `matrices` in place.

        Args:
            mixed: [samples, tokens, channels]: the concatenated queries, keys and values.
            shares: [samples, tokens, heads, 2]: the state's decay, and the write strength beta.

        Raises ValueError for other shapes.
        """
        (samples, tokens, _), (heads, _, size) = floats(mixed), self._matrices
        shapes = (samples, tokens, self._channels), (samples, tokens, heads, 2)
        given = *map(np.ascontiguousarray, (mixed, shares)), matrices
        if [*map(floats, given)] != [*shapes, (samples, *self._matrices)]:
            raise ValueError(f"{mixed.shape} does not fit {matrices.shape}")
        assert matrices.flags.c_contiguous
        found = np.empty((samples, tokens, heads, size), np.float32)
        Plan(((self._kernel, (found, *given, samples, tokens)),), 3 * tokens * matrices.size)()
        return found


def _recur(code: Code, heads: int, key_heads: int, key_size: int, value_size: int) -> None:
    found, mixed, shares, matrices = code.arrays(F32, F32, F32, F32)
    samples, tokens = code.arguments(2)
    keys, lanes = key_heads * key_size, math.gcd(value_size, 4 * code.cpu.lanes)
    query, key = code.room(F32, key_size), code.room(F32, key_size)
    for item in code.share(samples * heads):
        head, matrix = item % heads, matrices + item * (key_size * value_size)
        for row in code.range(item // heads * tokens, (item // heads + 1) * tokens):
            given = mixed + row * (2 * keys + heads * value_size)
            for place, before, length in ((query, 0, key_size**-0.5), (key, keys, 1)):
                x = (given + (head // (heads // key_heads) * key_size + before)).load(key_size)
                place.store(x / ((x * x).total() + DELTA_EPS).sqrt() * length)
            decay, beta = ((shares + ((row * heads + head) * 2 + index)).load() for index in (0, 1))
            for first in code.range(0, value_size, lanes):
                known, read = (Variable(code.value(0, F32).spread(lanes)) for _ in range(2))
                for at in code.range(0, key_size):
                    line = (matrix + (at * value_size + first)).load(lanes)
                    known.set(line.fma((key + at).load(), known.get()))
                value = (given + (head * value_size + first + 2 * keys)).load(lanes)
                added = (value - known.get() * decay) * beta
                for at in code.range(0, key_size):
                    place = matrix + (at * value_size + first)
                    line = added.fma((key + at).load(), place.load(lanes) * decay)
                    place.store(line)
                    read.set(line.fma((query + at).load(), read.get()))
                (found + ((row * heads + head) * value_size + first)).store(read.get())
