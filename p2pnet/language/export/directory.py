"""Writes a checkpoint as transformers saves it, one tensor at a time."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping, Sequence
from pathlib import Path

import numpy as np

from p2pnet.base.safetensors_header import encode_header, parse_header
from p2pnet.compute.quantization import BFLOAT16
from p2pnet.compute.stored_weights import FLOAT32_KIND
from p2pnet.errors import UsageError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.hops.tensors import Array
from p2pnet.language.export.lora_merge import MergedWeight
from p2pnet.language.export.provenance import Provenance
from p2pnet.language.export.sentencepiece_model import (
    SENTENCEPIECE_MODEL,
    sentencepiece_model,
)
from p2pnet.language.export.tensor_layout import Tensor, tensors_of
from p2pnet.language.export.text_files import TOKENIZER, exported_config, with_end_tokens
from p2pnet.language.models.config_json import CONFIG, parse_object
from p2pnet.language.models.families import design
from p2pnet.language.text.tokenizer import PretrainedTokenizer

SHARD_BYTES_MAX = 4 << 30
INDEX = "model.safetensors.index.json"
_DTYPES = {FLOAT32_KIND: ("F32", "<f4"), BFLOAT16: ("BF16", "<u2")}  # in safetensors and numpy


class DirectoryWriter:
    """A `CheckpointWriter` of safetensors files. The library could only write whole files.

    Raises:
        UsageError: transformers has no such format.
    """

    def __init__(
        self,
        graph: CompiledGraph,
        groups: Sequence[Sequence[str]],
        files: Mapping[str, str],
        weights: str = "",
    ) -> None:
        self._kind = weights or FLOAT32_KIND
        if self._kind not in _DTYPES:
            raise UsageError(
                f"a directory has weights in float32 or bfloat16: for {weights}, write a .gguf file"
            )
        config = parse_object(CONFIG, files[CONFIG])
        self.tensors = tensors_of(graph, groups, design(config).sources.__getitem__)
        config, self._sentencepiece = exported_config(config, self._kind), None
        self._texts = {**files, CONFIG: json.dumps(config, indent=2)}
        if TOKENIZER in files:
            tokenizer = PretrainedTokenizer(files)
            self._texts = with_end_tokens(self._texts, tokenizer)
            self._sentencepiece = sentencepiece_model(files, tokenizer, config)
        self._texts.update(Provenance.of(files).license_files)
        self._label, self._dtype = _DTYPES[self._kind]
        self._places: dict[str, tuple[str, int]] = {}  # each tensor's file and offset
        self.size_bytes = sum(map(self._size, self.tensors))
        self._directory = Path()

    def begin(self, path: Path) -> None:
        self._directory, shards = path, self._shards()
        path.mkdir()
        for number, shard in enumerate(shards, start=1):
            part = f"-{number:05}-of-{len(shards):05}" if shards[1:] else ""
            self._write_header(f"model{part}.safetensors", shard)
        if shards[1:]:
            files = {name: file for name, (file, _) in self._places.items()}
            index = {"metadata": {"total_size": self.size_bytes}, "weight_map": files}
            self._texts[INDEX] = json.dumps(index, indent=2, sort_keys=True)
        for name, text in self._texts.items():
            (path / name).parent.mkdir(exist_ok=True)
            (path / name).write_bytes(text.encode())
        if self._sentencepiece:
            (path / SENTENCEPIECE_MODEL).write_bytes(self._sentencepiece)

    def write(self, tensor: Tensor, weights: Mapping[str, MergedWeight]) -> None:
        name, offset = self._places[tensor.name]
        with (self._directory / name).open("r+b") as file:
            file.seek(offset)
            file.write(tensor.assembled(weights, self._encoded, self._dtype).data)

    def close(self) -> None:
        """No file stays open."""

    def mapped(self, path: Path) -> dict[str, Array]:
        if self._kind != FLOAT32_KIND:
            return {}
        names = {name for name, _ in self._places.values()}
        files = {name: np.asarray(np.memmap(path / name, np.uint8, "c")) for name in names}
        found = {}
        for tensor in self.tensors:
            name, offset = self._places[tensor.name]
            whole = files[name][offset:][: self._size(tensor)].view(self._dtype)
            for param in tensor.params:
                found[param.name] = param.source.scaled(param.view(whole.reshape(tensor.shape)))
        return found

    def _encoded(self, weight: MergedWeight, rows: slice) -> Array:
        if self._kind == FLOAT32_KIND:
            return weight.values(rows)
        return weight.quantized(BFLOAT16, rows)[BFLOAT16]

    def _size(self, tensor: Tensor) -> int:
        return math.prod(tensor.shape) * np.dtype(self._dtype).itemsize

    def _shards(self) -> list[list[Tensor]]:
        shards: list[list[Tensor]] = []
        free = 0
        for tensor in self.tensors:
            if self._size(tensor) > free:
                shards.append([])
                free = SHARD_BYTES_MAX
            shards[-1].append(tensor)
            free -= self._size(tensor)
        return shards

    def _write_header(self, name: str, tensors: Sequence[Tensor]) -> None:
        item_bytes = np.dtype(self._dtype).itemsize
        listed = sorted((each.name, self._label, each.shape, item_bytes) for each in tensors)
        header = encode_header(listed, {"format": "pt"})
        (self._directory / name).write_bytes(header)
        for key, entry in parse_header(header).tensors.items():
            self._places[key] = name, entry.offset
