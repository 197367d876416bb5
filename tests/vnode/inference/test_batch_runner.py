"""Batched requests get the same outputs as they would alone."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from one_stage import host_all, part
from small_network import plain_output, small_graph

from p2pnet.hops.refusals import BAD_REQUEST
from p2pnet.hops.tensors import Array
from p2pnet.vnode.inference.batch_runner import Failure, run_batch
from p2pnet.vnode.inference.top_logits import top_k_indices


def rows(count: int, seed: int = 1) -> Array:
    return np.random.default_rng(seed).standard_normal((count, 6)).astype(np.float32)


def test_each_request_gets_its_own_rows() -> None:
    hosted, stage = host_all(small_graph())
    given = [rows(count, seed=count) for count in (1, 4, 2)]
    results = run_batch(hosted.do_infer, stage, ("out",), [part(stage, x) for x in given])
    for x, result in zip(given, results, strict=True):
        assert not isinstance(result, Failure)
        np.testing.assert_allclose(result["out"], plain_output(0, x), rtol=1e-5, atol=1e-6)


def test_requests_are_computed_in_one_call(monkeypatch: pytest.MonkeyPatch) -> None:
    hosted, stage = host_all(small_graph())
    calls: list[int] = []
    real = hosted.do_infer

    def counted(nodes: Any, inputs: Any, *rest: Any, **more: Any) -> Any:
        calls.append(len(next(iter(inputs.values()))))
        return real(nodes, inputs, *rest, **more)

    monkeypatch.setattr(hosted, "do_infer", counted)
    run_batch(hosted.do_infer, stage, ("out",), [part(stage, rows(2)) for _ in range(8)])
    assert calls == [16]


def test_invalid_input_fails_only_its_own_request() -> None:
    hosted, stage = host_all(small_graph())
    bad = rows(2)
    bad[1, 3] = np.nan
    good, refused, other = run_batch(
        hosted.do_infer, stage, ("out",), [part(stage, x) for x in (rows(1), bad, rows(3))]
    )
    assert isinstance(refused, Failure)
    assert refused.code == BAD_REQUEST
    assert "fc1" in refused.reason  # the first VNode that outputs NaN
    for x, result in ((rows(1), good), (rows(3), other)):
        assert not isinstance(result, Failure)
        np.testing.assert_allclose(result["out"], plain_output(0, x), rtol=1e-5, atol=1e-6)


@pytest.mark.parametrize("size", [5, 64, 1001])
@pytest.mark.parametrize("count", [1, 2, 5])
def test_top_k_indices_finds_the_largest_values(size: int, count: int) -> None:
    rising = np.arange(size, dtype=np.float32)
    for values in (rising, -rising, np.random.default_rng(size).permutation(rising), rising % 4):
        places = top_k_indices(values, count)
        assert len(set(places)) == count
        assert sorted(values[places]) == sorted(values)[-count:]
