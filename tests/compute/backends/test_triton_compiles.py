"""Triton's kernels compile for NVIDIA's and AMD's cards, which needs no card."""

import os
import subprocess
import sys

import pytest
from gpu_backends import HAS_CARD, PATHS

PROGRAM = """
import sys
from unittest import mock

import torch
import triton
from triton.backends.compiler import GPUTarget
from triton.runtime.jit import JITFunction

from p2pnet.compute.backends.gpu.triton_kernels import TritonKernels
from p2pnet.compute.operations.projections import Projection
from p2pnet.compute.quantization import KINDS, quantize
from p2pnet.compute.weights.quantized import QuantizedLinear

kind, arch = sys.argv[1:]
target = GPUTarget(kind, int(arch) if kind == "cuda" else arch, 32)
driver = mock.Mock(get_current_device=lambda: 0, get_current_target=lambda: target)
triton.runtime.driver.set_active(driver)
JITFunction.__getitem__ = lambda self, grid: lambda *given, **options: self.warmup(
    *given, grid=grid, **options
)

kernels, x, thin = TritonKernels(), torch.ones(128, 128), torch.ones(128, 16)
half = kernels.to_half(x)
both = kernels.to_half(x, x)
kernels.to_float(half)
for large in (half.values, half.values.T):
    kernels.thin_product(large, thin, half.scales)
for activation in ("silu", "gelu", "gelu_tanh"):
    kernels.gate_backward(activation, both, kernels.gate(activation, both))
for heads in (x.view(128, 2, 64), half.values.view(128, 2, 64)):
    kernels.convert_heads(heads)
    kernels.convert_heads(heads, torch.ones(()), (torch.ones(128, 1, 32),) * 2)
layers = [QuantizedLinear(quantize(x.numpy(), each), None, x.device) for each in KINDS]
for layer in (*layers, torch.nn.Linear(128, 128)):
    for pair in (None, (thin.T, thin)):
        kernels.write_weight(half.values, Projection.of(layer, pair), 2.0)
"""


@pytest.mark.skipif(HAS_CARD or "triton" not in PATHS, reason="`make triton` runs it")
@pytest.mark.parametrize("target", [("cuda", "86"), ("cuda", "90"), ("hip", "gfx1100")], ids=str)
def test_the_kernels_compile(target, tmp_path):
    env = os.environ | {"TRITON_INTERPRET": "0", "TRITON_CACHE_DIR": str(tmp_path)}
    subprocess.run([sys.executable, "-c", PROGRAM, *target], env=env, check=True, timeout=600)
