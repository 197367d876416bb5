"""Conformance: each operation of each backend gives the reference's results and gradients.

Rows range from 1e-6 to 1e6, which float16 cannot hold.
"""

import numpy as np
import pytest
import torch
from gpu_backends import DEVICE, PATHS, backend_of, distance, needs_card
from torch import nn

from p2pnet.compute.backends.backend import AttentionSettings, Mlp
from p2pnet.compute.backends.float32 import FLOAT32
from p2pnet.compute.backends.gpu import attention_kernels, head, kernels
from p2pnet.compute.backends.gpu.attention_kernels import Heads, fastest_kernel, why_unusable
from p2pnet.compute.batch import Batch
from p2pnet.compute.operations.projections import Projection
from p2pnet.compute.quantization import KINDS, quantize
from p2pnet.compute.weights.quantized import QuantizedLinear

ERROR_MAX = 0.002  # of one product; float16 rounds by up to 0.0005
TOKENS, WIDTH = 70, 160
ROPE = (16, "default", 1e4, ())


@pytest.fixture(params=PATHS)
def backend(request):
    torch.manual_seed(0)
    return backend_of(request.param)


def random(*shape, size=1.0):
    return (size * torch.randn(shape)).to(DEVICE).requires_grad_()


def magnitudes(lowest=-6, highest=6):
    return torch.logspace(lowest, highest, TOKENS)[:, None]


def matrix(rows, columns, kind, *, has_bias=False, size=0.05):
    if kind == "float32":
        layer = nn.Linear(columns, rows, bias=has_bias)
        nn.init.normal_(layer.weight, std=size)
        return layer.to(DEVICE)
    weight = size * torch.randn(rows, columns).numpy()
    bias = torch.randn(rows).numpy() if has_bias else None
    return QuantizedLinear(quantize(weight, kind), bias, torch.device(DEVICE))


def projection(rows, columns, kind, rank=0, **options):
    size = options.get("size", 0.05)
    pair = (random(rank, columns, size=0.05), random(rows, rank, size=size)) if rank else None
    return Projection.of(matrix(rows, columns, kind, **options), pair)


def assert_conforms(backend, operation, inputs, layers=(), sizes=1.0, error_max=ERROR_MAX):
    """Compares outputs and the inputs' gradients row by row, and other gradients as a whole."""
    params = [each for layer in layers for each in layer.tensors if each is not None]
    leaves, results = [*inputs, *(each for each in params if each.requires_grad)], []
    for each in (backend, FLOAT32):
        output = operation(each)
        given = torch.randn(output.shape, generator=torch.Generator().manual_seed(1)) * sizes
        gradients = torch.autograd.grad(output, leaves, given.to(DEVICE))
        results.append([tensor.detach().cpu().double() for tensor in (output, *gradients)])
    for place, (found, wanted) in enumerate(zip(*results, strict=True)):
        if place <= len(inputs) and found.ndim == 2:
            norms = wanted.norm(dim=1, keepdim=True)
            found, wanted = found / norms, wanted / norms
        assert distance(found, wanted) <= error_max, place


@pytest.mark.parametrize("kind", ["float32", *KINDS])
@pytest.mark.parametrize(("rank", "has_bias"), [(0, True), (4, False), (24, True)])
def test_projections(backend, kind, rank, has_bias):
    layers = [projection(rows, WIDTH, kind, rank, has_bias=has_bias) for rows in (144, 16, 48)]
    x = random(TOKENS, WIDTH, size=magnitudes())

    def operation(each):
        return torch.cat(each.project(x, layers), 1)

    assert_conforms(backend, operation, [x], layers, magnitudes(6, -6))


@pytest.mark.parametrize("size", [1e-6, 1e4])
def test_weights_of_any_size(backend, size):
    layer, x = projection(64, WIDTH, "bfloat16", 4, size=size), random(TOKENS, WIDTH)
    assert_conforms(backend, lambda each: each.linear(x, layer), [x], [layer])


def test_the_largest_possible_product_does_not_overflow(backend):
    layer = nn.Linear(4096, 16, bias=False)
    nn.init.zeros_(layer.weight)[0].detach().fill_(0.999)
    x = torch.full((TOKENS, 4096), 0.999e6, device=DEVICE)
    found = backend.linear(x, Projection.of(layer.to(DEVICE)))[0, 0].item()
    assert found == pytest.approx(4096 * 0.999 * 0.999e6, rel=ERROR_MAX)


@pytest.mark.parametrize("activation", ["silu", "gelu", "gelu_tanh", "clamped"])
@pytest.mark.parametrize(("kind", "rank"), [("int4", 4), ("float32", 0)])
def test_gated_mlps(backend, activation, kind, rank, monkeypatch):
    monkeypatch.setattr(kernels, "_BLOCK_VALUES", 60_000)
    sizes = (2112, WIDTH), (2112, WIDTH), (WIDTH, 2112)
    mlp = Mlp(*(projection(*each, kind, rank) for each in sizes), activation)
    # For large inputs, the derivative is a step, whose side rounding can change.
    x = random(TOKENS, WIDTH, size=magnitudes(-6, 0))
    assert_conforms(backend, lambda each: each.gated_mlp(x, mlp), [x], mlp.layers, magnitudes())


