"""The published language models that are measured, or stand-ins that need no download."""

from __future__ import annotations

import itertools
import json
from pathlib import Path
from typing import Any

from tokenizers import Tokenizer, decoders, models, pre_tokenizers

from benchmarks.processes import Skipped
from benchmarks.runtime.results import Run
from p2pnet.errors import UsageError
from p2pnet.features.language.checkpoints.hub import download

SMOL = "HuggingFaceTB/SmolLM2-135M-Instruct"
SMOL_LARGE = "HuggingFaceTB/SmolLM2-1.7B-Instruct"
GPT2, DISTILGPT2 = "openai-community/gpt2", "distilbert/distilgpt2"

# Stand-ins have the published shapes, on which the rows' memory limits depend.
_LLAMA = {
    "model_type": "llama", "vocab_size": 49152, "hidden_size": 576, "intermediate_size": 1536,
    "num_hidden_layers": 30, "num_attention_heads": 9, "num_key_value_heads": 3,
    "max_position_embeddings": 8192, "rms_norm_eps": 1e-5, "rope_theta": 100000.0,
    "tie_word_embeddings": True, "hidden_act": "silu", "dtype": "bfloat16",
}  # fmt: skip
_GPT2 = {"model_type": "gpt2", "vocab_size": 50257, "dtype": "float32"}
_CONFIGS: dict[str, dict[str, Any]] = {
    SMOL: _LLAMA,
    GPT2: _GPT2,
    DISTILGPT2: {**_GPT2, "n_layer": 6},
}
_END = "<|endoftext|>"


def checkpoint(name: str, directory: Path, run: Run) -> str:
    """Returns a model's directory. A smoke run creates a stand-in with random weights.

    Raises:
        processes.Skipped: the model cannot be downloaded.
    """
    if run.smoke:
        path = directory.parent / "models" / name
        if not path.exists():
            _write_stand_in(_CONFIGS[name], path)
        return str(path)
    try:
        return str(download(name))
    except UsageError as error:
        raise Skipped(str(error)) from None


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
    _tokenizer(config["vocab_size"]).save(str(path / "tokenizer.json"))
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
