"""Reads GGUF files (llama.cpp's format) as if they were transformers checkpoints.

Quantized weights are dequantized unless hosts can use them unchanged.
"""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from p2pnet.errors import SpecError, UsageError, file_errors
from p2pnet.hops.tensors import Array
from p2pnet.language.checkpoints.gguf_config import ARCHITECTURES, Metadata, config_of
from p2pnet.language.checkpoints.gguf_header import Header, Tensor, damaged, read_header
from p2pnet.language.checkpoints.gguf_names import (
    BLOCK_NAME,
    CONVOLUTIONS,
    reordered,
    source_of,
)
from p2pnet.language.checkpoints.gguf_tokens import tokenizer_files
from p2pnet.language.checkpoints.model_files import check_files
from p2pnet.language.checkpoints.row_blocks import convert_rows
from p2pnet.language.models.architecture import Source
from p2pnet.language.models.config_json import CONFIG, POOLING

_UNQUANTIZED = ("F32", "F16")
# The GGUF types that convert to our int4 format without requantizing.
_FOUR_BITS = ("Q4_0", "Q4_1", "Q4_K")
_GROUP = 32
_SHARD = re.compile(r"(.+)-(\d{5})-of-(\d{5})\.gguf")
_POOLINGS = {1: "mean_tokens", 2: "cls_token", 3: "lasttoken"}


