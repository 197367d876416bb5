"""Reads and validates the text files of a checkpoint: configs, tokenizer and chat template."""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping
from pathlib import Path

from p2pnet.base.text import decode_text
from p2pnet.errors import MalformedError, SpecError, UsageError
from p2pnet.language.models.config_json import CONFIG, GENERATION, SETTINGS, parse_object
from p2pnet.language.models.config_rewrites import text_model
from p2pnet.language.models.families import design
from p2pnet.language.models.generation_keys import generation_config_in
from p2pnet.language.text.tokenizer import PretrainedTokenizer

TEMPLATE = "chat_template.jinja"
ADAPTER_CONFIG = "adapter_config.json"  # marks a directory as a LoRA adapter
ADAPTER_WEIGHTS = "adapter_model.safetensors"
# The text files that are stored with the network.
FILES = (*SETTINGS, "tokenizer.json", TEMPLATE)
# These are read too, but not stored.
_INDEX, _TEMPLATES = "model.safetensors.index.json", "additional_chat_templates"
_MODULES, _PROMPTS = "modules.json", "config_sentence_transformers.json"
_PROCESSOR_FILES = ("chat_template.json", "processor_config.json")
TEXT_FILE_PATTERNS = (
    *FILES, _INDEX, f"{_TEMPLATES}/*.jinja", *_PROCESSOR_FILES, _MODULES, _PROMPTS, ADAPTER_CONFIG,
)  # fmt: skip
_WEIGHTS = "model.safetensors"
_IGNORED_WEIGHTS = ("consolidated", "adapter_model")  # prefixes of weight files to ignore
SMALL_FILE_BYTES_MAX = 64 << 20
TOKENIZER_CONFIG = "tokenizer_config.json"


def read_text_files(path: Path) -> dict[str, str]:
    """Reads a checkpoint directory's text files, by name; raises UsageError."""
    found = read_stored_files(path)
    if CONFIG not in found:
        if files := sorted(path.glob("*.gguf")):
            raise UsageError(f"{path} has GGUF files: give the one that you want, {files[0]}")
        if (path / ADAPTER_CONFIG).exists():
            raise UsageError(f"{path} is an adapter: name its network with --base-model NETWORK")
        raise UsageError(f"{path} has no {CONFIG}: give the directory of a complete checkpoint")
    check_embedding(path)
    return found


def read_stored_files(path: Path) -> dict[str, str]:
    """Reads those of `FILES` that a directory has, which may be only a config or a tokenizer."""
    found = {name: text for name in FILES if (text := read_text(path / name)) is not None}
    config = parse_object(CONFIG, found.get(CONFIG, "{}"))
    if (part := text_model(config)) != config:
        found[CONFIG] = json.dumps(part, indent=2)
    if GENERATION not in found and (generation := generation_config_in(config | part)):
        found[GENERATION] = json.dumps(generation, indent=2)
    if not templates_in(found) and (template := _processor_template(path)):
        found[TEMPLATE] = template
    paths = sorted((path / _TEMPLATES).glob("*.jinja"))
    others = {file.stem: text for file in paths if (text := read_text(file)) is not None}
    if others:  # a network stores only `FILES`, so all templates go into one
        settings = parse_object(TOKENIZER_CONFIG, found.get(TOKENIZER_CONFIG, "{}"))
        templates = {"default": found.pop(TEMPLATE, ""), **others}
        settings["chat_template"] = [
            {"name": name, "template": text} for name, text in templates.items() if text
        ]
        found[TOKENIZER_CONFIG] = json.dumps(settings, indent=2, ensure_ascii=False)
    return found


def _processor_template(path: Path) -> str | None:
    """The chat template that transformers 4 saved for a multimodal model's processor."""
    for name in _PROCESSOR_FILES:
        template = parse_object(name, read_text(path / name) or "{}").get("chat_template")
        if template and isinstance(template, str):
            return template
    return None


def templates_in(files: Mapping[str, str]) -> object:
    """The chat template in a model's text files, or its list of named ones; None without any."""
    settings = parse_object(TOKENIZER_CONFIG, files.get(TOKENIZER_CONFIG, "{}"))
    return files.get(TEMPLATE) or settings.get("chat_template")


def weight_files(path: Path, present: Collection[str]) -> list[str]:
    """The names of a checkpoint's weight files, including missing ones that its index lists.

    Args:
        path: the directory with its text files.
        present: the names of its files, which may not be downloaded yet.
    """
    index = read_text(path / _INDEX)
    named = parse_object("the index", index).get("weight_map") if index else None
    shards = {str(file) for file in named.values()} if isinstance(named, dict) else set()
    if _WEIGHTS in present and _WEIGHTS not in shards:  # an earlier save may have left its index
        return [_WEIGHTS]
    # Some repositories duplicate the weights for other programs, also in subdirectories.
    return sorted(shards) or sorted(
        name
        for name in present
        if name.endswith(".safetensors") and "/" not in name
        if not name.startswith(_IGNORED_WEIGHTS)
    )


def check_files(files: Mapping[str, str]) -> None:
    """Raises SpecError if the config or the tokenizer is not supported."""
    design(parse_object(CONFIG, files[CONFIG]))
    PretrainedTokenizer(files).check()


def check_embedding(path: Path) -> None:
    """Raises SpecError if sentence-transformers would apply steps that p2pnet lacks."""
    modules, usual = read_text(path / _MODULES), read_text(path / _PROMPTS)
    try:
        kinds = [str(module["type"]).rpartition(".")[2] for module in json.loads(modules or "[]")]
    except (ValueError, TypeError, KeyError, RecursionError):
        raise SpecError(f"{_MODULES} is damaged") from None
    if others := [kind for kind in kinds if kind not in ("Transformer", "Pooling", "Normalize")]:
        raise SpecError(
            f"this model's embeddings go through a layer of the type {others[0]}, which is "
            "not supported: use a model without it"
        )
    prompts = parse_object(_PROMPTS, usual or "{}")
    name = prompts.get("default_prompt_name")
    if name and (prompts.get("prompts") or {}).get(name):
        raise SpecError(
            f"this model puts a prompt in front of each text that it embeds ({name}), which is not "
            f"supported: set default_prompt_name in {_PROMPTS} to null, and send it with the texts"
        )


def read_text(path: Path) -> str | None:
    """A text file's content, or None if it does not exist; raises UsageError."""
    try:
        if path.stat().st_size > SMALL_FILE_BYTES_MAX:
            raise UsageError(f"{path} is larger than {SMALL_FILE_BYTES_MAX >> 20} MiB")
        return decode_text(path.read_bytes())
    except FileNotFoundError:
        return None
    except MalformedError as error:
        raise UsageError(f"{path} cannot be used: {error}") from None
    except OSError as error:
        raise UsageError(f"{path} cannot be read: {error.strerror or error}") from None


def describe(path: Path) -> tuple[dict[str, str], str]:
    """A directory's text files, and the format that its config gives for the weights."""
    files = read_text_files(path)
    config = parse_object(CONFIG, files[CONFIG])
    is_halved = "bfloat16" in (config.get("dtype"), config.get("torch_dtype"))
    return files, "bfloat16" if is_halved or "quantization_config" in config else "float32"
