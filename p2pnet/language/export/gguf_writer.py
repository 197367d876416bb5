"""Writes a GGUF file for llama.cpp, one tensor at a time, as the inverse of `checkpoints.gguf`."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from functools import partial
from pathlib import Path

import gguf
import numpy as np
from gguf import GGMLQuantizationType as Type

from p2pnet.compute.quantization import BFLOAT16, GROUP, INT4, INT8, SCALES, split
from p2pnet.compute.stored_weights import FLOAT32_KIND
from p2pnet.graph.catalogue.components import ADAPTER
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.frozen_graphs import merged_format, merged_in_int8
from p2pnet.hops.tensors import Array
from p2pnet.language.checkpoints.gguf_names import CONVOLUTIONS, reordered, source_of
from p2pnet.language.export import gguf_architecture
from p2pnet.language.export.gguf_vocabulary import vocabulary_of
from p2pnet.language.export.lora_merge import MergedWeight, merged_format_of
from p2pnet.language.export.provenance import Provenance
from p2pnet.language.export.tensor_layout import Param, Tensor, tensors_of
from p2pnet.language.models.architecture import Design
from p2pnet.language.models.config_json import CONFIG, parse_object
from p2pnet.language.models.families import design

# Q4_1 is our int4 in another byte order, so such weights are not requantized.
TYPES = {FLOAT32_KIND: Type.F32, BFLOAT16: Type.BF16, INT8: Type.Q8_0, INT4: Type.Q4_1}
FILE_TYPES = {
    FLOAT32_KIND: gguf.LlamaFileType.ALL_F32,
    BFLOAT16: gguf.LlamaFileType.MOSTLY_BF16,
    INT8: gguf.LlamaFileType.MOSTLY_Q8_0,
    INT4: gguf.LlamaFileType.MOSTLY_Q4_1,
}


class GgufWriter:
    """A `CheckpointWriter` of one GGUF file.

    Args:
        wider: the parameters that an int4 network has in int8; see `Checkpoint.kept_as`.

    Raises:
        UsageError: GGUF cannot describe the model or its tokenizer.
    """

    def __init__(
        self,
        graph: CompiledGraph,
        groups: Sequence[Sequence[str]],
        files: Mapping[str, str],
        weights: str = "",
        wider: Collection[str] = (),
    ) -> None:
        config = parse_object(CONFIG, files[CONFIG])
        self._graph, self._weights = graph, weights
        self._model = gguf_architecture.describe(config)
        architecture = self._model.architecture

        def laid_out(plan: Design) -> list[Tensor]:
            return tensors_of(
                graph, groups, lambda param: source_of(param, plan.sources[param], architecture)
            )

        shapes = {tensor.name: tensor.shape for tensor in laid_out(design(config))}
        self._config = gguf_architecture.read_back(self._model, config, shapes)
        self.tensors = laid_out(design(self._config))
        self._types = {tensor.name: self._type_of(tensor, wider) for tensor in self.tensors}
        self._file = gguf.GGUFWriter(None, architecture)
        self._file.add_file_type(FILE_TYPES[main_format(graph, weights)])
        self._file.add_quantization_version(gguf.GGML_QUANT_VERSION)
        values = {f"{architecture}.{key}": value for key, value in self._model.values.items()}
        values |= vocabulary_of(files, architecture, shapes["token_embd.weight"][0], graph.name)
        values |= Provenance.of(files).gguf_values()
        for key, value in values.items():
            kind = gguf.GGUFValueType.get_type(value)
            unsigned = gguf.GGUFValueType.UINT32  # llama.cpp insists on it, except in arrays
            self._file.add_key_value(key, value, unsigned if type(value) is int else kind)
        for name, vector in self._model.vectors.items():
            self._declare(name, vector.shape, Type.F32)
        self.size_bytes = sum(
            self._declare(tensor.name, _squeezed(tensor), self._types[tensor.name])
            for tensor in self.tensors
        )

    def begin(self, path: Path) -> None:
        self._file.write_header_to_file(path)
        self._file.write_kv_data_to_file()
        self._file.write_ti_data_to_file()
        for vector in self._model.vectors.values():
            self._file.write_tensor_data(vector.astype(np.float32))

    def write(self, tensor: Tensor, weights: Mapping[str, MergedWeight]) -> None:
        type = self._types[tensor.name]
        block, size_bytes = gguf.GGML_QUANT_SIZES[type]
        dtype = "<f4" if type == Type.F32 else f"V{size_bytes}"
        array = tensor.assembled(weights, partial(_encoded, type, dtype), dtype, block)
        if tensor.name.endswith(".ssm_a"):
            array = -np.exp(array.astype(np.float64)).astype(np.float32)
        self._file.write_tensor_data(self._permuted(tensor.name, array))

    def close(self) -> None:
        self._file.close()

    def mapped(self, path: Path) -> dict[str, Array]:
        return {}

    def _declare(self, name: str, shape: Sequence[int], type: Type) -> int:
        block, size_bytes = gguf.GGML_QUANT_SIZES[type]
        size_bytes *= math.prod(shape) // block
        self._file.add_tensor_info(name, shape, np.dtype(np.float32), size_bytes, type)
        return size_bytes

    def _type_of(self, tensor: Tensor, wider: Collection[str]) -> Type:
        """As in a network of this format; bfloat16 where rows do not divide into blocks."""
        kinds = set(map(self._format_of, tensor.params))
        if FLOAT32_KIND in kinds or tensor.name.endswith("gate_inp_shexp.weight"):
            return Type.F32
        widths = [param.shape[1] for param in tensor.params]
        if tensor.name.endswith("ssm_out.weight"):  # its columns are permuted by head
            widths.append(self._config["linear_value_head_dim"])
        if any(width % GROUP for width in widths):
            return Type.BF16
        is_wider = INT8 in kinds or any(param.name in wider for param in tensor.params)
        return Type.Q8_0 if is_wider else TYPES[kinds.pop()]

    def _format_of(self, param: Param) -> str:
        name = param.name.removeprefix(f"{param.node.id}.")
        return merged_format_of(self._graph, param.node.id, name, self._weights)

    def _permuted(self, name: str, array: Array) -> Array:
        """Undoes `reordered`."""
        if name.endswith("ssm_out.weight"):
            order = reordered(name, np.arange(array.shape[1])[None], self._config)[0]
            return array.take(np.argsort(order), axis=1)
        rows = np.arange(len(array))
        order = reordered(name, rows, self._config)
        return array if order is rows else array[np.argsort(order)]


def main_format(graph: CompiledGraph, weights: str = "") -> str:
    """The format by which a file is labelled: int8 if merging gives most values that format."""
    total = in_int8 = 0
    for node in graph.nodes:
        if node.type != ADAPTER and not node.tied:
            sizes = {name: math.prod(shape) for name, shape in node.param_shapes.items()}
            total += sum(sizes.values())
            in_int8 += sum(sizes[name] for name in merged_in_int8(graph, node.id, weights))
    return INT8 if 2 * in_int8 > total else merged_format(graph, weights)


def _squeezed(tensor: Tensor) -> tuple[int, ...]:
    """llama.cpp expects some tensors without their dimension of length 1."""
    if tensor.name.endswith(CONVOLUTIONS):
        return tensor.shape[::2]
    return tensor.shape[1:] if tensor.name.endswith("gate_inp_shexp.weight") else tensor.shape


def _encoded(type: Type, dtype: str, weight: MergedWeight, rows: slice) -> Array:
    if type == Type.F32:
        return weight.values(rows)
    if type == Type.BF16:
        return weight.quantized(BFLOAT16, rows)[BFLOAT16].view(dtype)
    if type == Type.Q8_0 and weight.base.kind == INT8:  # each block gets its row's scale
        parts = weight.quantized(INT8, rows)
        blocks = parts[INT8].reshape(len(parts[INT8]), -1, GROUP)
        scales = parts[SCALES].astype(np.float16)[:, None, None].repeat(blocks.shape[1], axis=1)
        return _blocks(scales, blocks, dtype)
    if type == Type.Q8_0:
        return gguf.quantize(weight.values(rows), type).view(dtype)
    parts = weight.quantized(INT4, rows)
    values = split(parts[INT4]).reshape(*parts[SCALES].shape[:2], 2, GROUP // 2)
    return _blocks(parts[SCALES], values[:, :, 0] | (values[:, :, 1] << 4), dtype)


def _blocks(scales: Array, values: Array, dtype: str) -> Array:
    """Joins each block's scales and values into one element."""
    both = np.concatenate([scales.view(np.uint8), values.view(np.uint8)], axis=2)
    return both.view(dtype)[..., 0]
