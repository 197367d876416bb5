"""Dequantizes FP8 and MXFP4 safetensors checkpoints, and rejects other methods. Sans-I/O."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from p2pnet.errors import SpecError
from p2pnet.hops.tensors import Array

# The config.json keys for quantization in transformers, older compressed-tensors, and MLX.
QUANT_KEYS = ("quantization_config", "compression_config", "quantization")
# Suffixes of an FP8 weight's scale tensor. Despite the names, both are multipliers.
FP8_SCALES = ("_scale_inv", "_scale")
ADVICE = "use the unquantized checkpoint, an FP8 one, or a GGUF file"
# MXFP4 (Open Compute Project, "OCP Microscaling Formats", 2023): 4-bit floats, in blocks that share
# a power-of-two scale.
MXFP4_PARTS = ("_blocks", "_scales")  # suffixes of a matrix's two tensors
_FOUR_BITS = np.array([0, 0.5, 1, 1.5, 2, 3, 4, 6], np.float32)
_FOUR_BITS = np.concatenate([_FOUR_BITS, -_FOUR_BITS])


def check_quantization(config: Mapping[str, Any]) -> None:
    """Raises SpecError, with the method's name, for weights that cannot be dequantized."""
    for key in QUANT_KEYS:
        if config.get(key) and (name := _unsupported(config[key], config.get("model_type"))):
            raise SpecError(
                f"the weights are quantized with {name} ({key}), which is not supported: {ADVICE}"
            )


def _unsupported(settings: Any, family: Any) -> str:
    """The name of the quantization method if it is unsupported, else ""."""
    settings = _object(settings)
    method = settings.get("quant_method")
    if method in ("fp8", "fbgemm_fp8") or (method, family) == ("mxfp4", "gpt_oss"):
        return ""
    if method == "modelopt":
        algorithm = settings.get("quant_algo")
        return "" if algorithm == "FP8" else f"modelopt's {algorithm}"
    if method != "compressed-tensors":
        return str(method or ("MLX" if "group_size" in settings else "an unnamed method"))
    if settings.get("transform_config"):
        return "compressed-tensors' transforms"
    if _object(settings.get("sparsity_config")).get("format", "dense") != "dense":
        return "compressed-tensors' sparse format"
    types = {f"{weights.get('type')}{weights.get('num_bits')}" for weights in _groups(settings)}
    return "".join(f"compressed-tensors' {name}" for name in sorted(types - {"float8"})[:1])


def _object(value: Any) -> Mapping[str, Any]:
    return value if isinstance(value, dict) else {}


def _groups(settings: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    """The weight settings of each layer group in compressed-tensors."""
    groups = _object(settings.get("config_groups")).values()
    return [weights for group in groups if (weights := _object(_object(group).get("weights")))]


def fp8_block(
    config: Mapping[str, Any], name: str, shape: Sequence[int], scales: Sequence[int]
) -> tuple[int, int]:
    """The size of the blocks that share an FP8 scale: the whole matrix, a row, or a tile.

    Raises:
        SpecError: the number of scales does not match.
    """
    down, across = (*scales, 1, 1)[:2]
    declared = []
    for settings in (_object(config.get(key)) for key in QUANT_KEYS):
        declared.append(settings.get("weight_block_size"))
        for weights in _groups(settings):
            declared += [weights.get("block_structure"), [1, weights.get("group_size")]]
    if len(shape) == 2 and len(scales) <= 2:
        for block in (*declared, list(shape), [1, shape[1]]):
            match block:
                case [int(rows), int(columns)] if rows > 0 and columns > 0:
                    if (-(-shape[0] // rows), -(-shape[1] // columns)) == (down, across):
                        return rows, columns
    raise SpecError(
        f"the FP8 scales of {name}, {list(scales)}, fit neither its shape {list(shape)} nor the "
        "block size in config.json: use the unquantized checkpoint"
    )


def from_fp8(values: Array, scales: Array, block: tuple[int, int], first_column: int) -> Array:
    """Multiplies a matrix, or its columns from `first_column` on, by its block scales."""
    grid = scales.reshape(len(scales) if scales.ndim else 1, -1)
    rows = np.arange(values.shape[0]) // block[0]
    columns = (first_column + np.arange(values.shape[1])) // block[1]
    found: Array = values * grid[:, columns][rows]
    return found


def from_mxfp4(pairs: Array, exponents: Array) -> Array:
    """Dequantizes one expert's MXFP4 matrix to shape (inputs, outputs)."""
    values = np.stack([_FOUR_BITS[pairs & 15], _FOUR_BITS[pairs >> 4]], axis=-1)
    powers = exponents.astype(int)[..., None] - 127
    found: Array = np.ldexp(values.reshape(*pairs.shape[:2], -1), powers)
    return found.reshape(len(pairs), -1).T
