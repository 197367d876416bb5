"""Summarizes an update in 8 KiB, from which the orchestrator can estimate its angle to others.

The summary is a SimHash (Charikar, 2002): the signs of random projections. Two vectors differ in a
share of them that equals their angle divided by pi. Dense projections would be far too slow, so the
update is folded into a short vector with random signs, which a Hartley transform then mixes.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from functools import cache

import numpy as np

from p2pnet.hops.tensors import Array
from p2pnet.v1.pnode_pb2 import UpdateSketch

SKETCH_BITS = 1 << 16  # a cosine near 0 then has a standard error of 0.006


def sketch_of(tensors: Iterable[Array]) -> UpdateSketch:
    """The norm and the SimHash of all these values, as one vector."""
    # All sketches need the same projections. A secret seed would gain little, since a careful
    # attacker passes exact screens too.
    rng, (random_signs, order) = np.random.default_rng(0), _projections()
    folded, squares = np.zeros(2 * SKETCH_BITS), 0.0
    for tensor in tensors:
        values = tensor.reshape(-1)
        for start in range(0, len(values), SKETCH_BITS):
            chunk = values[start : start + SKETCH_BITS].astype(np.float64)
            squares += float(np.einsum("i,i", chunk, chunk))
            # Without an offset, small tensors would all collide at the beginning.
            first_sign, offset = rng.integers(SKETCH_BITS, size=2)
            chunk *= random_signs[first_sign : first_sign + len(chunk)]
            folded[offset : offset + len(chunk)] += chunk
    spectrum = np.fft.fft((folded[:SKETCH_BITS] + folded[SKETCH_BITS:])[order])
    signs = np.packbits(spectrum.real > spectrum.imag)
    return UpdateSketch(norm=math.sqrt(squares), signs=signs.tobytes())


@cache
def _projections() -> tuple[Array, Array]:
    """Random signs, of which each chunk takes a window, and a permutation of the folded vector."""
    rng = np.random.default_rng(1)
    return rng.choice((-1.0, 1.0), 2 * SKETCH_BITS), rng.permutation(SKETCH_BITS)