@pytest.mark.filterwarnings("ignore:overflow encountered in exp")  # in Triton's interpreter
def test_a_gated_product_may_exceed_float16(backend):
    mlp = Mlp(*(projection(WIDTH, WIDTH, "bfloat16") for _ in range(3)), "gelu_tanh")
    x = random(TOKENS, WIDTH, size=1e6)
    found, wanted = (each.gated_mlp(x, mlp).detach().cpu() for each in (backend, FLOAT32))
    assert distance(found, wanted) <= ERROR_MAX


def test_experts(backend):
    sizes, counts = [0.05, 0.5, 0.05, 0.01], [30, 1, 0, 39]
    mlps = [
        Mlp(*(projection(WIDTH, WIDTH, "int8", size=size) for _ in range(3)), "silu")
        for size in sizes
    ]
    x = random(TOKENS, WIDTH)
    assert_conforms(backend, lambda each: each.expert_mlps(x, counts, mlps), [x])


@pytest.mark.parametrize("size", [1e-6, 1e6])
@pytest.mark.parametrize(
    "settings",
    [
        AttentionSettings((4, 2), 16, ROPE),
        AttentionSettings((4, 2), 16, None, window=5, scale=0.1),
        AttentionSettings(
            (4, 2), 16, (8, *ROPE[1:]), sinks=torch.tensor([-1.0, 0, 1, 3], device=DEVICE)
        ),
        AttentionSettings((4, 2), 16, ROPE, query_scales=lambda places: 1 + places / 40),
    ],
    ids=["rope", "window", "sinks", "query scales"],
)
def test_attention(backend, settings, size):
    lengths = [41, 1, 28]
    given = [random(TOKENS, 4, 16), random(TOKENS, 2, 16), random(TOKENS, 2, 16, size=size)]

    def operation(each):
        batch = Batch.of(lengths, torch.device(DEVICE))
        batch.starts = torch.tensor([0, *np.cumsum(lengths)], dtype=torch.int32, device=DEVICE)
        return each.of(batch).attend_pack(*given, settings)

    assert_conforms(backend, operation, given, sizes=1e-3 * size)


@pytest.mark.parametrize("cap", [0.0, 3.0])
@pytest.mark.parametrize("kind", ["float32", "int4"])
def test_the_loss(backend, kind, cap, monkeypatch):
    monkeypatch.setattr(head, "_SLICE_VALUES", 1)
    layer, x = matrix(272, WIDTH, kind, has_bias=True, size=0.2), random(TOKENS, WIDTH)
    targets = torch.randint(272, (TOKENS,)).to(DEVICE)
    targets[::2] = layer(x).argmax(1)[::2]
    with torch.no_grad():
        found, wanted = (each.head_loss(layer, x, targets, cap) for each in (backend, FLOAT32))
    assert len(found.weight_gradients) == 2 * (kind == "float32")
    for ours, theirs in zip([*found[:2], *found[2]], [*wanted[:2], *wanted[2]], strict=True):
        assert distance(ours.cpu(), theirs.cpu()) <= ERROR_MAX
    assert cap or torch.equal(found.scores[1], wanted.scores[1])


def test_the_gradient_of_a_nearly_certain_target(backend):
    layer = matrix(272, WIDTH, "bfloat16")
    weight, targets = layer.rows(slice(None)), torch.arange(TOKENS, device=DEVICE)
    x = 60 * weight[targets]
    exact = x.double().requires_grad_()
    losses = nn.functional.cross_entropy(exact @ weight.double().T, targets, reduction="none")
    assert losses.max() < 1e-3
    with torch.no_grad():
        found = backend.head_loss(layer, x, targets, 0.0)
    (wanted,) = torch.autograd.grad(losses.sum(), exact)
    assert distance(found.gradient.cpu(), wanted.cpu()) <= ERROR_MAX


@pytest.mark.parametrize("failure", ["missing", "wrong"])
def test_an_attention_kernel_that_fails_its_test_is_not_used(failure):
    def faulty(*given):
        if failure == "missing":
            raise RuntimeError("USE_FLASH_ATTENTION was not enabled for build")
        return attention_kernels.attention_by_sample(*given[:4], 0, *given[5:])

    def working(*given):
        return attention_kernels.attention_by_sample(*given)

    heads = Heads(16, 2, has_window=True, has_sinks=False)
    assert fastest_kernel((faulty, working), heads, torch.device(DEVICE)) is working


@needs_card
@pytest.mark.parametrize("heads", [Heads(64, 1, False, False), Heads(128, 4, True, False)])
def test_a_card_has_a_ragged_attention_kernel(heads):
    assert why_unusable(attention_kernels.efficient_attention, heads, torch.device(DEVICE)) == ""
