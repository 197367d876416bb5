"""Batch validation, input names, and splitting into micro-batches."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from scale import examples
from small_network import batch, small_graph

from p2pnet.data.fitting import fitted
from p2pnet.errors import UsageError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.spec import load_spec
from p2pnet.training.batches import inputs_by_name, validate_batch

X, Y = batch(1)


def two_inputs() -> CompiledGraph:
    return load_spec(
        {
            "name": "two",
            "inputs": {
                "left": {"shape": [3], "dtype": "float32"},
                "right": {"shape": [3], "dtype": "float32"},
            },
            "nodes": [{"id": "sum", "type": "Add", "inputs": ["left", "right"]}],
            "loss": {"id": "loss", "type": "MSELoss"},
            "optimizer": {"type": "SGD", "lr": 0.1},
        }
    )


@examples(100, as_written=1000)
@given(st.integers(1, 64), st.integers(0, 100))
def test_micro_batches_match_numpy_array_split(parts: int, more: int) -> None:
    samples = parts + more
    x, y = batch(1, samples)
    micro = validate_batch(small_graph(micro_batches=parts), x, y).micro_batches
    sizes = [samples // parts + (index < samples % parts) for index in range(parts)]
    for name, array in ("x", x), ("y", y):
        assert [len(each[name]) for each in micro] == sizes
        assert np.array_equal(np.concatenate([each[name] for each in micro]), array)
        assert all(np.shares_memory(each[name], array) for each in micro)


def test_batch_smaller_than_its_micro_batch_count_is_repeated_or_refused() -> None:
    repeated = validate_batch(small_graph(micro_batches=4), {"x": X[:3]}, Y[:3])
    assert (
        np.concatenate([each["y"] for each in repeated.micro_batches]).tolist()
        == 2 * Y[:3].tolist()
    )
    graph = small_graph(micro_batches=4, batch_max=4)
    assert validate_batch(graph, {"x": X[:4]}, Y[:4]).answers == 4
    with pytest.raises(UsageError, match="3 samples cannot be split into the 4 micro-batches"):
        validate_batch(graph, {"x": X[:3]}, Y[:3])


def test_batch_size_is_limited_by_batch_max() -> None:
    graph = small_graph(batch_max=3)
    validate_batch(graph, {"x": X[:3]}, Y[:3])
    with pytest.raises(UsageError, match="at most 3 samples"):
        validate_batch(graph, {"x": X[:4]}, Y[:4])
    x, y = batch(1, samples=1025)
    with pytest.raises(UsageError, match="at most 1024 samples"):
        validate_batch(small_graph(), {"x": x}, y)


@pytest.mark.parametrize("x", [X, X.tolist(), torch.from_numpy(X), {"x": X}, (X,)])
def test_single_input_needs_no_name(x: Any) -> None:
    (name,) = inputs_by_name(small_graph(), x)
    assert name == "x"
    assert np.allclose(inputs_by_name(small_graph(), x)["x"], X)


def test_several_inputs_go_by_name_or_in_order() -> None:
    graph, a, b = two_inputs(), np.zeros(3), np.ones(3)
    for x in ({"right": b, "left": a}, (a, b)):
        got = inputs_by_name(graph, x)
        assert got["left"] is a
        assert got["right"] is b


WRONG: dict[str, tuple[Any, str]] = {
    "one for two": (X, r"has the inputs left, right: .* instead of 1 array"),
    "three for two": ((X, X, X), "instead of 3"),
    "a name too few": ({"left": X}, "also needs the input 'right'"),
    "another name": ({"left": X, "middle": X}, "has no input 'middle', but left, right"),
}


@pytest.mark.parametrize("what", WRONG)
def test_unknown_or_missing_inputs_are_refused(what: str) -> None:
    x, why = WRONG[what]
    with pytest.raises(UsageError, match=why):
        inputs_by_name(two_inputs(), x)


def test_overflow_in_dtype_conversion_is_refused() -> None:
    with pytest.raises(UsageError, match="x has values beyond the range of float32"):
        fitted(small_graph(), "x", np.full((2, 6), 1e39))
