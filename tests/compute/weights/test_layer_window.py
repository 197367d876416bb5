"""The window holds two layers, and loads the next one before it is asked for."""

from __future__ import annotations

import weakref
from functools import partial
from queue import SimpleQueue

import pytest

from p2pnet.compute.weights.layer_window import LayerWindow


class Matrix:
    def __init__(self, layer: int) -> None:
        self.layer = layer


def test_each_layer_is_loaded_ahead_and_only_two_are_held() -> None:
    window, loads, alive = LayerWindow(), SimpleQueue(), weakref.WeakSet()

    def load(layer: int) -> Matrix:
        alive.add(matrix := Matrix(layer))
        loads.put((layer, len(alive)))
        return matrix

    matrices = [window.add(layer, partial(load, layer)) for layer in range(4)]
    forward = [(0, [0, 1]), (1, [2]), (2, [3]), (3, [])]
    backward = [(3, []), (2, [1]), (1, [0]), (0, [])]
    for layer, expected in [*forward, *backward, (0, []), (1, [2])]:
        assert matrices[layer]().layer == layer
        for wanted in expected:
            loaded, held = loads.get(timeout=60)
            assert loaded == wanted
            assert held <= 2


def test_a_failed_layer_is_loaded_again() -> None:
    window, stored = LayerWindow(), {}
    matrix = window.add(0, lambda: stored["matrix"])
    with pytest.raises(KeyError):
        matrix()
    stored["matrix"] = "repaired"
    assert matrix() == "repaired"
