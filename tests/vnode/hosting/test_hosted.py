"""A network's VNodes in torch on one host: gradients, outputs, states and invalid input."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from small_network import batch, small_graph

from p2pnet.errors import LocalError, MalformedError, ResourceError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.hops.tensors import Array
from p2pnet.vnode.training.component import Component
from p2pnet.vnode.training.stage_runner import StageRunner

GRAPH = small_graph()


def made(graph: CompiledGraph = GRAPH) -> StageRunner:
    hosted = StageRunner(graph, graph.vnodes())
    for vnode in graph.vnodes():
        hosted.do_make(vnode, None)
    return hosted


def inputs(hosted: StageRunner, step: int) -> list[Array]:
    x, y = batch(step)
    return [y if edge.source == "y" else x for edge in hosted.stages[0].inputs]


def hold(hosted: StageRunner, step: int) -> None:
    given = inputs(hosted, step)
    hosted.do_forward(0, step, 0, given, len(given[0]))
    hosted.do_backward(0, step, 0, [])


def test_steps_are_applied_once_and_in_order() -> None:
    hosted = made()
    with pytest.raises(LocalError, match="holds no gradients for step 1"):
        hosted.do_apply(1, 0.0)
    hold(hosted, 1)
    with pytest.raises(LocalError, match="states of step 0"):
        hosted.do_apply(2, 0.0)
    hosted.do_apply(1, 0.0)
    with pytest.raises(LocalError, match="states of step 1"):
        hosted.do_apply(1, 0.0)
    with pytest.raises(LocalError, match="at step 1 here, not 2"):
        hosted.do_save(2)


def test_forward_and_backward_passes_change_no_state() -> None:
    hosted = made()
    before = hosted.do_save(0)
    hold(hosted, 1)
    assert hosted.do_save(0) == before
    hosted.do_apply(1, 0.0)
    assert hosted.do_save(1) != before


def test_partially_applied_step_is_never_stored(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    hosted = made()
    hold(hosted, 1)
    real = Component.apply

    def fails_at_out(self: Component, *args: Any, **kwargs: Any) -> None:
        if self.vnode == "out":
            raise ResourceError("there is not enough memory for out")
        real(self, *args, **kwargs)

    with monkeypatch.context() as patched:
        patched.setattr(Component, "apply", fails_at_out)
        with pytest.raises(ResourceError):
            hosted.do_apply(1, 0.0)
    with pytest.raises(LocalError, match="was applied only in part"):
        hosted.do_save(0)


def test_read_only_inputs_are_accepted_and_not_modified() -> None:
    hosted = made()
    given = [
        np.frombuffer(array.tobytes(), array.dtype).reshape(array.shape)
        for array in inputs(hosted, 1)
    ]
    kept = [array.copy() for array in given]
    hosted.do_forward(0, 1, 0, given, len(given[0]))
    hosted.do_backward(0, 1, 0, [])
    for array, before in zip(given, kept, strict=True):
        assert np.array_equal(array, before)


@pytest.mark.parametrize(
    ("change", "why"),
    [
        (lambda x: x[:2], "samples"),
        (
            lambda x: x * np.float32(np.nan) if x.dtype.kind == "f" else x,
            "NaN or infinity in step 1",
        ),
    ],
)
def test_invalid_inputs_are_refused(change: Any, why: str) -> None:
    hosted = made()
    given = inputs(hosted, 1)
    with pytest.raises(MalformedError, match=why):
        hosted.do_forward(0, 1, 0, [change(given[0]), *given[1:]], len(given[0]))


def test_micro_batch_cannot_exceed_its_batch() -> None:
    hosted = made()
    with pytest.raises(MalformedError, match="more than its batch of 3"):
        hosted.do_forward(0, 1, 0, inputs(hosted, 1), 3)


def test_value_that_a_codec_cannot_encode_is_blamed_on_the_batch() -> None:
    hosted = made(small_graph(codec="fp16"))
    given = inputs(hosted, 1)
    given[0] = given[0] * np.float32(1e37)
    with pytest.raises(MalformedError, match=r"in step 1"):
        hosted.do_forward(0, 1, 0, given, len(given[0]))
