"""The published language models that are measured, or stand-ins that need no download."""

from __future__ import annotations

import itertools
import json
from pathlib import Path
from typing import Any

import numpy as np
from tokenizers import Tokenizer, decoders, models, pre_tokenizers

from benchmarks.processes import Skipped
from benchmarks.runtime.results import Run
from p2pnet.errors import UsageError
from p2pnet.language.checkpoints.hub import download

SMOL = "HuggingFaceTB/SmolLM2-135M-Instruct"
SMOL_LARGE = "HuggingFaceTB/SmolLM2-1.7B-Instruct"
GPT2, DISTILGPT2 = "openai-community/gpt2", "distilbert/distilgpt2"
LLAMA_8B, LLAMA_1B, LLAMA_20M, TINY = "8b", "1b", "20m", "tiny"  # only stand-ins
NARROW, SHALLOW = "narrow", "shallow"  # likewise

# Stand-ins have the published shapes, on which the rows' memory limits depend.
_LLAMA = {
    "model_type": "llama", "vocab_size": 49152, "hidden_size": 576, "intermediate_size": 1536,
    "num_hidden_layers": 30, "num_attention_heads": 9, "num_key_value_heads": 3,
    "max_position_embeddings": 8192, "rms_norm_eps": 1e-5, "rope_theta": 100000.0,
    "tie_word_embeddings": True, "hidden_act": "silu", "dtype": "bfloat16",
}  # fmt: skip
_GPT2 = {"model_type": "gpt2", "vocab_size": 50257, "dtype": "float32"}


def _llama(vocabulary: int, width: int, hidden: int, layers: int, *heads: int) -> dict[str, Any]:
    keys = ("vocab_size", "hidden_size", "intermediate_size", "num_hidden_layers")
    keys_of_heads = ("num_attention_heads", "num_key_value_heads")
    sizes = (vocabulary, width, hidden, layers, *heads)
    return _LLAMA | dict(zip((*keys, *keys_of_heads), sizes, strict=True))


CONFIGS: dict[str, dict[str, Any]] = {
    SMOL: _LLAMA,
    SMOL_LARGE: _llama(49152, 2048, 8192, 24, 32, 32),
    GPT2: _GPT2,
    DISTILGPT2: {**_GPT2, "n_layer": 6},
    LLAMA_8B: _llama(128256, 4096, 14336, 32, 32, 8) | {"tie_word_embeddings": False},
    LLAMA_1B: _llama(128256, 2048, 8192, 16, 32, 8),
    LLAMA_20M: _llama(49152, 256, 1024, 8, 4, 2),
    NARROW: _llama(257, 64, 64, 30, 4, 4),
    SHALLOW: _llama(257, 512, 512, 2, 4, 4),
    TINY: _llama(512, 64, 128, 3, 4, 2),
}
_END = "<|endoftext|>"


def checkpoint(name: str, directory: Path, run: Run) -> str:
    """Returns a model's directory; for a smoke run or `random_weights`, that of a stand-in.

    Raises:
        processes.Skipped: the model cannot be downloaded.
    """
    if run.smoke or run.random_weights:
        return str(stand_in(name, directory))
    try:
        return str(download(name))
    except UsageError as error:
        raise Skipped(str(error)) from None


def stand_in(name: str, directory: Path) -> Path:
    """A checkpoint with random weights, which all rows share."""
    path = directory.parent / "models" / name
    if not path.exists():
        _write_stand_in(CONFIGS[name], path)
    return path


