"""Training's kernels match torch in float64, stay within their arrays, and agree between CPUs."""

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from kernel_arrays import CPUS, at_the_end, numbers

from p2pnet.compute.backends.cpu.kernels import (
    codegen,
    gate_gradients,
    norm_gradients,
    short_attention,
    thin_matmul,
)
from p2pnet.compute.backends.cpu.kernels.short_attention import SHORT_SAMPLE_TOKENS, Pack

OnCpus = Callable[[Callable[[], list[Any]]], list[Any]]


@pytest.fixture
def on_cpus(monkeypatch: pytest.MonkeyPatch) -> OnCpus:
    """Returns a function's arrays, which must have the same bits with AVX2."""

    def run(compute: Callable[[], list[Any]]) -> list[Any]:
        found = compute()
        if CPUS["this"].has("avx512bw"):
            monkeypatch.setattr(codegen, "this_cpu", lambda: CPUS["AVX2"])
            assert [each.tobytes() for each in compute()] == [each.tobytes() for each in found]
        return found

    return run


def fenced(*shape: int, seed: int = 0) -> Any:
    return at_the_end(numbers(*shape, seed=seed))


def leaves(*arrays: Any) -> list[torch.Tensor]:
    return [torch.tensor(each, dtype=torch.float64, requires_grad=True) for each in arrays]


def assert_close(found: list[Any], wanted: list[torch.Tensor]) -> None:
    for ours, theirs in zip(found, wanted, strict=True):
        np.testing.assert_allclose(ours, theirs.detach(), atol=3e-5, rtol=1e-5)


@pytest.mark.parametrize(("rows", "terms", "columns"), [(1, 1, 1), (8, 21, 64), (19, 3, 45)])
def test_thin_products(rows: int, terms: int, columns: int, on_cpus: OnCpus) -> None:
    left, right = fenced(terms, rows).T, fenced(terms, columns, seed=1)

    def compute() -> list[Any]:
        written, added = fenced(rows, columns), fenced(rows, columns)
        thin_matmul.product_plan(written, left, right)()
        thin_matmul.product_plan(added, left, right, adds=True)()
        return [written, added]

    product = torch.tensor(left).double() @ torch.tensor(right).double()
    assert_close(on_cpus(compute), [product, product + torch.tensor(numbers(rows, columns))])


@pytest.mark.parametrize("name", gate_gradients.GATES)
def test_gates(name: str, on_cpus: OnCpus) -> None:
    gate, up = fenced(3, 37), fenced(3, 37, seed=1)
    gate[0, :4] = -200, -20, 20, 200

    def compute() -> list[Any]:
        hidden, again, for_up, gradient = (fenced(3, 37, seed=2) for _ in range(4))
        gate_gradients.gated_plan(name, hidden, gate, up)()
        gate_gradients.gradients_plan(name, gradient, for_up, again, gate, up)()
        np.testing.assert_array_equal(again, hidden)
        return [hidden, gradient, for_up]

    inputs = leaves(gate, up)
    activated = F.silu(inputs[0]) if name == "silu" else F.gelu(inputs[0], approximate="tanh")
    hidden = activated * inputs[1]
    gradients = torch.autograd.grad(hidden, inputs, *leaves(numbers(3, 37, seed=2)))
    assert_close(on_cpus(compute), [hidden, *gradients])


def test_the_gradient_of_a_norm(on_cpus: OnCpus) -> None:
    x, weight = fenced(3, 2, 21), fenced(21)

    def compute() -> list[Any]:
        gradient = fenced(3, 2, 21, seed=1)
        norm_gradients.gradient_plan(gradient, x, weight, 0.01)()
        return [gradient]

    inputs = leaves(x, weight)
    output = F.rms_norm(inputs[0], (21,), inputs[1], 0.01)
    wanted = torch.autograd.grad(output, inputs[0], *leaves(numbers(3, 2, 21, seed=1)))
    assert_close(on_cpus(compute), [*wanted])


@pytest.mark.medium
@pytest.mark.parametrize(("window", "last"), [(0, SHORT_SAMPLE_TOKENS), (5, 18)])
def test_attention_with_a_shared_prefix(window: int, last: int, on_cpus: OnCpus) -> None:
    samples = [[*range(7)], [0, 1, 2, 7], [*range(8, 8 + last)]]
    pack = Pack.of([7, 4, last], [0, 3, 0], np.concatenate(samples), window)
    shapes = [(8 + last, heads, 20) for heads in (6, 2, 2)]
    query, key, value = (fenced(*shape, seed=seed) for seed, shape in enumerate(shapes))

    def compute() -> list[Any]:
        output, gradient = fenced(*shapes[0]), fenced(*shapes[0], seed=3)
        for_both = at_the_end(np.zeros((2, *key.shape), np.float32))
        short_attention.attention_plan(output, query, key, value, pack)()
        short_attention.gradients_plan(gradient, for_both, query, key, value, pack)()
        return [output, gradient, *for_both]

    is_seen = torch.zeros(len(query), len(query), dtype=torch.bool)
    for sample in samples:
        for position, token in enumerate(sample):
            is_seen[token, sample[: position + 1][-window:]] = True
    inputs = leaves(query, key, value)
    by_head = (each.transpose(0, 1) for each in inputs)
    output = F.scaled_dot_product_attention(*by_head, is_seen, enable_gqa=True).transpose(0, 1)
    gradients = torch.autograd.grad(output, inputs, *leaves(numbers(*shapes[0], seed=3)))
    assert_close(on_cpus(compute), [output, *gradients])


def test_plans_refuse_what_they_would_overrun() -> None:
    pack, x = Pack.of([4], [0], np.arange(4), 0), numbers(4, 2, 8)
    matrix, angles = numbers(4, 8), numbers(4, 1, 4)
    for plan in (
        lambda: Pack.of([SHORT_SAMPLE_TOKENS + 1], [0], np.arange(SHORT_SAMPLE_TOKENS + 1), 0),
        lambda: short_attention.attention_plan(x, x, x[:3], x[:3], pack),
        lambda: short_attention.attention_plan(x, x, *[numbers(4, 3, 8)] * 2, pack),
        lambda: short_attention.rotation_plan(x, pack, angles[:3], angles[:3], 1),
        lambda: thin_matmul.product_plan(matrix, matrix, matrix),
        lambda: thin_matmul.dot_products_plan(numbers(4, 4), numbers(8, 4).T, matrix),
        lambda: gate_gradients.gated_plan("silu", matrix, matrix, matrix[:3]),
        lambda: norm_gradients.gradient_plan(x, x, numbers(7), 0.01),
    ):
        with pytest.raises(ValueError, match=r"\w"):
            plan()
