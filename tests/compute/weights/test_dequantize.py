"""Every implementation of dequantizing gives numpy's bits, and those for GPUs move few bytes.

`make triton` runs the tests of Triton's kernel, in its interpreter.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from other_device import DEVICE, other_device
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from p2pnet.compute import quantization
from p2pnet.compute.devices import CPU_DEVICE, copied
from p2pnet.compute.quantization import INT4, INT8, KINDS, SCALES, quantize
from p2pnet.compute.weights import dequantize
from p2pnet.compute.weights.dequantize import dequantized, int4_dequantizer
from p2pnet.compute.weights.quantized import selected

ROWS, COLUMNS = 48, 160
KERNELS = "p2pnet.compute.weights.triton_kernels"

needs_triton = pytest.mark.skipif(
    os.environ.get("TRITON_INTERPRET") != "1", reason="`make triton` runs it"
)


def matrix(kind: str, device: str = "cpu") -> tuple[dict[str, Tensor], np.ndarray]:
    """A matrix and its values. Scales of int4 have any sign and size, as they may in GGUF files."""
    rng = np.random.default_rng(0)
    parts = quantize(rng.standard_normal((ROWS, COLUMNS), np.float32), kind)
    if kind == INT4:
        floats = np.arange(1 << 16).astype(np.uint16).view(np.float16)
        parts[SCALES] = rng.choice(floats[np.isfinite(floats)], parts[SCALES].shape)
        parts[SCALES][0, :4] = [(0.0, -0.0), (-0.0, -0.0), (-1.0, 0.0), (-1.0, 8.0)]
    tensors = {suffix: copied(part).to(device) for suffix, part in parts.items()}
    return tensors, quantization.dequantize(parts)


def check_bits(kind: str, device: str) -> None:
    parts, values = matrix(kind, device)
    for rows in (slice(None), slice(3, 4), slice(0), np.array([7, 0, 7])):
        for columns in (slice(None), slice(32, 128)):
            which = rows if isinstance(rows, slice) else torch.from_numpy(rows)
            found = dequantized(selected(parts, which, columns, COLUMNS)).cpu().numpy()
            np.testing.assert_array_equal(found.view("u4"), values[rows, columns].view("u4"))


class Traffic(TorchDispatchMode):
    """For each of torch's kernel launches, the bytes that it reads and writes per weight."""

    def __init__(self) -> None:
        super().__init__()
        self.launches: list[float] = []

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        found = func(*args, **kwargs or {})
        if not func.is_view and "empty" not in func.name():
            self.count(args, found)
        return found

    def count(self, *operands: Any) -> None:
        tensors = filter(torch.is_tensor, tree_leaves(operands))
        self.launches.append(sum(tensor.nbytes for tensor in tensors) / (ROWS * COLUMNS))


@pytest.mark.parametrize("device", ["cpu", DEVICE])
@pytest.mark.parametrize("kind", KINDS)
def test_torch_gives_numpys_bits(kind: str, device: str) -> None:
    with other_device():
        check_bits(kind, device)


@pytest.mark.parametrize(("kind", "launches", "moved"), [(INT4, 5, 9.6), (INT8, 1, 5.0)])
def test_a_gpu_writes_each_float_once(kind: str, launches: int, moved: float) -> None:
    with other_device():
        parts, _ = matrix(kind, DEVICE)
        dequantized(parts)  # the first call runs the self-test
        with Traffic() as traffic:
            dequantized(parts)
    assert (len(traffic.launches), round(sum(traffic.launches), 1)) == (launches, moved)


@pytest.mark.parametrize("failure", ["", "no C compiler", "its results are wrong"])
def test_triton_is_used_only_if_it_passes_the_self_test(
    failure: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def kernel(pairs: Tensor, scales: Tensor) -> Tensor:
        if "compiler" in failure:
            raise subprocess.SubprocessError(f"{failure}\nand more")
        if failure:  # flushes subnormal numbers to zero
            scales = scales * (scales.abs() >= torch.finfo(torch.float16).tiny)
        return dequantize._int4_by_addcmul(pairs, scales)

    monkeypatch.setitem(sys.modules, KERNELS, SimpleNamespace(dequantize_int4=kernel))
    monkeypatch.setattr(dequantize, "has_triton", lambda _: True)
    with other_device():
        chosen = int4_dequantizer.__wrapped__(torch.device(DEVICE))
    assert chosen is (dequantize._int4_by_addcmul if failure else dequantize._int4_by_triton)
    assert caplog.text.count(f"({failure})") == len(caplog.messages) == bool(failure)


def test_a_gpu_whose_addcmul_fails_dequantizes_like_a_cpu(monkeypatch: pytest.MonkeyPatch) -> None:
    with other_device(), monkeypatch.context() as patch:
        patch.setattr(torch, "addcmul", Mock(side_effect=RuntimeError("mixed types")))
        assert int4_dequantizer.__wrapped__(torch.device(DEVICE)) is dequantize._int4_in_place


@pytest.mark.parametrize(
    ("device", "package", "capability", "is_tried"),
    [
        ("cuda:0", "installed", (8, 6), True),
        ("cuda:0", "installed", (6, 1), False),
        ("cuda:0", None, (8, 6), False),
        ("mps", "installed", None, False),
    ],
)
def test_triton_is_tried_only_on_cards_that_it_supports(
    device: str, package: Any, capability: Any, is_tried: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dequantize, "find_spec", lambda _: package)
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda _: capability)
    assert dequantize.has_triton(torch.device(device)) == is_tried


@pytest.fixture
def triton_on_the_cpu(monkeypatch: pytest.MonkeyPatch) -> None:
    kernel = dequantize._int4_by_triton
    assert dequantize._self_test(kernel, CPU_DEVICE) == ""
    monkeypatch.setattr(dequantize, "int4_dequantizer", lambda _: kernel)


@needs_triton
@pytest.mark.usefixtures("triton_on_the_cpu")
def test_triton_gives_numpys_bits() -> None:
    check_bits(INT4, "cpu")


@needs_triton
@pytest.mark.usefixtures("triton_on_the_cpu")
def test_triton_needs_one_pass(monkeypatch: pytest.MonkeyPatch) -> None:
    (parts, _), traffic = matrix(INT4), Traffic()
    monkeypatch.setattr(f"{KERNELS}._int4_kernel", Mock(__getitem__=lambda *_: traffic.count))
    with traffic:
        dequantized(parts)
    assert traffic.launches == [4.625]


COMPILE = f"""
from p2pnet.compute.weights.quantized_kernels import has_kernels
assert has_kernels()  # a node also has llvmlite's LLVM in its process

import triton
from triton.backends.compiler import GPUTarget
from {KERNELS} import _PROGRAM_VALUES, GROUP, _int4_kernel

constants = dict(GROUP_SIZE=GROUP, BLOCK_SIZE=_PROGRAM_VALUES)
assert [each.name for each in _int4_kernel.params if each.is_constexpr] == list(constants)
types = dict(pairs="*u8", scales="*fp16", output="*fp32", groups="i32")
source = triton.compiler.ASTSource(_int4_kernel, types, constants)
for target in (("cuda", 86, 32), ("cuda", 89, 32), ("hip", "gfx1100", 32)):
    assert triton.compile(source, target=GPUTarget(*target)).kernel
"""


@needs_triton
def test_the_kernel_compiles_for_nvidia_and_amd(tmp_path: Path) -> None:
    env = os.environ | {"TRITON_INTERPRET": "0", "TRITON_CACHE_DIR": str(tmp_path)}
    subprocess.run([sys.executable, "-c", COMPILE], env=env, check=True, timeout=600)
