"""Reads GGUF files, the format of llama.cpp, as if they were checkpoints of transformers.

Quantised weights are unpacked where hosts cannot take them as they are.
"""

from __future__ import annotations

import json
import math
import re
from collections import Counter
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from p2pnet.errors import SpecError, UsageError
from p2pnet.language.checkpoint import POOLING
from p2pnet.language.gguf_tokens import tokenizer_files

if TYPE_CHECKING:
    from gguf import GGUFReader

Array = np.ndarray[Any, np.dtype[Any]]

_ARCHITECTURES = {"llama": "Llama", "qwen2": "Qwen2", "qwen3": "Qwen3", "smollm3": "SmolLM3"}
_NAMES = {
    "embed_tokens": "token_embd",
    "norm": "output_norm",
    "lm_head": "output",
    "input_layernorm": "attn_norm",
    "self_attn.q_proj": "attn_q",
    "self_attn.k_proj": "attn_k",
    "self_attn.v_proj": "attn_v",
    "self_attn.o_proj": "attn_output",
    "self_attn.q_norm": "attn_q_norm",
    "self_attn.k_norm": "attn_k_norm",
    "post_attention_layernorm": "ffn_norm",
    "mlp.gate_proj": "ffn_gate",
    "mlp.up_proj": "ffn_up",
    "mlp.down_proj": "ffn_down",
}
_WHOLE = ("F32", "F16")
# By GGUF's names of types, those that `p2pnet.kernels.packing` has in as many bits.
_FOUR_BITS = ("Q4_0", "Q4_1", "Q4_K")
_GROUP = 32
_LAYER = re.compile(r"layers\.(\d+)\.(.+)")
_PART = re.compile(r"(.+)-(\d{5})-of-(\d{5})\.gguf")
_POOLINGS = {
    1: "pooling_mode_mean_tokens",
    2: "pooling_mode_cls_token",
    3: "pooling_mode_lasttoken",
}
# Settings of other models that llama.cpp has in one program with these.
_STRANGE = (
    "logit_scale", "embedding_scale", "residual_scale", "attn_logit_softcapping",
    "final_logit_softcapping", "attention.scale", "attention.clamp_kqv", "attention.max_alibi_bias",
    "attention.sliding_window",
)  # fmt: skip


class GgufFile:
    """See `p2pnet.language.checkpoint.Checkpoint`."""

    def __init__(self, path: Path) -> None:
        readers = [_opened(part) for part in _parts(path)]
        reader = readers[0]  # which says everything about the model
        count = int(_value(reader, "split.count", 1) or 1)
        if count != len(readers):
            raise UsageError(
                f"{path} is one of {count} parts: give it and the others their names back, "
                f"NAME-00001-of-{count:05}.gguf and so on"
            )
        self._tensors = {it.name: it for part in readers for it in part.tensors}
        matrices = Counter(
            it.tensor_type.name for it in self._tensors.values() if it.shape.size > 1
        )
        most = matrices.most_common(1)[0][0] if matrices else ""
        self.weights = "int4" if most in _FOUR_BITS else "float32" if most in _WHOLE else "int8"
        if most == "BF16":
            self.weights = "bfloat16"
        self.config = _config(reader, self._tensors)
        self._heads = self.config["num_attention_heads"], self.config["num_key_value_heads"]
        pooling = int(_value(reader, f"{self.config['model_type']}.pooling_type", 0))
        texts = tokenizer_files(partial(_value, reader), embeds=pooling > 0)
        self.files = {"config.json": json.dumps(self.config, indent=2), **texts}
        if pooling:
            self.files[POOLING] = json.dumps({_POOLINGS.get(pooling, "pooling_mode_other"): True})

    def shape(self, tensor: str) -> tuple[int, ...] | None:
        """See `Checkpoint`."""
        found = self._tensors.get(_name(tensor))
        return None if found is None else tuple(int(it) for it in reversed(found.shape))

    def read(self, tensor: str, part: int | None = None) -> Array:
        """See `Checkpoint`; no family that this has needs a part."""
        from gguf import dequantize

        found = self._tensors[_name(tensor)]
        array = np.asarray(dequantize(found.data, found.tensor_type), np.float32)
        return self._ordered(tensor, array.reshape(self.shape(tensor) or ()))

    def kept_as(self, tensor: str, kind: str) -> str:
        """See `Checkpoint`: files of mostly 4 bits have more for what counts most."""
        type = self._tensors[_name(tensor)].tensor_type.name
        fits = type in _FOUR_BITS if kind == "int4" else type in (*_WHOLE, "BF16")
        return kind if fits or self.weights != "int4" else "int8"

    def packed(self, tensor: str, kind: str) -> dict[str, Array] | None:
        """See `Checkpoint`."""
        found = self._tensors[_name(tensor)]
        type = found.tensor_type.name
        if kind != "int4" or type not in _FOUR_BITS:
            return None
        rows = int(found.shape[1])
        data = np.asarray(found.data).view(np.uint8).reshape(rows, -1)
        values, scales = _super_groups(data) if type == "Q4_K" else _groups(data, type)
        return {
            "int4": self._ordered(tensor, values[:, ::2] | (values[:, 1::2] << 4)),
            "scales": self._ordered(tensor, scales),
        }

    def _ordered(self, tensor: str, array: Array) -> Array:
        """With the rows in the order of transformers."""
        kind = re.search(r"\.([qk])_proj\.", tensor)
        if not kind or self.config["model_type"] not in ("llama", "smollm3"):
            return array
        # llama.cpp has the two values of a pair, which turn together, side by side.
        heads = self._heads["qk".index(kind[1])]
        halves = array.reshape(heads, -1, 2, *array.shape[1:])
        return halves.swapaxes(1, 2).reshape(array.shape)


