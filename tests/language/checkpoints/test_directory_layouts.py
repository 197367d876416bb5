"""Directories that transformers loads are imported as it loads them."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pytest
from model_families import MODELS, TOKENS, outputs, runner, saved
from safetensors.torch import load_file, save_file
from scripted_model import config

from p2pnet.errors import SpecError
from p2pnet.language.checkpoints.model_files import read_text_files, templates_in, weight_files

INDEX = "model.safetensors.index.json"


@pytest.mark.parametrize(
    ("shards", "wanted"),
    [
        (["model-1.safetensors", "model-2.safetensors"], ["model.safetensors"]),
        (["model.safetensors", "mtp.safetensors"], ["model.safetensors", "mtp.safetensors"]),
    ],
)
def test_an_index_counts_only_if_it_lists_the_single_file(
    shards: list[str], wanted: list[str], tmp_path: Path
) -> None:
    (tmp_path / INDEX).write_text(json.dumps({"weight_map": {name: name for name in shards}}))
    assert weight_files(tmp_path, ["model.safetensors", "mtp.safetensors"]) == wanted


@pytest.mark.parametrize(
    ("family", "embedding"),
    [("llama", "model.embed_tokens.weight"), ("gpt2", "transformer.wte.weight")],
)
def test_a_tied_weight_may_have_the_heads_name(family: str, embedding: str, tmp_path: Path) -> None:
    wanted = saved(tmp_path, *MODELS[family])(TOKENS).logits.detach().numpy()
    tensors = {name: t.clone() for name, t in load_file(tmp_path / "model.safetensors").items()}
    tensors["lm_head.weight"] = tensors.pop(embedding)
    save_file(tensors, tmp_path / "model.safetensors")
    np.testing.assert_allclose(outputs(runner(tmp_path), TOKENS), wanted, atol=1e-4)

    untied = json.loads((tmp_path / "config.json").read_text()) | {"tie_word_embeddings": False}
    (tmp_path / "config.json").write_text(json.dumps(untied))
    with pytest.raises(SpecError, match="the checkpoint lacks"):
        runner(tmp_path)


@pytest.mark.parametrize("name", ["chat_template.json", "processor_config.json"])
def test_a_processors_template_is_used_if_the_tokenizer_has_none(name: str, tmp_path: Path) -> None:
    (tmp_path / "config.json").write_text(json.dumps(config()))
    (tmp_path / name).write_text('{"chat_template": "processor"}')
    assert templates_in(read_text_files(tmp_path)) == "processor"
    (tmp_path / "tokenizer_config.json").write_text('{"chat_template": "tokenizer"}')
    assert templates_in(read_text_files(tmp_path)) == "tokenizer"
