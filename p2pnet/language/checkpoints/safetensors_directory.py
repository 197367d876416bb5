"""Reads a checkpoint as transformers saves it: safetensors files beside config.json."""

from __future__ import annotations

import json
import logging
import re
from collections import Counter
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import numpy as np

from p2pnet.compute.quantization import BFLOAT16, dequantize, quantize
from p2pnet.errors import SpecError, UsageError
from p2pnet.hops.tensors import Array
from p2pnet.language.checkpoints import dequantization, model_files
from p2pnet.language.checkpoints.dequantization import FP8_SCALES, MXFP4_PARTS
from p2pnet.language.checkpoints.row_blocks import convert_rows
from p2pnet.language.models.architecture import Source
from p2pnet.language.models.config_json import CONFIG, ENCODERS, Config, parse_object

logger = logging.getLogger(__name__)

# Tensor name prefixes, which depend on the model class that saved the checkpoint.
_PREFIXES = (
    "", "transformer.", "model.", "model.language_model.", "language_model.model.",
    "language_model.", "bert.", "roberta.",
)  # fmt: skip
_EMBEDDINGS = ("embed_tokens.weight", "wte.weight", "embeddings.word_embeddings.weight")
_HEAD = "lm_head.weight"
# Some checkpoints fuse all experts of a layer into one tensor, with the gate rows first.
_EXPERT = re.compile(r"(.+\.experts)\.(\d+)\.(gate|up|down)_proj\.weight")
_FLOATS, _FP8 = ("F64", "F32", "F16", "BF16"), ("F8_E4M3", "F8_E5M2")
# Tensors that do not affect text logits: vision and audio towers, other tasks' heads, buffers
# derived from the config, and the activation scales of FP8 kernels.
_UNNEEDED = re.compile(
    r"(^|\.)(visual|vision_\w+|audio_\w+|embed_vision|embed_audio|multi_modal_projector"
    r"|mtp|pooler|cls)\."
    r"|\.(inv_freq|position_ids|token_type_ids|attn\.bias|masked_bias)$"
    r"|[._](input_scale|input_scale_ub|activation_scale|[qkv]_scale|kv_scale)$"
)


