"""Kernels match numpy in float64, and give the same bits on every CPU. Needs no torch."""

import hashlib
import math
import operator
from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest
from kernel_arrays import CPUS, at_the_end, numbers

from p2pnet.compute.backends.cpu.kernels import codegen, matmul
from p2pnet.compute.backends.cpu.kernels.attention import Attention, Heads
from p2pnet.compute.backends.cpu.kernels.codegen import Cpu
from p2pnet.compute.backends.cpu.kernels.delta_rule import DeltaRule
from p2pnet.compute.backends.cpu.kernels.elementwise import Elementwise, Gate, Norm, activation
from p2pnet.compute.backends.cpu.kernels.float_matmul import product_plan
from p2pnet.compute.backends.cpu.kernels.matmul import PlainProduct, Product
from p2pnet.compute.quantization import dequantize, joined, quantize
from p2pnet.graph.catalogue.sequences import BLOCK

FORMS = [
    Heads(3, 1, 64),
    Heads(4, 4, 20, window=70, turned=12),
    Heads(14, 2, 32, window=5, turned=32, eps=1e-6, gated=True),
]


def packed(kind: str, matrix: Any) -> dict[str, Any]:
    parts = quantize(matrix, "int4" if kind == "Q4_0" else kind)
    if kind == "Q4_0":
        parts["scales"][..., 1] = -8 * parts["scales"][..., 0]
    return parts


def fenced(operation: Any, *inputs: Any) -> Any:
    found = at_the_end(
        np.empty(operation.shape_for(*(array.shape for array in inputs)), np.float32)
    )
    operation.plan(found, *map(at_the_end, inputs))()
    return found


