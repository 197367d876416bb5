"""Quantized safetensors checkpoints: which can be dequantized, and how. Pure; with numpy."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from p2pnet.errors import SpecError

Array = np.ndarray[Any, np.dtype[Any]]

# Where config.json describes it: for transformers, for older compressed-tensors, and for MLX.
KEYS = ("quantization_config", "compression_config", "quantization")
# After the name of an FP8 weight. Both multiply it, whatever their names say.
FP8_SCALES = ("_scale_inv", "_scale")
ADVICE = "use the unquantized checkpoint, an FP8 one, or a GGUF file"
# MXFP4 (Open Compute Project, "OCP Microscaling Formats", 2023): values of 4 bits, in blocks that
# share a power of 2.
MXFP4_BLOCKS, MXFP4_SCALES = "_blocks", "_scales"
_FOUR_BITS = np.array([0, 0.5, 1, 1.5, 2, 3, 4, 6], np.float32)
_FOUR_BITS = np.concatenate([_FOUR_BITS, -_FOUR_BITS])


def check_quantization(config: Mapping[str, Any]) -> None:
    """Raises SpecError, with the method's name, for weights that cannot be dequantized."""
    for key in KEYS:
        if config.get(key) and (name := _unsupported(config[key], config.get("model_type"))):
            raise SpecError(
                f"the weights are quantized with {name} ({key}), which is not supported: {ADVICE}"
            )


def _unsupported(settings: Any, family: Any) -> str:
    """What to call a quantization that is not supported; "" if it is."""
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
    """How compressed-tensors has the weights of each group of layers."""
    groups = _object(settings.get("config_groups")).values()
    return [weights for group in groups if (weights := _object(_object(group).get("weights")))]


def fp8_block(
    config: Mapping[str, Any], name: str, shape: Sequence[int], scales: Sequence[int]
) -> tuple[int, int]:
    """The rows and columns of an FP8 matrix that share a scale: all, a row, or a block.

    Raises:
        SpecError: there are too many or too few scales.
    """
    down, across = (*scales, 1, 1)[:2]
    declared = []
    for settings in (_object(config.get(key)) for key in KEYS):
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
    """A matrix, or its columns from `first_column` on, times the scales of its blocks."""
    grid = scales.reshape(len(scales) if scales.ndim else 1, -1)
    rows = np.arange(values.shape[0]) // block[0]
    columns = (first_column + np.arange(values.shape[1])) // block[1]
    found: Array = values * grid[:, columns][rows]
    return found


def from_mxfp4(pairs: Array, exponents: Array) -> Array:
    """The matrix that an expert has in MXFP4, as (inputs, outputs)."""
    values = np.stack([_FOUR_BITS[pairs & 15], _FOUR_BITS[pairs >> 4]], axis=-1)
    powers = exponents.astype(int)[..., None] - 127
    found: Array = np.ldexp(values.reshape(*pairs.shape[:2], -1), powers)
    return found.reshape(len(pairs), -1).T
