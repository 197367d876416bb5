"""Checkpoints and model cards to export."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from exports import export
from model_families import LLAMA3, LONGROPE, MINISTRAL_ROPE, MODELS, saved
from tokenizer_files import KINDS, files
from tokenizers import normalizers

from p2pnet.community.releases.model_card import ModelCard, TrainingSummary
from p2pnet.language.checkpoints.checkpoint import open_checkpoint
from p2pnet.language.export.provenance import Provenance
from p2pnet.language.import_export import States, network_of
from p2pnet.language.text.tokenizer import PretrainedTokenizer

FILES = {"config.json": '{"_name_or_path": "ann/tiny"}'}
SIZES = {"vocab_size": 384, "intermediate_size": 64}
# Settings without a GGUF key have the values of the published models.
CHANGES: dict[str, dict[str, Any]] = {
    "llama 3": {
        "rope_parameters": LLAMA3 | {"original_max_position_embeddings": 8192, "rope_theta": 5e5}
    },
    "mistral": {"sliding_window": 48},
    "ministral3": {"rope_parameters": MINISTRAL_ROPE, "max_position_embeddings": 64},
    "qwen2": {"use_sliding_window": False},
    "qwen3, a mixture": {"mlp_only_layers": []},
    "qwen3.5": {
        "linear_key_head_dim": 32,
        "linear_value_head_dim": 32,
        "linear_num_value_heads": 16,
    },
    "qwen3.5, a mixture": {"linear_key_head_dim": 12},
    "smollm3": {"no_rope_layer_interval": 4, "num_hidden_layers": 4},
    "phi3": {"sliding_window": None},
    "gemma4 E2B": {"vocab_size_per_layer_input": SIZES["vocab_size"], "num_kv_shared_layers": 2},
}
FAMILIES = {
    name: (kind, {**settings, **SIZES, **CHANGES.get(name, {})})
    for name, (kind, settings) in (MODELS | {"longrope": ("phi3", LONGROPE)}).items()
}


def card_with(text: str, provenance: Provenance) -> str:
    data = [{"id": None, "name": text, "license": None, "source": "hf://datasets/ann/facts#a=b"}]
    people = [{"peer_id": "peer", "name": text, "samples": 8, "steps": 1, "replays": 2}]
    training = TrainingSummary(4, {}, [{"reward": text}], data, True, {"loss": 1.5}, people, "No.")
    return ModelCard(text, provenance, True, "d" * 64, text, training=training).text()


def checkpoint(path: Path, kind: str, settings: dict[str, Any], tokenizer: Any = None) -> Path:
    saved(path, kind, settings)
    usual = KINDS["Mistral" if kind.startswith("gemma") else "GPT-2"]
    tokenizer = tokenizer or usual()
    if kind.startswith("gemma"):  # it adds no space in front
        tokenizer.normalizer, tokenizer.pre_tokenizer = normalizers.Replace(" ", "\u2581"), None
    for name, text in files(tokenizer).items():
        if name != "config.json":
            (path / name).write_text(text)
    return path


def as_gguf(model: Path, weights: str = "", imported_as: str = "") -> Path:
    found, path = open_checkpoint(model), model.with_name(f"{model.stem}-{weights}.gguf")
    graph, plan = network_of(found, "lm", weights=imported_as)
    export(path, graph, States(graph, found, plan), found.files, weights)
    return path


def printable(tokenizer: PretrainedTokenizer, token: int) -> bool:
    text = tokenizer.words()[token : token + 1]
    return bool(text and text[0] and text[0].isascii() and text[0].decode().isprintable())


def exported(model: Path, provenance: Provenance, name: str) -> Path:
    found, path = open_checkpoint(model), model.with_name(name)
    graph, plan = network_of(found, "lm")
    export(path, graph, States(graph, found, plan), provenance.added_to(found.files))
    return path
