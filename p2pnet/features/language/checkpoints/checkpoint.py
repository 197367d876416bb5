"""Reads checkpoints of language models: a directory as transformers saves it, or a GGUF file.

Tensors are read one at a time, so that a model larger than this machine's memory can be imported.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, Protocol

import numpy as np

from p2pnet.base.text import decode_text
from p2pnet.errors import MalformedError, SpecError, UsageError
from p2pnet.features.language.models.architecture import Source
from p2pnet.features.language.models.families import design, text_part

Array = np.ndarray[Any, np.dtype[Any]]

CONFIG = "config.json"
TEMPLATE = "chat_template.jinja"
ADAPTER_CONFIG = "adapter_config.json"  # what a directory with low-rank changes of a model has
POOLING = "1_Pooling/config.json"  # of models that are made for embeddings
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


class Checkpoint(Protocol):
    """A model on disk.

    Attributes:
        files: its small files, by name.
        config: its config.json.
        weights: how its weights are kept best, by the names of `kernels.quantization`.
    """

    weights: str
    files: dict[str, str]
    config: dict[str, Any]

    def locate(self, param: str, source: Source) -> Source:
        """Where this checkpoint has a parameter that transformers has in `source`."""

    def shape(self, tensor: str) -> tuple[int, ...] | None:
        """The shape of a tensor; None if there is no such tensor. Raises SpecError."""

    def read(self, tensor: str, part: int | None = None, columns: range | None = None) -> Array:
        """A tensor as float32; or one entry of its first dimension, or some of its last."""

    def kept_as(self, tensor: str, kind: str) -> str:
        """How a matrix is kept that could be `kind`, in a network with `weights`."""

    def packed(self, source: Source, kind: str) -> dict[str, Array] | None:
        """What `read` gives, as `p2pnet.vnode.quantization` has it, if the file
        has it just so.
        """

    def unread(self, tensors: Iterable[str]) -> list[str]:
        """The tensors of the text model that would be lost if only these were read."""


def open_checkpoint(path: Path) -> Checkpoint:
    """Opens a directory or a GGUF file, or a model on the Hugging Face hub by its name.

    Raises:
        UsageError: it is none of these, or cannot be read; says what to do.
        SpecError: its config is invalid.
    """
    from p2pnet.features.language.checkpoints import hub  # which checks a model by this module

    path = path.expanduser()
    if hub.is_name(path):
        path = hub.download(path.as_posix())
    if path.is_dir():
        from p2pnet.features.language.checkpoints.safetensors_directory import Directory

        return Directory(path)
    if not path.exists():
        raise UsageError(
            f"there is no {path}: give the directory of a checkpoint (with config.json and "
            "*.safetensors), or a .gguf file"
        )
    if path.suffix == ".safetensors" or path.name == CONFIG:
        raise UsageError(f"{path} is one file of a checkpoint: give its directory, {path.parent}")
    from p2pnet.features.language.checkpoints.gguf import GgufFile

    return GgufFile(path)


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
    from p2pnet.features.language.text.tokenizer import Published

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


def parse_object(name: str, text: str) -> dict[str, Any]:
    """The object that a JSON file has; raises SpecError."""
    try:
        found = json.loads(text)
    except (ValueError, RecursionError) as error:
        raise SpecError(f"{name} is not JSON: {error}") from None
    if not isinstance(found, dict):
        raise SpecError(f"{name} has no JSON object")
    return found