class Directory:
    """A `Checkpoint` in a directory, whose weights may be sharded over several files."""

    def __init__(self, path: Path) -> None:
        self.files = model_files.read_text_files(path)
        self.config = parse_object(CONFIG, self.files[CONFIG])
        self._files: dict[str, Any] = {}  # by tensor
        self._paths: dict[str, Path] = {}
        present = {file.name for file in path.glob("*.safetensors")}
        names = model_files.weight_files(path, present)
        if missing := [name for name in names if name not in present]:
            raise UsageError(f"{path} lacks {', '.join(missing)}: download them too")
        found = [path / name for name in names]
        if not found:
            for file in path.iterdir():
                if file.suffix in (".bin", ".pt", ".pth"):
                    raise UsageError(
                        f"{path} has only {file.name}, which could run code: save the model again "
                        "with `model.save_pretrained(DIRECTORY)`"
                    )
            raise UsageError(f"{path} has no weights: download its *.safetensors files too")
        from safetensors import SafetensorError, safe_open

        for file in found:
            try:
                opened: Any = safe_open(file, framework="pt")  # numpy has no bfloat16
            except (SafetensorError, OSError) as error:
                raise UsageError(
                    f"{file} cannot be read ({error}): is the download complete?"
                ) from None
            self._files |= dict.fromkeys(opened.keys(), opened)
            self._paths |= dict.fromkeys(opened.keys(), file)
        types = Counter(map(self._dtype, self._files))
        halved = types.most_common(1)[0][0] == "BF16" if types else False
        self.weights = "bfloat16" if halved or types.keys() & _FP8 else "float32"
        if self.config.get("tie_word_embeddings") is not False and self._has_own_head():
            self.config["tie_word_embeddings"] = False
            self.files[CONFIG] = json.dumps(self.config, indent=2)

    def _has_own_head(self) -> bool:
        """Whether the LM head differs from the embedding; if so, that overrides config.json."""
        head = self._name(_HEAD)
        embedding = self._name("embed_tokens.weight") or self._name("wte.weight")
        if head is None or embedding is None:
            return False
        one, other = (self._reopened(name).get_tensor(name) for name in (head, embedding))
        return not one.to(other.dtype).equal(other)

    def locate(self, param: str, source: Source) -> Source:
        """Finds a tied embedding under the head's name, and experts within fused tensors."""
        if source.tensor.endswith(_EMBEDDINGS) and not self._name(source.tensor):
            is_tied = Config(self.config, self.config["model_type"]).get("tie_word_embeddings")
            return Source(_HEAD) if is_tied and self._name(_HEAD) else source
        expert = _EXPERT.fullmatch(source.tensor)
        if expert is None or self._name(source.tensor):
            return source
        joined, down = (f"{expert[1]}.{name}" for name in ("gate_up_proj", "down_proj"))
        match self.shape(joined), self.shape(down):
            case [_, rows, columns], [_, width, hidden]:
                # Qwen3-VL is published with (inputs, outputs).
                turned = (rows, columns) != (2 * hidden, width)
                begin = {"gate": 0, "up": width if turned else hidden, "down": None}[expert[3]]
                return Source(down if begin is None else joined, turned, begin, part=int(expert[2]))
        return source

    def shape(self, tensor: str) -> tuple[int, ...] | None:
        name = self._name(tensor)
        if name is None:
            blocks, exponents = (self._name(tensor + end) for end in MXFP4_PARTS)
            if blocks is None or exponents is None:
                return None
            experts, rows, count, pairs = self._shape(blocks)
            return experts, 2 * count * pairs, rows
        if (dtype := self._dtype(name)) not in (*_FLOATS, *_FP8):
            raise SpecError(
                f"{name} is quantized to {dtype}, which is not supported: {dequantization.ADVICE}"
            )
        if scales := self._scales(name):
            self._block(name, scales)
        elif dtype in _FP8 and any(map(self.config.get, dequantization.QUANT_KEYS)):
            raise SpecError(f"the checkpoint lacks the FP8 scales of {name}: is it complete?")
        return self._shape(name)

    def read(self, tensor: str, part: int | None = None, columns: range | None = None) -> Array:
        name = self._name(tensor)
        if name is None:
            both = (self._name(tensor + end) or "" for end in MXFP4_PARTS)
            return dequantization.from_mxfp4(*(self._raw(name, part).numpy() for name in both))
        values: Array = self._raw(name, part, columns).float().numpy()
        if not (scales := self._scales(name)):
            return values
        factors = self._raw(scales, part if self._shape(scales) else None).float()
        if self._dtype(scales) == "U8":  # exponents
            factors = (factors - 127).exp2()
        first = columns.start if columns else 0
        return dequantization.from_fp8(values, factors.numpy(), self._block(name, scales), first)

    def kept_as(self, tensor: str, kind: str) -> str:
        return kind

    def read_quantized(self, source: Source, kind: str) -> dict[str, Array] | None:
        """Quantizes a plain matrix a few rows at a time: as float32 it may take gigabytes."""
        name = self._name(source.tensor)
        if name is None or source != Source(source.tensor) or self._dtype(name) not in _FLOATS:
            return None
        is_bfloat16 = self._dtype(name) == "BF16"

        def read(rows: slice) -> Array:
            import torch

            tensor = self._reopened(name).get_slice(name)[rows]
            array: Array = (tensor.view(torch.int16) if is_bfloat16 else tensor).numpy()
            return array

        def convert(block: Array) -> dict[str, Array]:
            if is_bfloat16:
                block = dequantize({BFLOAT16: block.view(np.uint16)})
            return quantize(block.astype(np.float32, copy=False), kind)

        return convert_rows(read, self._shape(name), convert)

    def unread(self, tensors: Iterable[str]) -> list[str]:
        """Logs a warning for unknown tensors outside the text model."""
        read: set[str | None] = set()
        for tensor in tensors:
            if name := self._name(tensor):
                read |= {name, self._scales(name)}
            else:
                read |= {self._name(tensor + end) for end in MXFP4_PARTS}
        left = [name for name in self._files if name not in read and not _UNNEEDED.search(name)]
        if self.config.get("model_type") in ENCODERS:  # the masked-LM head
            left = [name for name in left if not name.startswith("lm_head.")]
        named = ((self._name(end), end) for end in _EMBEDDINGS)
        prefix = next((name.removesuffix(end) for name, end in named if name), "")
        inside = [name for name in left if name.startswith(prefix) or "lm_head." in name]
        if left and not inside:
            logger.warning(
                "%d tensors are not part of the text model and are ignored, such as %s",
                len(left),
                left[0],
            )
        return inside

    def _scales(self, name: str) -> str | None:
        """The name of an FP8 tensor's scales."""
        names = (name + end for end in FP8_SCALES if self._dtype(name) in _FP8)
        return next((scales for scales in names if scales in self._files), None)

    def _block(self, name: str, scales: str) -> tuple[int, int]:
        shape, grid = self._shape(name), self._shape(scales)
        if len(shape) == 3 and grid[:1] in ((), shape[:1]):  # by expert
            shape, grid = shape[1:], grid[1:]
        return dequantization.fp8_block(self.config, name, shape, grid)

    def _reopened(self, name: str) -> Any:
        """A tensor's file in a new mapping, so that the pages read do not stay in this process."""
        from safetensors import safe_open

        return safe_open(self._paths[name], framework="pt")

    def _raw(self, name: str, part: int | None, columns: range | None = None) -> Any:
        file = self._reopened(name)
        if columns is not None:
            return file.get_slice(name)[:, columns.start : columns.stop]
        if part is not None:
            return file.get_slice(name)[part : part + 1][0]
        return file.get_tensor(name)

    def _shape(self, name: str) -> tuple[int, ...]:
        return tuple(self._files[name].get_slice(name).get_shape())

    def _dtype(self, name: str) -> str:
        return str(self._files[name].get_slice(name).get_dtype())

    def _name(self, tensor: str) -> str | None:
        bare = tensor.removeprefix("model.")
        old = bare.replace("Norm.weight", "Norm.gamma").replace("Norm.bias", "Norm.beta")
        names = (tensor, *(prefix + stem for stem in (bare, old) for prefix in _PREFIXES))
        return next((name for name in names if name in self._files), None)
