"""Dequantizes int4 in one pass over a GPU's memory.

Importing this module imports Triton, which comes with torch's GPU builds for Linux.
"""

from __future__ import annotations

import torch
import triton
import triton.language as tl
from torch import Tensor

from p2pnet.compute.quantization import GROUP

_PROGRAM_VALUES = 1024  # what one instance of the kernel writes


# Triton would compile variants for sizes and alignments, which the self-test has not covered.
@triton.jit(do_not_specialize=["pairs", "scales", "groups"])  # type: ignore[untyped-decorator]
def _int4_kernel(  # type: ignore[no-untyped-def]  # Triton interprets annotations
    pairs, scales, output, groups, GROUP_SIZE: tl.constexpr, BLOCK_SIZE: tl.constexpr
) -> None:
    index = tl.program_id(0).to(tl.int64) * BLOCK_SIZE + tl.arange(0, BLOCK_SIZE)
    group = index // GROUP_SIZE
    is_inside = group < groups
    pair = tl.load(pairs + index // 2, mask=is_inside)
    value = tl.where(index % 2 == 0, pair & 15, pair >> 4).to(tl.float32)
    scale = tl.load(scales + 2 * group, mask=is_inside).to(tl.float32)
    low = tl.load(scales + 2 * group + 1, mask=is_inside).to(tl.float32)
    tl.store(output + index, value * scale + low, mask=is_inside)


def dequantize_int4(pairs: Tensor, scales: Tensor) -> Tensor:
    """The float32 matrix for the two tensors of `compute.quantization`'s int4 format."""
    output = pairs.new_empty((len(pairs), 2 * pairs.shape[1]), dtype=torch.float32)
    grid, groups = (triton.cdiv(output.numel(), _PROGRAM_VALUES),), output.numel() // GROUP
    _int4_kernel[grid](
        pairs.contiguous(), scales.contiguous(), output, groups, GROUP, _PROGRAM_VALUES
    )
    return output
