"""Quantization of gradient sums in the all-reduce."""

from __future__ import annotations

from itertools import pairwise

import numpy as np
from small_network import small_graph

from p2pnet.hops.tensors import INT8_BLOCK, through
from p2pnet.vnode.training.all_reduce import rounded

GRAPH = small_graph(exchange="int8")
VALUES = np.random.default_rng(5).standard_normal(40 * INT8_BLOCK + 3).astype(np.float32)
SHARD = (0, 1)


def test_rounding_does_not_depend_on_the_number_of_parts() -> None:
    whole = rounded(VALUES, GRAPH, "fc1", 3, SHARD)
    cuts = [0, INT8_BLOCK, 9 * INT8_BLOCK, len(VALUES)]
    parts = [
        rounded(VALUES[begin:end], GRAPH, "fc1", 3, SHARD, begin) for begin, end in pairwise(cuts)
    ]
    assert np.concatenate(parts).tobytes() == whole.tobytes()
    assert through(whole, "int8").tobytes() == whole.tobytes()  # sending it changes nothing


def test_rounding_errors_cancel_out_over_many_steps() -> None:
    nearest = np.abs(through(VALUES, "int8") - VALUES)
    steps = 400
    mean = sum(rounded(VALUES, GRAPH, "fc1", step, SHARD) for step in range(steps)) / steps
    assert np.abs(mean - VALUES).mean() < nearest.mean() / 5
    other = rounded(VALUES, small_graph(exchange="int8", seed=6), "fc1", 0, SHARD)
    assert (other != rounded(VALUES, GRAPH, "fc1", 0, SHARD)).any()