def _groups(data: Array, type: str) -> tuple[Array, Array]:
    """The values of Q4_0 or Q4_1, [rows, columns], and the scale and lowest value of each group."""
    front = 2 if type == "Q4_0" else 4  # bytes
    blocks = data.reshape(len(data), -1, front + _GROUP // 2)
    scales = np.ascontiguousarray(blocks[..., :front]).view(np.float16)
    if front == 2:  # the lowest value is -8 times the scale
        scales = np.concatenate([scales, -8 * scales], axis=2)
    pairs = blocks[..., front:]
    values = np.concatenate([pairs & 15, pairs >> 4], axis=2)
    return values.reshape(len(data), -1), scales


def _super_groups(data: Array) -> tuple[Array, Array]:
    """The same for Q4_K, whose scales are themselves in 6 bits, in blocks of 8 groups."""
    from gguf.quants import Q4_K

    blocks = data.reshape(-1, 16 + 4 * _GROUP)
    whole = np.ascontiguousarray(blocks[:, :4]).view(np.float16).astype(np.float32)
    scale, low = Q4_K.get_scale_min(np.ascontiguousarray(blocks[:, 4:16]))
    scales = np.stack([whole[:, :1] * scale, -whole[:, 1:] * low], axis=2)
    pairs = blocks[:, 16:].reshape(-1, 4, 1, _GROUP)
    values = np.concatenate([pairs & 15, pairs >> 4], axis=2)
    return values.reshape(len(data), -1), scales.astype(np.float16).reshape(len(data), -1, 2)


def names_of_parts(name: str) -> list[str]:
    """The names of all files of a model, of which this is one."""
    found = _PART.fullmatch(name)
    if found is None:
        return [name]
    begin, _, count = found.groups()
    return [f"{begin}-{number:05}-of-{count}.gguf" for number in range(1, int(count) + 1)]


def _parts(path: Path) -> list[Path]:
    parts = [path.with_name(name) for name in names_of_parts(path.name)]
    if missing := [part.name for part in parts if not part.exists()]:
        raise UsageError(f"{path} is a part of a model, and {missing[0]} is not beside it")
    return parts


def _opened(path: Path) -> GGUFReader:
    from gguf import GGUFReader

    try:
        return GGUFReader(path)
    except Exception as error:  # the library raises anything for a damaged file
        raise UsageError(f"{path} cannot be read ({error}): is the download complete?") from None


def _name(tensor: str) -> str:
    stem, _, kind = tensor.removeprefix("model.").rpartition(".")
    layer = _LAYER.fullmatch(stem)
    if layer:
        return f"blk.{layer[1]}.{_NAMES.get(layer[2], layer[2])}.{kind}"
    return f"{_NAMES.get(stem, stem)}.{kind}"


def _value(reader: GGUFReader, key: str, default: Any = None) -> Any:
    found = reader.get_field(key)
    return default if found is None else found.contents()


def _config(reader: GGUFReader, tensors: dict[str, Any]) -> dict[str, Any]:
    """What transformers' config.json would say."""
    kind = _value(reader, "general.architecture")
    if kind not in _ARCHITECTURES:
        raise SpecError(
            f"GGUF files of the architecture {kind!r} are not supported: "
            f"{', '.join(_ARCHITECTURES)} are"
        )

    def of(key: str, default: Any = None) -> Any:
        found = _value(reader, f"{kind}.{key}", default)
        if found is None:
            raise SpecError(f"this GGUF file has no {kind}.{key}: is it damaged?")
        return found

    if of("expert_count", 0):
        raise SpecError("mixtures of experts are not supported")
    heads, width = int(of("attention.head_count")), int(of("embedding_length"))
    head_dim = int(of("attention.key_length", width // heads))
    for key, usual in (
        *((key, 0) for key in _STRANGE),
        ("rope.dimension_count", head_dim),
        ("attention.value_length", head_dim),
    ):
        if of(key, usual) != usual:
            raise SpecError(
                f"{kind}.{key}={of(key)} of this GGUF file is not supported: use a model without it"
            )
    theta = float(of("rope.freq_base", 10_000.0))
    config = {
        "model_type": kind,
        "architectures": [f"{_ARCHITECTURES[kind]}ForCausalLM"],
        "hidden_size": width,
        "intermediate_size": int(of("feed_forward_length")),
        "num_hidden_layers": int(of("block_count")),
        "num_attention_heads": heads,
        "num_key_value_heads": int(of("attention.head_count_kv", heads)),
        "head_dim": head_dim,
        "rms_norm_eps": float(of("attention.layer_norm_rms_epsilon", 1e-6)),
        "rope_theta": theta,
        "max_position_embeddings": int(of("context_length")),
        "vocab_size": int(tensors["token_embd.weight"].shape[1]),
        "tie_word_embeddings": "output.weight" not in tensors,
        "attention_bias": kind == "llama" and "blk.0.attn_q.bias" in tensors,
        "is_causal": bool(of("attention.causal", True)),
        "hidden_act": "silu",
        "bos_token_id": _value(reader, "tokenizer.ggml.bos_token_id"),
        "eos_token_id": _value(reader, "tokenizer.ggml.eos_token_id"),
    }
    scaling = of("rope.scaling.type", "none")
    if scaling == "linear":
        factor = float(of("rope.scaling.factor", 1.0))
        config["rope_scaling"] = {"rope_type": "linear", "factor": factor}
    elif scaling != "none":
        raise SpecError(
            f"positions of the type {scaling!r} are not supported in GGUF files: use the "
            "checkpoint's directory"
        )
    if "rope_freqs.weight" in tensors:
        slower = np.asarray(tensors["rope_freqs.weight"].data, np.float64).flatten()
        config["rope_scaling"] = _stretched(slower, theta, head_dim)
    return config


def _stretched(slower: Array, theta: float, head_dim: int) -> dict[str, Any]:
    """How Llama 3.1 and later came to longer texts.

    GGUF has only the result: by how much slower each pair of values turns. So the settings that all
    these models have must give the same.
    """
    factor, low, high, length = float(slower.max()), 1.0, 4.0, 8192
    waves = 2 * math.pi * theta ** (np.arange(0, head_dim, 2) / head_dim)
    share = ((length / waves - low) / (high - low)).clip(0, 1)
    if slower.shape != waves.shape or not np.allclose(
        slower, 1 / ((1 - share) / factor + share), rtol=1e-3
    ):
        raise SpecError(
            "the positions of this GGUF file are scaled in a way that it does not describe: use "
            "the checkpoint's directory instead"
        )
    return {
        "rope_type": "llama3",
        "factor": factor,
        "low_freq_factor": low,
        "high_freq_factor": high,
        "original_max_position_embeddings": length,
    }
