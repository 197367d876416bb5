"""The stored formats of quantized weights, for frozen VNodes. Sans-I/O.

Instead of `param.NAME`, a state may have a matrix NAME in one of these formats:

    param.NAME:bfloat16   uint16 [rows, columns]       the upper half of a float32
    param.NAME:int8       int8 [rows, columns]         with :scales, float32 [rows]
    param.NAME:int4       uint8 [rows, columns / 2]    two values per byte, low nibble first; with
                          :scales, float16 [rows, columns / 32, 2], a scale and offset per group
"""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from p2pnet.errors import MalformedError
from p2pnet.hops.tensors import Array

BFLOAT16, INT8, INT4 = KINDS = ("bfloat16", "int8", "int4")
SCALES = "scales"
GROUP = 32  # columns with the same scale
ROWS = 16  # an int4 matrix has a multiple of this many rows


def quantize(array: Array, kind: str, noise: Array | None = None) -> dict[str, Array]:
    """Quantizes a float32 matrix; returns its tensors by suffix.

    Args:
        noise: a random uint16 for each value, to round stochastically instead of to nearest.
    """

    def rounded(steps: Array) -> Array:
        if noise is not None:
            steps = steps + (noise.reshape(steps.shape) - np.float32(32767.5)) / np.float32(65536)
        return np.rint(steps)

    if kind == BFLOAT16:
        bits = np.ascontiguousarray(array, np.float32).view(np.uint32)
        carry = 0x7FFF + ((bits >> 16) & 1) if noise is None else noise  # ties go to even
        return {BFLOAT16: ((bits + carry) >> 16).astype(np.uint16)}
    if kind == INT8:
        scales = np.abs(array).max(axis=1).astype(np.float32) / 127 + np.float32(1e-30)
        values = rounded(array / scales[:, None]).clip(-127, 127)
        return {INT8: values.astype(np.int8), SCALES: scales}
    groups = array.reshape(len(array), -1, GROUP)
    low, high = _extremes(groups)
    scales = np.stack([(high - low) / 15, low], axis=2).astype(np.float16)
    step = np.maximum(scales[..., :1].astype(np.float32), 1e-30)
    offset = scales[..., 1:].astype(np.float32)  # or numpy would convert it for each value
    values = rounded((groups - offset) / step).clip(0, 15).astype(np.uint8)
    return {INT4: joined(values.reshape(array.shape)), SCALES: scales}


def _extremes(groups: Array) -> tuple[Array, Array]:
    """Each group's minimum and maximum. numpy is six times as fast along a long axis."""
    turned = np.ascontiguousarray(groups.transpose(2, 0, 1))
    low, high = turned.min(axis=0), turned.max(axis=0)
    if (np.abs(low) > 0).all():
        return low, high
    # The sign of a zero or NaN depends on the order of the comparisons, and digests include it.
    return groups.min(axis=2), groups.max(axis=2)


def joined(values: Array) -> Array:
    """Packs values of 0 to 15, two per byte."""
    found: Array = values[:, ::2] | (values[:, 1::2] << 4)
    return found


def split(pairs: Array) -> Array:
    """Unpacks two values from each byte."""
    return np.stack([pairs & 15, pairs >> 4], axis=2).reshape(len(pairs), -1)


def can_quantize(shape: tuple[int, ...], kind: str) -> bool:
    """Whether a matrix of this shape can be stored in this format."""
    return len(shape) == 2 and (kind != INT4 or not (shape[0] % ROWS or shape[1] % GROUP))


def dequantize(parts: Mapping[str, Array]) -> Array:
    """Dequantizes a matrix to float32."""
    if BFLOAT16 in parts:
        return (parts[BFLOAT16].astype(np.uint32) << 16).view(np.float32)
    scales = parts[SCALES].astype(np.float32)
    if INT8 in parts:
        matrix: Array = parts[INT8] * scales[:, None]
        return matrix
    values = split(parts[INT4]).reshape(*scales.shape[:2], GROUP)
    whole: Array = values * scales[..., :1] + scales[..., 1:]
    return whole.reshape(len(values), -1)


def quantized_parts(
    name: str, tensors: Mapping[str, Array], shape: tuple[int, ...]
) -> dict[str, Array]:
    """A quantized parameter's tensors in a state, by suffix; empty if it is not quantized.

    Raises:
        MalformedError: the tensors do not match the shape, or each other.
    """
    parts = {
        suffix: tensors[f"{name}:{suffix}"]
        for suffix in (*KINDS, SCALES)
        if f"{name}:{suffix}" in tensors
    }
    if not parts:
        return {}
    kind = next((kind for kind in KINDS if kind in parts), "")
    rows, columns = shape if len(shape) == 2 else (0, 0)
    wanted = {
        BFLOAT16: {BFLOAT16: ("uint16", (rows, columns))},
        INT8: {INT8: ("int8", (rows, columns)), SCALES: ("float32", (rows,))},
        INT4: {
            INT4: ("uint8", (rows, columns // 2)),
            SCALES: ("float16", (rows, columns // GROUP, 2)),
        },
    }.get(kind)
    found = {suffix: (array.dtype.name, array.shape) for suffix, array in parts.items()}
    if found != wanted or not can_quantize(shape, kind):
        raise MalformedError(f"a state's {name} is quantized in an unknown format: {found}")
    return parts


def plain(tensors: Mapping[str, Array]) -> dict[str, Array]:
    """A state's tensors, with quantized matrices dequantized to float32."""
    found: dict[str, Array] = {}
    for name, array in tensors.items():
        stem, _, suffix = name.partition(":")
        if not suffix:
            found[name] = array
        elif suffix in KINDS:
            scales = tensors.get(f"{stem}:{SCALES}")
            found[stem] = dequantize({suffix: array} | ({} if scales is None else {SCALES: scales}))
    return found