def stand_in_gguf(name: str, directory: Path) -> Path:
    """An untied Llama with random 4-bit weights, written one tensor at a time."""
    import gguf

    config, path = CONFIGS[name], directory / f"{name}.gguf"
    size, width, hidden = (
        config[key] for key in ("vocab_size", "hidden_size", "intermediate_size")
    )
    kv_width = width * config["num_key_value_heads"] // config["num_attention_heads"]
    writer = gguf.GGUFWriter(path, "llama")
    writer.add_context_length(config["max_position_embeddings"])
    writer.add_embedding_length(width)
    writer.add_block_count(config["num_hidden_layers"])
    writer.add_feed_forward_length(hidden)
    writer.add_head_count(config["num_attention_heads"])
    writer.add_head_count_kv(config["num_key_value_heads"])
    writer.add_layer_norm_rms_eps(config["rms_norm_eps"])
    words = json.loads(_tokenizer(size).to_str())["model"]
    writer.add_tokenizer_model("gpt2")
    writer.add_tokenizer_pre("smollm")
    writer.add_token_list([*words["vocab"], *(f"<{n}>" for n in range(len(words["vocab"]), size))])
    writer.add_token_merges([" ".join(pair) for pair in words["merges"]])
    writer.add_eos_token_id(0)
    block = {
        "attn_norm": (width,), "attn_q": (width, width), "attn_k": (kv_width, width),
        "attn_v": (kv_width, width), "attn_output": (width, width), "ffn_norm": (width,),
        "ffn_gate": (hidden, width), "ffn_up": (hidden, width), "ffn_down": (width, hidden),
    }  # fmt: skip
    shapes = {"token_embd": (size, width), "output_norm": (width,), "output": (size, width)}
    for number in range(config["num_hidden_layers"]):
        shapes |= {f"blk.{number}.{layer}": shape for layer, shape in block.items()}
    for layer, shape in shapes.items():
        kind = gguf.GGMLQuantizationType["F32" if len(shape) == 1 else "Q4_1"]
        size_bytes = int(np.prod(gguf.quant_shape_to_byte_shape(shape, kind)))
        writer.add_tensor_info(f"{layer}.weight", shape, np.dtype(np.float32), size_bytes, kind)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_ti_data_to_file()
    random = np.random.default_rng(0)
    for shape in shapes.values():
        if len(shape) == 1:
            writer.write_tensor_data(random.uniform(0.9, 1.1, shape).astype(np.float32))
            continue
        groups = random.integers(1 << 32, size=(shape[0] * shape[1] // 32, 5), dtype=np.uint32)
        groups[:, 0] = np.array([0.004, -0.03], np.float16).view(np.uint32)  # scale and minimum
        writer.write_tensor_data(groups)
    writer.close()
    return path


def _write_stand_in(config: dict[str, Any], path: Path) -> None:
    import torch
    from transformers import AutoConfig, AutoModelForCausalLM
    from transformers.utils.logging import disable_progress_bar

    disable_progress_bar()
    torch.manual_seed(0)
    config = {**config, "bos_token_id": 0, "eos_token_id": 0}
    AutoModelForCausalLM.from_config(AutoConfig.for_model(**config)).save_pretrained(path)
    saved = json.loads((path / "config.json").read_text())
    (path / "config.json").write_text(json.dumps(saved | config))
    write_tokenizer(config["vocab_size"], path)


def write_tokenizer(size: int, path: Path) -> None:
    """Writes a tokenizer into a model's directory. With 257 tokens, each byte is one."""
    _tokenizer(size).save(str(path / "tokenizer.json"))
    template = "{% for message in messages %}{{ message['content'] }}{% endfor %}"
    settings = {"eos_token": _END, "chat_template": template}
    (path / "tokenizer_config.json").write_text(json.dumps(settings))


def _tokenizer(size: int) -> Tokenizer:
    """Byte-level BPE whose tokens are single bytes and pairs of them."""
    letters = sorted(pre_tokenizers.ByteLevel.alphabet())
    merges = list(itertools.product(letters, repeat=2))[: size - len(letters) - 1]
    tokens = [_END, *letters, *map("".join, merges)]
    tokenizer = Tokenizer(models.BPE({token: n for n, token in enumerate(tokens)}, merges))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    tokenizer.add_special_tokens([_END])
    return tokenizer
