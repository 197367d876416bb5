"""Exports tell other programs the model's class, its tokens, its prompts, and where replies end."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from exports import export
from tokenizer_files import KINDS, TEMPLATE, files, gemma3_tokenizer
from tuned_models import merged, tuned_with

from p2pnet.language.export.modelfile import write_modelfile
from p2pnet.language.export.text_files import (
    adapter_files,
    exported_config,
    with_end_tokens,
)
from p2pnet.language.models.config_json import CAUSAL_LM_CLASSES, ENCODERS
from p2pnet.language.models.families import FAMILIES, text_part
from p2pnet.language.text.tokenizer import PretrainedTokenizer

CHATML = (
    "{{ bos_token }}{% if messages[0].role != 'system' %}<u>system\nBe \"kind\".</a>{% endif %}"
    "{% for m in messages %}<u>{{ m.role }}\n{{ m.content }}</a>{% endfor %}"
    "{% if add_generation_prompt %}<u>assistant\n{% endif %}"
)


def test_classes_are_those_of_transformers() -> None:
    from transformers.models.auto.modeling_auto import MODEL_FOR_CAUSAL_LM_MAPPING_NAMES

    wanted = {name: MODEL_FOR_CAUSAL_LM_MAPPING_NAMES[name] for name in {*FAMILIES} - {*ENCODERS}}
    assert wanted == CAUSAL_LM_CLASSES


@pytest.mark.parametrize(
    ("family", "text", "wanted"),
    [
        ("gemma3", {}, {"architectures": ["Gemma3ForCausalLM"], "head_dim": 256}),
        ("gemma3", {"head_dim": 128}, {"head_dim": 128}),
        ("qwen3_vl", {}, {"architectures": ["Qwen3ForCausalLM"]}),
        ("qwen3_5", {"mtp_num_hidden_layers": 1}, {"mtp_num_hidden_layers": 0}),
    ],
)
def test_config_describes_only_the_text_model(family: str, text: Any, wanted: Any) -> None:
    config = exported_config(text_part({"model_type": family, "text_config": text}), "float32")
    assert {key: config[key] for key in wanted} == wanted


def test_directory_and_adapter_end_replies_like_the_template(tmp_path: Path) -> None:
    from transformers import AutoTokenizer, GenerationConfig

    tuned = tuned_with(tmp_path / "model", "llama", KINDS["GPT-2"]())
    tuned.write(tmp_path / "adapter")
    for path in (merged(tuned, tmp_path / "merged"), tmp_path / "adapter"):
        assert GenerationConfig.from_pretrained(path).eos_token_id == [2, 5]
        tokenizer = AutoTokenizer.from_pretrained(path)
        assert (tokenizer.eos_token, tokenizer.chat_template) == ("</a>", TEMPLATE)
        assert not (path / "tokenizer.model").exists()


def test_a_new_generation_config_keeps_the_other_ids_and_the_prompts() -> None:
    given = files(KINDS["GPT-2"](), chat_template="{{ eos_token }}" + TEMPLATE)
    found = with_end_tokens(given, PretrainedTokenizer(given))
    generation = json.loads(found.pop("generation_config.json"))
    assert (generation, found) == ({"bos_token_id": 1, "eos_token_id": [2, 5]}, given)


def test_files_that_list_all_end_tokens_are_unchanged() -> None:
    given = files(KINDS["GPT-2"]()) | {"generation_config.json": '{"eos_token_id": [5, 2]}'}
    assert with_end_tokens(given, PretrainedTokenizer(given)) == given


def test_an_adapter_has_no_tokenizer_for_which_peft_would_resize_the_model() -> None:
    given = files(KINDS["GPT-2"]()) | {"config.json": '{"model_type": "llama", "vocab_size": 9}'}
    assert list(adapter_files(given)) == ["generation_config.json"]


def test_sentencepiece_model_is_rebuilt(tmp_path: Path) -> None:
    from transformers.utils import sentencepiece_model_pb2_new as schema

    tuned = tuned_with(tmp_path / "model", "gemma3", tokenizer := gemma3_tokenizer())
    content = (merged(tuned, tmp_path / "merged") / "tokenizer.model").read_bytes()
    model = vars(schema)["ModelProto"].FromString(content)
    assert {piece.piece: id for id, piece in enumerate(model.pieces)} == tokenizer.get_vocab()
    assert [piece.type for piece in model.pieces[:2]] == [2, 3]  # unknown, control
    assert max(model.pieces, key=lambda piece: piece.score).piece == "\u2581" * 4  # the first merge
    assert (model.trainer_spec.byte_fallback, model.trainer_spec.model_type) == (True, 2)
    assert not model.normalizer_spec.add_dummy_prefix


def test_modelfile_has_the_default_system_prompt_and_sampling(tmp_path: Path) -> None:
    tuned = tuned_with(tmp_path / "model", "llama", KINDS["GPT-2"]())
    given = {"chat_template.jinja": CHATML, "generation_config.json": '{"temperature": 0.25}'}
    written = export(
        tmp_path / "a.gguf", tuned.graph, tuned.states, {**tuned.checkpoint.files, **given}
    )
    assert written.modelfile == tmp_path / "a.gguf.Modelfile"
    lines = written.modelfile.read_text().splitlines()
    assert (lines[0], lines[-1]) == ('FROM "./a.gguf"', "PARAMETER temperature 0.25")
    assert "PARAMETER repeat_penalty 1" in lines
    assert lines[2] == r'{{- else }}{{ "<u>system\nBe \"kind\".</a><u>user\n" }}'  # without <s>


@pytest.mark.parametrize(
    "template",
    [
        "{{ messages[-1].content }}",
        "{% for m in messages %}{{ loop.index }}. {{ m.content }}{% endfor %}",
    ],
)
def test_a_template_that_cannot_be_translated_is_reported(
    template: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    assert not write_modelfile(tmp_path / "a.gguf", files(KINDS["GPT-2"](), chat_template=template))
    assert "Ollama may use other prompts: the chat template" in caplog.text
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("date", "is_current"),
    [
        ("strftime_now('%d %b %Y')", True),
        ("strftime_now('%A, %H:%M')", False),
        ("strftime_now('%Y') | int - 1", False),
    ],
)
def test_the_date_stays_current_or_is_reported(
    date: str, is_current: bool, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    given = files(KINDS["GPT-2"](), chat_template=CHATML.replace("kind", "{{ " + date + " }}"))
    path = write_modelfile(tmp_path / "a.gguf", given)
    assert path
    assert "p2pnetdate" not in path.read_text()
    assert ("currentDate" in path.read_text()) == is_current
    assert ("cannot write the date" in caplog.text) != is_current


def test_prompts_that_ollama_changes_are_reported(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    given = files(KINDS["GPT-2"](), chat_template=TEMPLATE.removeprefix("{{ bos_token }}"))
    write_modelfile(tmp_path / "a.gguf", given)
    assert "Ollama begins prompts with a BOS token" in caplog.text
    write_modelfile(tmp_path / "b.gguf", given | {"config.json": '{"model_type": "gemma4_text"}'})
    assert "Ollama uses Gemma 4's own chat template" in caplog.text


def test_an_edited_modelfile_is_kept(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    model, given = tmp_path / "a.gguf", files(KINDS["GPT-2"]())
    path = write_modelfile(model, given)
    assert path
    assert write_modelfile(model, given) == path
    path.write_text("mine")
    assert not write_modelfile(model, given)
    assert path.read_text() == "mine"
    assert "another file has that name" in caplog.text


def test_all_layers_of_an_adapter_have_the_rank_that_its_config_names(tmp_path: Path) -> None:
    from safetensors.numpy import load_file

    tuned_with(tmp_path / "model", "phi3", KINDS["GPT-2"]()).write(path := tmp_path / "adapter")
    config = json.loads((path / "adapter_config.json").read_text())
    assert (config["r"], config["lora_alpha"], config["rank_pattern"]) == (9, 15, {})
    tensors = load_file(path / "adapter_model.safetensors")
    assert {len(tensors[name]) for name in tensors if "lora_A" in name} == {9}
