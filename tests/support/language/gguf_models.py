"""Tiny models as GGUF files, and a look into the Hub's cache."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import gguf
import gguf_files
import huggingface_hub
import numpy as np
import torch
from gguf import GGMLQuantizationType as Type
from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers

TEXT = "The quick brown fox isn't 42 years old; größer als 7 Bäume!\n\n  Ja?"
TEMPLATE = "{% for m in messages %}<s>{{ m.role }}\n{{ m.content }}</s>{% endfor %}<s>assistant\n"


def trained() -> Tokenizer:
    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    trainer = trainers.BpeTrainer(
        vocab_size=300,
        special_tokens=["<s>", "</s>"],
        initial_alphabet=pre_tokenizers.ByteLevel.alphabet(),
        show_progress=False,
    )
    tokenizer.train_from_iterator([TEXT] * 9, trainer)
    return tokenizer


def written(path: Path, model: torch.nn.Module, tokenizer: Tokenizer, **changes: Any) -> None:
    """Writes a model as GGUF; `quantised` gives 4-bit matrices, and `parts` shards."""
    quantised = changes.pop("quantised", None)
    family = model.config.model_type  # type: ignore[union-attr]
    own = gguf_files.ARCHITECTURES.get(family, family)
    architecture = changes.pop("architecture", own)
    writer = gguf.GGUFWriter(path, architecture, split_max_tensors=changes.pop("parts", 0))
    for key, value in (gguf_files.metadata(model, own) | changes.pop("metadata", {})).items():
        writer.add_key_value(f"{architecture}.{key}", value, gguf.GGUFValueType.get_type(value))
    words = sorted(tokenizer.get_vocab().items(), key=lambda entry: entry[1])
    writer.add_tokenizer_model(changes.pop("model_type", "gpt2"))
    writer.add_tokenizer_pre("gpt-2")
    writer.add_token_list([word for word, _ in words])
    writer.add_token_types([3 if word in ("<s>", "</s>") else 1 for word, _ in words])
    merges = json.loads(tokenizer.to_str())["model"]["merges"]
    writer.add_token_merges([" ".join(merge) for merge in merges])
    writer.add_bos_token_id(0)
    writer.add_eos_token_id(1)
    if changes.pop("embeds", False):  # as Qwen3-Embedding
        writer.add_add_eos_token(True)
        writer.add_pooling_type(gguf.PoolingType.LAST)
    writer.add_chat_template(TEMPLATE)
    for name, array in [*gguf_files.tensors(model, own), *changes.pop("tensors", {}).items()]:
        if quantised == Type.Q4_K and array.ndim == 2:
            # like llama-quantize: more bits for the sensitive matrices
            type = Type.Q6_K if "attn_v" in name or "ffn_down" in name else quantised
            writer.add_tensor(name, _blocks(array.shape, type), raw_dtype=type)
        elif quantised and array.ndim > 1 and array.shape[-1] % 32 == 0 and "_inp" not in name:
            writer.add_tensor(name, gguf.quantize(array, quantised), raw_dtype=quantised)
        else:
            writer.add_tensor(name, array)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()


def _blocks(shape: tuple[int, int], type: Type) -> Any:
    """Random values in blocks of 256, with small scales."""
    size = gguf.GGML_QUANT_SIZES[type][1]
    rng = np.random.default_rng(shape)
    data = rng.integers(0, 256, (shape[0], shape[1] // 256, size), np.uint8)
    places = (0, 2) if type == Type.Q4_K else (size - 2,)
    for place in places:
        data[..., place : place + 2] = np.array([0.001], np.float16).view(np.uint8)
    return data.reshape(shape[0], -1)


def cached() -> list[str]:
    snapshots = Path(huggingface_hub.constants.HF_HUB_CACHE).glob("*/snapshots/*/**/*")
    return sorted(path.name for path in snapshots if path.is_file())