class GgufFile:
    """A `Checkpoint` in one GGUF file or in several shards."""

    def __init__(self, path: Path) -> None:
        headers: list[Header] = []
        self._data: dict[str, Array] = {}  # the bytes of each tensor
        for part in _shard_paths(path):
            header, data = _open(part)
            headers.append(header)
            self._data |= {name: data[at.begin : at.end] for name, at in header.tensors.items()}
        self._tensors = _tensors(headers, str(path))
        self._meta = Metadata(headers[0].values, self._tensors, self._dequantized)
        self.files = _files(self._meta)
        self.config: dict[str, Any] = json.loads(self.files[CONFIG])
        self.weights = _dominant_format(self._tensors)

    def locate(self, param: str, source: Source) -> Source:
        """Also finds an expert's gate and up projections within one tensor."""
        found = source_of(param, source, self._meta.architecture)
        both = re.sub("ffn_(gate|up)_exps", "ffn_gate_up_exps", found.tensor)
        if both == found.tensor or both not in self._tensors:
            return found
        begin = self._meta.whole("expert_feed_forward_length") if "ffn_up" in found.tensor else 0
        return replace(found, tensor=both, begin=begin)

    def shape(self, tensor: str) -> tuple[int, ...] | None:
        """Restores the dimensions of length 1 that llama.cpp's converter drops."""
        if tensor not in self._tensors:
            return None
        shape = self._tensors[tensor].shape
        if tensor.endswith(CONVOLUTIONS) and len(shape) == 2:
            return shape[0], 1, shape[1]
        if tensor.endswith(("token_types.weight", "gate_inp_shexp.weight")) and len(shape) == 1:
            return 1, *shape
        return shape

    def read(self, tensor: str, part: int | None = None, columns: range | None = None) -> Array:
        array = reordered(tensor, self._dequantized(tensor, part, columns), self.config)
        if tensor.endswith(".ssm_a"):
            array = np.log(np.maximum(-array, np.finfo(np.float32).tiny))
        whole = part is None and columns is None
        return array.reshape(self.shape(tensor) or ()) if whole else array

    def kept_as(self, tensor: str, kind: str) -> str:
        """Mixed 4-bit files keep their most sensitive matrices in more bits; those become int8."""
        type = self._tensors[tensor].type
        fits = type in _FOUR_BITS if kind == "int4" else type in (*_UNQUANTIZED, "BF16")
        return kind if fits or self.weights != "int4" else "int8"

    def read_quantized(self, source: Source, kind: str) -> dict[str, Array] | None:
        tensor, type = source.tensor, self._tensors[source.tensor].type
        if kind != "int4" or type not in _FOUR_BITS:
            return None
        data, wanted = self._blocks(tensor, source.part, source.columns)
        head_dim = self.config["linear_value_head_dim"] if tensor.endswith("ssm_out.weight") else 0
        if wanted.start % _GROUP or head_dim % _GROUP:  # the scales would apply to the wrong groups
            return None
        values, scales = _unpack_q4_k(data) if type == "Q4_K" else _unpack_q4(data, type)
        groups = slice(wanted.start // _GROUP, wanted.stop // _GROUP)
        values = reordered(tensor, values[:, wanted], self.config)
        return {
            "int4": values[:, ::2] | (values[:, 1::2] << 4),
            "scales": reordered(tensor, scales[:, groups], self.config),
        }

    def unread(self, tensors: Iterable[str]) -> list[str]:
        """Ignores the layers for multi-token prediction."""
        known = {*tensors, *self._meta.used}
        drafts = range(self._meta.layers, self._meta.whole("block_count"))
        blocks = {name: BLOCK_NAME.fullmatch(name) for name in self._tensors if name not in known}
        return [name for name, block in blocks.items() if not (block and int(block[1]) in drafts)]

    def _blocks(self, tensor: str, part: int | None, columns: range | None) -> tuple[Array, slice]:
        """The raw blocks that contain these columns, and the columns' range within the blocks."""
        from gguf import GGML_QUANT_SIZES, GGMLQuantizationType

        found = self._tensors[tensor]
        block, size_bytes = GGML_QUANT_SIZES[GGMLQuantizationType[found.type]]
        columns = columns or range(found.shape[-1])
        first, end = columns.start // block, -(-columns.stop // block)
        data = self._data[tensor].reshape(*found.shape[:-1], -1)
        data = (data if part is None else data[part])[..., first * size_bytes : end * size_bytes]
        start = columns.start - first * block
        return np.ascontiguousarray(data), slice(start, start + len(columns))

    def _dequantized(
        self, tensor: str, part: int | None = None, columns: range | None = None
    ) -> Array:
        from gguf import GGMLQuantizationType, dequantize

        data, wanted = self._blocks(tensor, part, columns)
        type = GGMLQuantizationType[self._tensors[tensor].type]

        def convert(block: Array) -> dict[str, Array]:
            return {"values": np.asarray(dequantize(block, type), np.float32)[..., wanted]}

        if data.ndim != 2:
            return convert(data)["values"]
        return convert_rows(data.__getitem__, data.shape, convert)["values"]


def check_headers(headers: Sequence[Header], name: str) -> tuple[dict[str, str], str]:
    """Validates a model from the headers of its shards; returns its `files` and `weights`.

    Raises SpecError or UsageError.
    """
    tensors = _tensors(headers, name)
    check_files(files := _files(Metadata(headers[0].values, tensors, None)))
    return files, _dominant_format(tensors)


def _tensors(headers: Sequence[Header], name: str) -> dict[str, Tensor]:
    """The tensors of all shards. Only the first shard has the model's metadata."""
    from gguf import GGML_QUANT_SIZES, GGMLQuantizationType, dequantize

    count = headers[0].values.get("split.count") or 1
    if count != len(headers):
        raise UsageError(
            f"{name} is one of {count} parts: restore their original names, "
            f"NAME-00001-of-{count!s:0>5}.gguf and so on"
        )
    tensors = {name: tensor for header in headers for name, tensor in header.tensors.items()}
    for type in sorted({tensor.type for tensor in tensors.values()}):
        known = GGMLQuantizationType[type]
        try:
            dequantize(np.zeros(GGML_QUANT_SIZES[known][1], np.uint8), known)
        except NotImplementedError:
            raise SpecError(
                f"{name} has weights in {type}, which the package gguf cannot dequantize: use a "
                "file in Q4_K_M or Q8_0"
            ) from None
    return tensors


def _files(meta: Metadata) -> dict[str, str]:
    """The text files that the checkpoint would have as a directory."""
    config, pooling = config_of(meta), meta.whole("pooling_type", 0, least=0)
    texts = tokenizer_files(
        meta.values.get, embeds=pooling > 0, ends=ARCHITECTURES[meta.architecture].ends
    )
    files = {CONFIG: json.dumps(config, indent=2), **texts}
    if pooling:
        files[POOLING] = json.dumps({f"pooling_mode_{_POOLINGS.get(pooling, 'other')}": True})
    return files


def _dominant_format(tensors: Mapping[str, Tensor]) -> str:
    """The format that best matches most matrices, counting each expert separately."""
    matrices: Counter[str] = Counter()
    for name, tensor in tensors.items():
        if len(tensor.shape) > 1 and name.endswith(".weight"):
            matrices[tensor.type] += tensor.shape[0] if len(tensor.shape) > 2 else 1
    most = matrices.most_common(1)[0][0] if matrices else ""
    if most in ("BF16", "MXFP4"):
        return "bfloat16"
    return "int4" if most in _FOUR_BITS else "float32" if most in _UNQUANTIZED else "int8"


def _unpack_q4(data: Array, type: str) -> tuple[Array, Array]:
    """Unpacks Q4_0 or Q4_1 to values [rows, columns] and each group's scale and minimum."""
    front = 2 if type == "Q4_0" else 4  # bytes
    blocks = data.reshape(len(data), -1, front + _GROUP // 2)
    scales = np.ascontiguousarray(blocks[..., :front]).view(np.float16)
    if front == 2:  # the minimum is -8 times the scale
        scales = np.concatenate([scales, -8 * scales], axis=2)
    pairs = blocks[..., front:]
    values = np.concatenate([pairs & 15, pairs >> 4], axis=2)
    return values.reshape(len(data), -1), scales


def _unpack_q4_k(data: Array) -> tuple[Array, Array]:
    """Like `_unpack_q4` for Q4_K, whose scales have 6 bits, in super-blocks of 8 groups."""
    from gguf.quants import Q4_K

    blocks = data.reshape(-1, 16 + 4 * _GROUP)
    whole = np.ascontiguousarray(blocks[:, :4]).view(np.float16).astype(np.float32)
    scale, low = Q4_K.get_scale_min(np.ascontiguousarray(blocks[:, 4:16]))
    scales = np.stack([whole[:, :1] * scale, -whole[:, 1:] * low], axis=2)
    pairs = blocks[:, 16:].reshape(-1, 4, 1, _GROUP)
    values = np.concatenate([pairs & 15, pairs >> 4], axis=2)
    return values.reshape(len(data), -1), scales.astype(np.float16).reshape(len(data), -1, 2)


def names_of_parts(name: str) -> list[str]:
    """The file names of all shards of the model that this file belongs to."""
    found = _SHARD.fullmatch(name)
    if found is None:
        return [name]
    begin, _, count = found.groups()
    return [f"{begin}-{number:05}-of-{count}.gguf" for number in range(1, int(count) + 1)]


def _shard_paths(path: Path) -> list[Path]:
    parts = [path.with_name(name) for name in names_of_parts(path.name)]
    if missing := [part.name for part in parts if not part.exists()]:
        raise UsageError(f"{path} is one part of a model, and {missing[0]} is missing beside it")
    return parts


def _open(path: Path) -> tuple[Header, Array]:
    """Returns a file's header and a memory map of its tensor data."""
    with file_errors(f"{path} cannot be read", as_=UsageError):
        with path.open("rb") as file:
            header = read_header(file.read, str(path))
        data = np.memmap(path, np.uint8, "r")[header.size_bytes :]
    if any(tensor.end > len(data) for tensor in header.tensors.values()):
        raise damaged(str(path), "it ends within its tensors")
    return header, data
