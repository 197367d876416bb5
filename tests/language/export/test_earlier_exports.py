"""Exports of earlier versions still verify against a fresh export, and altered ones do not."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from exports import export
from gguf import TokenType
from safetensors.numpy import load_file, save_file
from tokenizer_files import KINDS
from tuned_models import Tuned, merged, tuned_with

from p2pnet.api.community.release_files import difference
from p2pnet.language.export import gguf_architecture, gguf_writer
from p2pnet.language.export.gguf_vocabulary import vocabulary_of


@pytest.fixture(scope="module")
def tuned(tmp_path_factory: pytest.TempPathFactory) -> Tuned:
    tokenizer = KINDS["Llama 2"]()
    tokenizer.add_special_tokens(["<|tool_call>"])
    made = tuned_with(tmp_path_factory.mktemp("model"), "phi3", tokenizer)
    made.checkpoint.files["generation_config.json"] = '{"eos_token_id": 2, "top_k": 5}'
    return made


def compared(tuned: Tuned, given: Path, fresh: Path) -> str:
    return difference(given, fresh, tuned.graph.name, tuned.checkpoint.files)


def edit(path: Path, **changes: Any) -> None:
    path.write_text(json.dumps(json.loads(path.read_text()) | changes))


def test_a_directory_with_the_network_s_own_files(tuned: Tuned, tmp_path: Path) -> None:
    old, fresh = merged(tuned, tmp_path / "old"), merged(tuned, tmp_path / "fresh")
    (old / "tokenizer.model").unlink()
    edit(old / "config.json", architectures=None)
    for name in ("generation_config.json", "tokenizer_config.json"):
        (old / name).write_text(tuned.checkpoint.files[name])
    assert compared(tuned, old, fresh) == ""
    edit(old / "tokenizer_config.json", chat_template="other")
    assert compared(tuned, old, fresh) == "tokenizer_config.json differs"
    (old / "generation_config.json").unlink()
    assert compared(tuned, old, fresh) == "it lacks generation_config.json"


def test_an_unpadded_adapter_without_a_tokenizer(tuned: Tuned, tmp_path: Path) -> None:
    tuned.write(old := tmp_path / "old")
    tuned.write(fresh := tmp_path / "fresh")
    (old / "generation_config.json").unlink()
    assert compared(tuned, old, fresh) == "it lacks generation_config.json"
    for path in list(old.glob("tokenizer*")):
        path.unlink()
    ranks, tensors = {"qkv_proj": 9, "gate_up_proj": 6}, {}
    for name, tensor in load_file(weights := old / "adapter_model.safetensors").items():
        rank = ranks.get(name.split(".")[-3], 3)
        tensors[name] = (tensor[:rank] if "lora_A" in name else tensor[:, :rank]).copy()
    save_file(tensors, weights)
    alphas, config = {"qkv_proj": 15.0, "gate_up_proj": 10.0}, old / "adapter_config.json"
    edit(config, r=3, lora_alpha=5.0, rank_pattern=ranks, alpha_pattern=alphas)
    assert compared(tuned, old, fresh) == ""
    edit(config, lora_alpha=6.0)
    assert compared(tuned, old, fresh)
    edit(config, lora_alpha=5.0)
    save_file(tensors | {name: tensors[name] * 2}, weights)
    assert compared(tuned, old, fresh)


@pytest.mark.parametrize(
    ("alter", "is_same"),
    [
        (lambda values: None, True),
        (lambda values: values.update({"tokenizer.chat_template": "other"}), False),
        (lambda values: values.update({"tokenizer.ggml.eot_token_id": 9}), False),
        (lambda values: values["tokenizer.ggml.tokens"].reverse(), False),
    ],
)
@pytest.mark.more
def test_a_gguf_file_with_less_metadata(
    alter: Callable[[Any], None], is_same: bool, tuned: Tuned, tmp_path: Path
) -> None:
    def earlier(*arguments: Any) -> Any:
        values = vocabulary_of(*arguments)
        del values["general.sampling.top_k"], values["tokenizer.ggml.eos_token_ids"]
        call = values["tokenizer.ggml.tokens"].index("<|tool_call>")
        values["tokenizer.ggml.token_type"][call] = int(TokenType.CONTROL)
        alter(values)
        return values

    model = tuned.graph, tuned.states, tuned.checkpoint.files
    export(fresh := tmp_path / "fresh.gguf", *model)
    with mock.patch.object(gguf_writer, "vocabulary_of", earlier):
        export(old := tmp_path / "old.gguf", *model)
    assert (compared(tuned, old, fresh) == "") == is_same
    old.write_bytes(old.read_bytes()[:-4] + b"1234")
    assert compared(tuned, old, fresh) == "its contents differ"


def test_a_gguf_file_without_ollama_s_keys(tmp_path: Path) -> None:
    tuned = tuned_with(tmp_path / "model", "ministral3", KINDS["GPT-2"]())
    fresh = merged(tuned, tmp_path / "fresh.gguf")
    assert b"mistral3.rope.scaling.mscale_all_dim" in fresh.read_bytes()
    with mock.patch.object(gguf_architecture, "ollama_values", return_value={}):
        old = merged(tuned, tmp_path / "old.gguf")
    assert compared(tuned, old, fresh) == ""
