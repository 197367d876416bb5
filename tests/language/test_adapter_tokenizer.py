"""An imported adapter has the tokenizer and the generation config of its directory."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from record_samples import user
from scripted_model import END, TEMPLATE, config, tokenizer_files

from p2pnet.errors import SpecError
from p2pnet.language.adapter_tokenizer import with_tokenizer_of
from p2pnet.language.export.text_files import adapter_files
from p2pnet.language.text.tokenizer import PretrainedTokenizer

SETTINGS, GENERATION = "tokenizer_config.json", "generation_config.json"
WRITES_EOS = TEMPLATE.replace(END, "{{ eos_token }}")
BASE = tokenizer_files() | {
    "config.json": json.dumps(config(vocab_size=260)),
    SETTINGS: json.dumps({"eos_token": "<|endoftext|>", "chat_template": WRITES_EOS}),
    GENERATION: json.dumps({"eos_token_id": 256, "p2pnet_guesser": "small", "num_beams": 2}),
}


def imported(path: Path, files: dict[str, Any], base: dict[str, str] = BASE) -> dict[str, str]:
    for name, content in files.items():
        (path / name).write_text(content if isinstance(content, str) else json.dumps(content))
    return with_tokenizer_of(base, path)


def with_tokens(*added: str) -> str:
    model, _ = PretrainedTokenizer(BASE).definition()
    model.add_special_tokens(list(added))
    return str(model.to_str())


@pytest.mark.parametrize(
    ("files", "end"),
    [
        ({SETTINGS: {"eos_token": END}}, END),
        ({"tokenizer.json": with_tokens("<|eot|>")}, "<|endoftext|>"),
        ({"special_tokens_map.json": {"eos_token": {"content": END}}}, END),
        ({SETTINGS: {"eos_token": "<|eot|>"}, "tokenizer.json": with_tokens("<|eot|>")}, "<|eot|>"),
    ],
)
def test_its_end_token_ends_turns(files: dict[str, Any], end: str, tmp_path: Path) -> None:
    tokenizer = PretrainedTokenizer(imported(tmp_path, files))
    assert tokenizer.render([user("Hi")]) == f"<|im_start|>user\nHi{end}\n<|im_start|>assistant\n"
    assert tokenizer.ends == {256, *tokenizer.encode_rendered(end)}


def test_its_generation_config_is_used(tmp_path: Path) -> None:
    given = {"eos_token_id": 257, "top_k": 5, "suppress_tokens": [3], "p2pnet_guesser": "other"}
    tokenizer = PretrainedTokenizer(imported(tmp_path, {GENERATION: given}))
    assert (tokenizer.advice, tokenizer.suppressed) == ({"top_k": 5}, (3,))
    assert (tokenizer.ends, tokenizer.draft_model) == ({256, 257}, "small")


@pytest.mark.parametrize("template", [WRITES_EOS, TEMPLATE], ids=["eos", "another end"])
def test_an_exported_adapter_shares_its_models_files(template: str, tmp_path: Path) -> None:
    base = BASE | {"chat_template.jinja": template}
    assert imported(tmp_path, adapter_files(base), base) == base


def test_paths_of_its_authors_machine_are_not_stored(tmp_path: Path) -> None:
    files = imported(tmp_path, {SETTINGS: {"eos_token": END, "name_or_path": "/home/ann/model"}})
    assert "/home/ann" not in json.dumps(files)


@pytest.mark.parametrize(
    ("files", "message"),
    [
        ({GENERATION: {"typical_p": 0.5}}, "sets typical_p=0.5"),
        ({SETTINGS: {"eos_token": "<|new|>"}}, r"eos_token '<\|new\|>' is not in the vocabulary"),
        ({"tokenizer.json": with_tokens("<a>", "<b>")}, "261 tokens, but .* embeddings for 260"),
    ],
)
def test_what_cannot_be_applied_is_refused(
    files: dict[str, Any], message: str, tmp_path: Path
) -> None:
    with pytest.raises(SpecError, match=message):
        imported(tmp_path, files)
