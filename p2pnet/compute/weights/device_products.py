"""Products of a few tokens with quantized weights on a GPU, by torch's fused kernels.

They read each weight once, as it is stored. With bfloat16 and int4 they round the activations to
bfloat16. They differ by torch's version and the card, so each is tested before its first use.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from functools import cache

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from p2pnet.compute.devices import copied
from p2pnet.compute.quantization import BFLOAT16, GROUP, INT4, INT8, SCALES, dequantize, quantize

logger = logging.getLogger(__name__)

Product = Callable[[Tensor], Tensor]  # from [tokens, columns] to [tokens, rows], in float32

_ERROR_MAX = 0.02  # of the test's result; bfloat16 rounds by up to 0.004


def fused_product(parts: Mapping[str, Tensor], device: torch.device) -> Product:
    """The product with a matrix. With int4 it has a copy of `parts`, in the kernel's layout."""
    if BFLOAT16 in parts:
        weight = parts[BFLOAT16].to(device)
        return lambda x: F.linear(x.bfloat16(), weight).float()
    if INT8 in parts:
        weight, scales = parts[INT8].to(device), parts[SCALES].to(device)
        return lambda x: torch._weight_int8pack_mm(x, weight, scales)
    # The kernel has the high nibble first, and computes (value - 8) * scale + zero.
    pairs = parts[INT4].to(device)
    pairs = (pairs << 4).bitwise_or_(pairs >> 4)
    tiles = next(count for count in (8, 4, 2) if pairs.shape[1] % (8 * count) == 0)
    weight = torch._convert_weight_to_int4pack(pairs, tiles)
    del pairs  # the GPU may be full but for its scratch memory
    scale, low = parts[SCALES].to(device).float().unbind(-1)
    scales = torch.stack([scale.T, (low + 8 * scale).T], -1).bfloat16()
    return lambda x: torch._weight_int4pack_mm(x.bfloat16(), weight, GROUP, scales).float()


@cache
def has_fused_product(kind: str, device: torch.device, shape: tuple[int, int]) -> bool:
    """Whether a device computes `fused_product` correctly for weights of this kind and shape."""
    values = np.random.default_rng(0).standard_normal((2 + shape[0], shape[1]), np.float32)
    x, parts = torch.from_numpy(values[:2]), quantize(values[2:], kind)
    wanted = F.linear(x, torch.from_numpy(dequantize(parts)))
    try:
        product = fused_product({name: copied(part) for name, part in parts.items()}, device)
        error = (product(x.to(device)).cpu() - wanted).norm() / wanted.norm()
        why = "" if error <= _ERROR_MAX else "its results are wrong"
    except (RuntimeError, TypeError) as failure:
        why = str(failure).partition("\n")[0]
    if why:
        logger.warning(
            "%s decodes some layers without torch's kernel for %s: %s", device, kind, why
        )
    return not why
