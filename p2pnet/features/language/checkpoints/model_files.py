"""Reads and validates the text files of a checkpoint: configs, tokenizer and chat template."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path

from p2pnet.base.text import decode_text
from p2pnet.errors import MalformedError, SpecError, UsageError
from p2pnet.features.language.models.config_json import CONFIG, POOLING, parse_object
from p2pnet.features.language.models.families import design, text_part
from p2pnet.features.language.text.tokenizer import Published

TEMPLATE = "chat_template.jinja"
ADAPTER_CONFIG = "adapter_config.json"  # what a directory with low-rank changes of a model has
# Beside the weights; all of them text.
FILES = (
    CONFIG,
    "generation_config.json",
    "tokenizer.json",
    "tokenizer_config.json",
    "special_tokens_map.json",
    TEMPLATE,
    POOLING,
)
# Also read, but not kept with the network.
_INDEX, _TEMPLATES = "model.safetensors.index.json", "additional_chat_templates"
_MODULES, _PROMPTS = "modules.json", "config_sentence_transformers.json"
SMALL = (*FILES, _INDEX, f"{_TEMPLATES}/*.jinja", _MODULES, _PROMPTS, ADAPTER_CONFIG)
ELSEWHERE = ("consolidated", "adapter_model")  # begins files with weights that are not the model's
FILE_BYTES_MAX = 64 << 20
_SETTINGS = "tokenizer_config.json"


def small_files(path: Path) -> dict[str, str]:
    """What a checkpoint's directory has beside the weights, by name; raises UsageError."""
    found = {name: text for name in FILES if (text := _text(path / name)) is not None}
    if CONFIG not in found:
        if files := sorted(path.glob("*.gguf")):
            raise UsageError(f"{path} has GGUF files: give the one that you want, {files[0]}")
        if (path / ADAPTER_CONFIG).exists():
            raise UsageError(f"{path} is an adapter: say of which network, with --adapts NETWORK")
        raise UsageError(f"{path} has no {CONFIG}: give the directory of a whole checkpoint")
    _check_embedding(path)
    config = parse_object(CONFIG, found[CONFIG])
    if (part := text_part(config)) is not config:
        found[CONFIG] = json.dumps(part, indent=2)
    others = {
        it.stem: text
        for it in sorted((path / _TEMPLATES).glob("*.jinja"))
        if (text := _text(it)) is not None
    }
    if others:  # older versions have all templates in one file, which every peer knows
        settings = parse_object(_SETTINGS, found.get(_SETTINGS, "{}"))
        templates = {"default": found.pop(TEMPLATE, ""), **others}
        settings["chat_template"] = [
            {"name": name, "template": text} for name, text in templates.items() if text
        ]
        found[_SETTINGS] = json.dumps(settings, indent=2, ensure_ascii=False)
    return found


def listed_weights(path: Path) -> set[str]:
    """The files of the weights, where a checkpoint has several."""
    index = _text(path / _INDEX)
    named = parse_object("the index", index).get("weight_map") if index else None
    return {str(file) for file in named.values()} if isinstance(named, dict) else set()


def check_model(path: Path) -> None:
    """Checks what a checkpoint's directory has beside the weights.

    Raises:
        UsageError: there is no config.json.
        SpecError: names what is not supported.
    """
    check_files(small_files(path))


def check_files(files: Mapping[str, str]) -> None:
    """Raises SpecError for what is not supported in a checkpoint's small files."""
    design(parse_object(CONFIG, files[CONFIG]))
    Published(files).check()


def _check_embedding(path: Path) -> None:
    """Raises SpecError if sentence-transformers would do more than p2pnet to embed a text."""
    modules, usual = _text(path / _MODULES), _text(path / _PROMPTS)
    try:
        kinds = [str(it["type"]).rpartition(".")[2] for it in json.loads(modules or "[]")]
    except (ValueError, TypeError, KeyError, RecursionError):
        raise SpecError(f"{_MODULES} is damaged") from None
    if strange := [it for it in kinds if it not in ("Transformer", "Pooling", "Normalize")]:
        raise SpecError(
            f"the embeddings of this model go through a layer of the type {strange[0]}, which is "
            "not supported: use a model without it"
        )
    prompts = parse_object(_PROMPTS, usual or "{}")
    name = prompts.get("default_prompt_name")
    if name and (prompts.get("prompts") or {}).get(name):
        raise SpecError(
            f"this model puts a prompt in front of each text that it embeds ({name}), which is not "
            f"supported: set default_prompt_name in {_PROMPTS} to null, and send it with the texts"
        )


def _text(path: Path) -> str | None:
    try:
        if path.stat().st_size > FILE_BYTES_MAX:
            raise UsageError(f"{path} is larger than {FILE_BYTES_MAX >> 20} MiB")
        return decode_text(path.read_bytes())
    except FileNotFoundError:
        return None
    except MalformedError as error:
        raise UsageError(f"{path} cannot be used: {error}") from None
    except OSError as error:
        raise UsageError(f"{path} cannot be read: {error.strerror or error}") from None