def attended(heads: Heads, x: Any, sizes: list[int]) -> Any:
    """The attention of one sequence, computed in chunks."""
    norms = numbers(2, heads.size) if heads.eps else ()
    attention = Attention(heads, norms, numbers(heads.queries) if heads.window else None)
    room = -(-len(x) // BLOCK) * BLOCK
    unset = np.full((heads.keys, room, heads.size), np.nan, np.float32)
    keys, values, turns = at_the_end(unset), at_the_end(unset), numbers(len(x), heads.turned) / 2
    found, begin = np.empty((len(x), heads.queries * heads.size), np.float32), 0
    for size in sizes:
        own = keys.ctypes.data, values.ctypes.data, room, begin, size, turns[begin:].ctypes.data
        some = slice(begin, begin + size)
        attention.plan(found[None, some], at_the_end(x[None, some]), np.array([own]))()
        begin += size
    return found


@pytest.mark.parametrize("columns", [32, 81, 160])
@pytest.mark.parametrize("kind", ["float32", "bfloat16", "int8", "int4", "Q4_0"])
@pytest.mark.more
def test_product_is_correct_and_rows_are_independent(
    kind: str, columns: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(matmul, "_LAID_OUT", 32)
    columns = -(-columns // 32) * 32 if "4" in kind else columns
    matrix, bias, x = numbers(37, columns), numbers(37), numbers(117, columns)
    for scores in (False, True):
        product: Any = PlainProduct(at_the_end(matrix), bias)
        if kind != "float32":
            parts = packed(kind, matrix)
            product, weights = Product(parts, bias, scores=scores), dequantize(parts)
        wanted = x.astype(float) @ (matrix if kind == "float32" else weights).T + bias
        near = 1e-6 if kind == "float32" else 1e-2 if "4" in kind and not scores else 1e-4
        found = fenced(product, x)
        assert np.linalg.norm(found - wanted) < near * np.linalg.norm(wanted)
        for rows in range(1, 18):
            np.testing.assert_array_equal(fenced(product, x[-rows:]), found[-rows:])


def test_representable_values_are_multiplied_exactly() -> None:
    x = np.rint(numbers(3, 64) * 63)
    x[:, ::32] = 127
    parts = {
        "int4": joined((numbers(16, 64) * 4 + 8).astype(np.uint8)),
        "scales": np.tile(np.float16([0.5, -4.0]), (16, 2, 1)),
    }
    np.testing.assert_array_equal(Product(parts)(x), x @ dequantize(parts).T)


@pytest.mark.parametrize("size", [1e-12, 1e-3, 1.0, 1e12])
def test_the_largest_sums_of_16_bits_do_not_overflow(size: float) -> None:
    """The largest sums come from a row parallel to the weights, flat or with one large value."""
    even = np.linspace(1, 2, 200, dtype=np.float32)[:, None] * np.ones(32, np.float32)
    matrix = np.concatenate([even, -even, even * np.eye(32, dtype=np.float32)[0]]) * size
    parts = quantize(matrix, "bfloat16")
    wanted = matrix.astype(float) @ dequantize(parts).T
    np.testing.assert_allclose(Product(parts)(matrix), wanted, rtol=2e-4)


@pytest.mark.parametrize("bad", [np.nan, np.inf])
@pytest.mark.parametrize("kind", ["bfloat16", "int8", "int4"])
def test_quantization_does_not_hide_nan_or_infinity(kind: str, bad: float) -> None:
    matrix, x = numbers(16, 64), numbers(3, 64)
    x[1, 40], x[2] = bad, 0
    found = Product(quantize(matrix, kind))(x)
    assert np.isfinite(found).any(axis=1).tolist() == [True, False, True]
    assert not found[2].any()
    matrix[5, 3] = bad
    found = Product(quantize(matrix, "bfloat16"))(x[0])
    assert np.flatnonzero(~np.isfinite(found)).tolist() == [5]


@pytest.mark.parametrize("columns", [1, 16, 45])
def test_norms_and_activations_match_numpy(columns: int) -> None:
    x, weight, bias = numbers(50, columns) ** 7, *numbers(2, columns)
    exact = x.astype(float)
    centred = exact - exact.mean(-1, keepdims=True)
    normed = [
        rows / np.sqrt((rows**2).mean(-1, keepdims=True) + 0.1) * weight
        for rows in (exact, centred)
    ]
    low, inner = np.minimum(exact, 7), (2 / np.pi) ** 0.5 * (exact + 0.044715 * exact**3)
    silu, twice = exact / (1 + np.exp(-exact)), np.concatenate([x, x[::-1]], axis=1)
    clamped = low / (1 + np.exp(-1.702 * low)) * (exact[::-1].clip(-7, 7) + 1)
    for found, wanted in (
        (fenced(Elementwise(operator.add, 2), x, x), 2 * exact),
        (fenced(Norm(0.1, weight), x), normed[0]),
        (fenced(Norm(0.1, weight, bias), x), normed[1] + bias),
        (fenced(activation("gelu"), x), exact / 2 * np.vectorize(math.erfc)(-exact / 2**0.5)),
        (fenced(activation("gelu_tanh"), x), exact / 2 * (1 + np.tanh(inner))),
        (fenced(Gate("silu", columns), twice), silu * exact[::-1]),
        (fenced(Gate("clamped", columns), twice), clamped),
    ):
        np.testing.assert_allclose(found, wanted, rtol=2e-6, atol=2e-6)
    assert np.isnan(Gate("clamped", 1)(np.float32([[np.nan, 1], [1, np.nan]]))).all()


@pytest.mark.parametrize("heads", FORMS, ids=str)
@pytest.mark.medium
def test_attention_matches_numpy_in_any_chunking(heads: Heads) -> None:
    x, half = numbers(150, heads.inputs), heads.turned // 2
    each = x.astype(float).reshape(150, -1, heads.size).swapaxes(0, 1)
    query, key, value = np.split(each, [-2 * heads.keys, -heads.keys])
    query, gate = (query[::2], query[1::2]) if heads.gated else (query, np.inf)
    cos, sin = np.split(numbers(150, heads.turned) / 2, 2, axis=1)
    for vectors, weight in zip((query, key), numbers(2, heads.size), strict=True):
        if heads.eps:
            vectors *= weight / np.sqrt((vectors**2).mean(-1, keepdims=True) + heads.eps)
        one, other = vectors[..., :half].copy(), vectors[..., half : 2 * half].copy()
        vectors[..., : 2 * half] = np.concatenate(
            [one * cos - other * sin, other * cos + one * sin], -1
        )
    key, value = (vectors.repeat(heads.queries // heads.keys, axis=0) for vectors in (key, value))
    away = np.arange(150)[:, None] - np.arange(150)
    shares = np.exp(query @ key.swapaxes(1, 2) / heads.size**0.5)
    shares *= (away >= 0) & (away < (heads.window or 150))
    sunk = np.exp(numbers(heads.queries))[:, None, None] if heads.window else 0
    wanted = shares @ value / (shares.sum(-1, keepdims=True) + sunk) / (1 + np.exp(-gate))
    found = attended(heads, x, [150])
    np.testing.assert_allclose(found, wanted.swapaxes(0, 1).reshape(150, -1), atol=1e-5)
    for sizes in ([1] * 150, [2, 61, 1, 17, 45, 5, 19]):
        np.testing.assert_array_equal(attended(heads, x, sizes), found)


def test_inputs_that_a_kernel_would_overrun_are_refused() -> None:
    x = numbers(2, 32)
    for call in (
        lambda: Product(quantize(x, "int8"))(x[:, :31]),
        lambda: PlainProduct(x)(x.astype(np.int64)),
        lambda: Norm(0.1, x[0])(x[:0]),
        lambda: Gate("silu", 32)(x),
        lambda: Elementwise(operator.add, 2)(x, x[:1]),
        lambda: Attention(FORMS[0]).shape_for((1, 2, 32)),
        lambda: Attention(FORMS[0]).plan(x[None], x[None], np.zeros((1, 5), np.int64)),
        lambda: DeltaRule(1, 1, 8, 16)(x[None], numbers(1, 2, 1, 2), numbers(2, 1, 8, 16)),
    ):
        with pytest.raises(ValueError, match=r"\(\d"):
            call()


def of_everything() -> Iterator[Any]:
    matrix, x = numbers(70, 96), numbers(15, 96)
    yield PlainProduct(matrix, matrix[:, 0])(x)
    for kind in ("bfloat16", "int8", "int4", "Q4_0"):
        yield Product(packed(kind, matrix), matrix[:, 0])(x)
    yield Product(packed("Q4_0", matrix), scores=True)(x)
    for operation in (Norm(1e-5, *matrix[:2]), activation("gelu"), Gate("gelu_tanh", 48)):
        yield operation(x * 4)
    yield attended(FORMS[2], numbers(70, FORMS[2].inputs), [69, 1])
    yield DeltaRule(2, 1, 16, 32)(x[None], abs(numbers(1, 15, 2, 2)) / 2, numbers(1, 2, 16, 32))


def digest() -> str:
    return hashlib.sha256(b"".join(output.tobytes() for output in of_everything())).hexdigest()[:16]


# Hosts of different versions generate the same text only while this digest is unchanged.
DIGEST = "bca1a55be268d4ef"


@pytest.mark.parametrize("name", CPUS)
@pytest.mark.medium
def test_every_cpu_gives_the_same_bits(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    if name != "this" and not {*CPUS[name].features} <= {*CPUS["this"].features}:
        pytest.skip("this CPU cannot stand for that one")
    for module in (codegen, matmul):
        monkeypatch.setattr(module, "this_cpu", lambda: CPUS[name])
    assert digest() == DIGEST


@pytest.mark.more
def test_cpu_without_fma_gives_close_results(monkeypatch: pytest.MonkeyPatch) -> None:
    if not codegen.this_cpu().has("sse2"):
        pytest.skip("this CPU cannot stand for that one")
    wanted = list(of_everything())
    for module in (codegen, matmul):
        monkeypatch.setattr(module, "this_cpu", lambda: Cpu("generic", ("+sse2",)))
    for found, expected in zip(of_everything(), wanted, strict=True):
        np.testing.assert_allclose(found, expected, atol=1e-3)


@pytest.mark.parametrize("name", ["this", "AVX2"])
@pytest.mark.medium
def test_bfloat16_kept_for_training_gives_the_same_bits(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not {*CPUS[name].features} <= {*CPUS["this"].features}:
        pytest.skip("this CPU cannot stand for that one")
    for module in (codegen, matmul):
        monkeypatch.setattr(module, "this_cpu", lambda: CPUS[name])
    parts, bias, x = quantize(numbers(37, 600), "bfloat16"), numbers(37), numbers(117, 600)
    wanted, exact = Product(parts, bias)(x), Product(parts, bias, exact=True)
    for rows in (1, 4, 5, 9, 96, 117):
        np.testing.assert_array_equal(fenced(exact, x[:rows]), wanted[:rows])


@pytest.mark.more
@pytest.mark.parametrize("transposed", [False, True])
@pytest.mark.parametrize("kind", ["bfloat16", "int8", "int4", "Q4_0"])
def test_float_product_of_any_part_has_the_same_bits_on_every_cpu(
    kind: str, transposed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not CPUS["this"].has("avx2", "fma"):
        pytest.skip("this CPU trains with torch's products")
    parts = packed(kind, numbers(203, 224 if "4" in kind else 211))
    results = []
    for cpu in (CPUS["this"], CPUS["AVX2"]):
        for module in (codegen, matmul):
            monkeypatch.setattr(module, "this_cpu", lambda cpu=cpu: cpu)
        matrix = Product(parts, exact=True)
        matrix.tiles = at_the_end(matrix.tiles)
        for rows, columns in (np.s_[:, :], np.s_[37:170, 32:160], np.s_[202:, 192:]):
            weights = dequantize(parts)[rows, columns].astype(np.float64)
            weights = weights.T if transposed else weights
            x, before = at_the_end(numbers(15, len(weights))), numbers(15, weights.shape[1] + 5)
            total = at_the_end(before)
            product_plan(total[:, 5:], x, matrix, rows, columns, transposed=transposed)()
            np.testing.assert_allclose(total[:, 5:], before[:, 5:] + x @ weights, atol=2e-4)
            np.testing.assert_array_equal(total[:, :5], before[:, :5])
            results.append(total.tobytes())
    assert results[:3] == results[3:]


def test_float_product_refuses_what_it_would_overrun() -> None:
    matrix, whole = Product(packed("int8", numbers(8, 32))), slice(None)
    for x in (numbers(2, 31), numbers(3, 32), numbers(32, 2).T, numbers(2, 32).astype(np.float16)):
        with pytest.raises(ValueError, match="product"):
            product_plan(numbers(2, 8), x, matrix, whole, whole, transposed=True)
