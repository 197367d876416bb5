"""Training through quantized layers: float32 results, and equal bits with and without kernels."""

import numpy as np
import pytest
import torch
import torch.nn.functional as F

from p2pnet.compute.operations import projections
from p2pnet.compute.quantization import BFLOAT16, INT4, KINDS, SCALES, dequantize, quantize
from p2pnet.compute.weights.quantized import QuantizedEmbedding, QuantizedLinear
from p2pnet.compute.weights.quantized_kernels import KernelEmbedding, KernelLinear

CPU = torch.device("cpu")


def weights(kind, rows=112):
    """Some weights are tiny, so that 16-bit integers would lose them."""
    random = np.random.default_rng(0)
    shape = (rows, 96) if kind == INT4 else (rows - 3, 75)
    return quantize(random.standard_normal(shape, np.float32) ** 3 / 10, kind)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("is_tied", [False, True])
@pytest.mark.more
def test_product_and_gradient_equal_float32_and_nothing_is_saved(kind, is_tied, monkeypatch):
    monkeypatch.setattr(projections, "_BLOCK_VALUES", 4000)
    torch.manual_seed(0)
    parts = weights(kind)
    matrix = torch.from_numpy(dequantize(parts))
    bias = None if is_tied else torch.randn(len(matrix))
    if is_tied:
        layers = QuantizedEmbedding(parts, CPU).scores, KernelEmbedding(parts).scores
    else:
        given = parts, bias.numpy()
        layers = QuantizedLinear(*given, CPU), KernelLinear(*given, exact=True)
    x = torch.randn(2, 5, matrix.shape[1], requires_grad=True)
    saved, gradient = [], torch.randn(2, 5, len(matrix))
    with torch.autograd.graph.saved_tensors_hooks(saved.append, lambda tensor: tensor):
        for layer in layers:
            layer(x)
    assert not saved
    in_torch, in_kernels, wanted = (
        (output, *torch.autograd.grad(output, x, gradient))
        for output in (*(layer(x) for layer in layers), F.linear(x, matrix, bias))
    )
    torch.testing.assert_close(in_torch, wanted)
    assert all(map(torch.equal, in_torch, in_kernels))


@pytest.mark.parametrize("kind", [*KINDS, "centred"])
@pytest.mark.more
def test_tiles_give_back_the_stored_rows(kind):
    parts = weights(INT4 if kind == "centred" else kind)
    if kind == "centred":  # as in GGUF's Q4_0, for which the tiles hold no minima
        parts[SCALES][..., 1] = -8 * parts[SCALES][..., 0]
    layer, matrix = KernelLinear(parts, None, exact=True), torch.from_numpy(dequantize(parts))
    for which in (slice(None), slice(5, 999), torch.tensor([108, 0, 7, 7]), torch.arange(0)):
        assert torch.equal(layer.rows(which), matrix[which])
        for each in (layer, QuantizedLinear(parts, None, CPU), KernelEmbedding(parts)):
            for columns in (slice(32, 64), slice(32, None)):
                assert torch.equal(each.rows(which, columns), matrix[which, columns])
    with pytest.raises(ValueError, match="no such groups"):
        layer.rows(slice(None), slice(5, 37))
    with pytest.raises(ValueError, match="no such row"):
        layer.rows(torch.tensor([len(matrix)]))


@pytest.mark.parametrize("tokens", [1, 7])
@pytest.mark.more
def test_exact_bfloat16_infers_with_the_same_bits_and_only_it_trains(tokens):
    exact, rounded = (KernelLinear(weights(BFLOAT16), None, exact=flag) for flag in (True, False))
    x = torch.randn(tokens, exact.columns, generator=torch.Generator().manual_seed(0))
    with torch.no_grad():
        assert torch.equal(exact(x), rounded(x))
    assert exact.is_exact
    assert not rounded.is_exact
    with pytest.raises(ValueError, match="rounded for inference"):
        rounded(x)
