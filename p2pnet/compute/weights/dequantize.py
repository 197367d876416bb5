"""`compute.quantization.dequantize` in torch, with the same bits on every device.

A nibble times a float16 is exact in float32, so a fused multiply-add rounds like two operations.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from functools import cache
from importlib.util import find_spec

import numpy as np
import torch
from torch import Tensor

from p2pnet.base.units import CUDA
from p2pnet.compute.devices import copied
from p2pnet.compute.quantization import BFLOAT16, GROUP, INT4, INT8, SCALES, dequantize, quantize

logger = logging.getLogger(__name__)

Int4Dequantizer = Callable[[Tensor, Tensor], Tensor]  # takes the pairs of nibbles, and the scales

# Triton supports NVIDIA's cards from Ampere on; for older ones its compiler may abort the process.
# AMD's cards report 9 or more.
_TRITON_CAPABILITY_MIN = (8, 0)


def dequantized(parts: Mapping[str, Tensor]) -> Tensor:
    """A quantized matrix as float32, on the same device."""
    if BFLOAT16 in parts:
        return parts[BFLOAT16].float()
    scales = parts[SCALES]
    if INT4 in parts:
        return int4_dequantizer(scales.device)(parts[INT4], scales)
    if scales.is_cpu:
        return parts[INT8].float().mul_(scales[:, None])
    return parts[INT8] * scales[:, None]  # a GPU converts the values while it reads them


@cache
def int4_dequantizer(device: torch.device) -> Int4Dequantizer:
    """The implementation with the least memory traffic that passes the self-test on a device."""
    if device.type == "cpu":
        return _int4_in_place
    if has_triton(device):
        if not (why := _self_test(_int4_by_triton, device)):
            return _int4_by_triton
        logger.warning(
            "%s trains without Triton's kernel (%s): to use it, check that a C compiler and "
            "Python's headers are installed",
            device,
            why,
        )
    if why := _self_test(_int4_by_addcmul, device):
        logger.warning("%s dequantizes without torch's addcmul (%s): update torch", device, why)
        return _int4_in_place
    return _int4_by_addcmul


def _int4_in_place(pairs: Tensor, scales: Tensor) -> Tensor:
    """For CPUs, where `addcmul` with two broadcast operands takes twice as long."""
    scales = scales.float()
    pairs = pairs.short()  # each nibble gets a byte, which is faster than interleaving
    values = (pairs * 16).bitwise_or_(pairs).bitwise_and_(0x0F0F).view(torch.uint8)
    groups = torch.unflatten(values.float(), 1, (-1, GROUP))
    return groups.mul_(scales[..., :1]).add_(scales[..., 1:]).flatten(1)


def _int4_by_addcmul(pairs: Tensor, scales: Tensor) -> Tensor:
    """For GPUs, which are bound by their memory's bandwidth: each float is written only once."""
    scales = scales.float()
    groups = torch.stack([pairs & 15, pairs >> 4], -1).view(*scales.shape[:2], GROUP)
    return torch.addcmul(scales[..., 1:], groups, scales[..., :1]).flatten(1)


def _int4_by_triton(pairs: Tensor, scales: Tensor) -> Tensor:
    from p2pnet.compute.weights.triton_kernels import dequantize_int4

    return dequantize_int4(pairs, scales)


def has_triton(device: torch.device) -> bool:
    """Whether Triton is installed, and supports a device."""
    if device.type != CUDA or find_spec("triton") is None:
        return False
    return torch.cuda.get_device_capability(device) >= _TRITON_CAPABILITY_MIN


def _self_test(dequantizer: Int4Dequantizer, device: torch.device) -> str:
    """Why an implementation cannot be used on a device; "" if it gives numpy's bits."""
    values = np.random.default_rng(0).standard_normal((15, 5 * GROUP), np.float32)
    magnitudes = np.logspace(-7, 3, len(values), dtype=np.float32)  # some scales are subnormal
    parts = quantize(values * magnitudes[:, None], INT4)
    pairs, scales = copied(parts[INT4]).to(device), copied(parts[SCALES]).to(device)
    wanted = copied(dequantize(parts).view(np.int32)).to(device)
    try:
        is_equal = bool((dequantizer(pairs, scales).view(torch.int32) == wanted).all())
    except Exception as error:  # the errors of Triton and of its compilers have no common type
        return str(error).partition("\n")[0] or type(error).__name__
    return "" if is_equal else "its results are wrong"
