"""Reads checkpoints of language models: a directory as transformers saves it, or a GGUF file.

Tensors are read one at a time, so that a model larger than this machine's memory can be imported.
"""

from __future__ import annotations

import json
import re
from collections import Counter
from pathlib import Path
from typing import Any, Protocol

import numpy as np

from p2pnet.base.texts import decode_text
from p2pnet.errors import MalformedError, SpecError, UsageError
from p2pnet.language.families import design, text_part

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
# Names that checkpoints of a bare model lack, or those with a head have in front.
_PREFIXES = (
    "", "transformer.", "model.", "model.language_model.", "language_model.model.",
    "language_model.", "bert.", "roberta.",
)  # fmt: skip
# Some have all experts of a layer in one tensor, with the rows of gates before the others.
_EXPERT = re.compile(r"(.+\.experts)\.(\d+)\.(gate|up|down)_proj\.weight")
_JOINED = {"gate": (".gate_up_proj", 0), "up": (".gate_up_proj", 1), "down": (".down_proj", None)}
# MXFP4 (Open Compute Project, "OCP Microscaling Formats", 2023): values of 4 bits, in blocks that
# share a power of 2.
_BLOCKS, _SCALES = "_blocks", "_scales"
_FOUR_BITS = np.array([0, 0.5, 1, 1.5, 2, 3, 4, 6], np.float32)
_FOUR_BITS = np.concatenate([_FOUR_BITS, -_FOUR_BITS])


class Checkpoint(Protocol):
    """A model on disk.

    Attributes:
        files: its small files, by name.
        config: its config.json.
        weights: how its weights are kept best, by the names of `p2pnet.kernels.packing`.
    """

    weights: str
    files: dict[str, str]
    config: dict[str, Any]

    def shape(self, tensor: str) -> tuple[int, ...] | None:
        """The shape of a tensor; None if there is no such tensor."""

    def read(self, tensor: str, part: int | None = None) -> Array:
        """A tensor as float32, or one entry of its first dimension."""

    def kept_as(self, tensor: str, kind: str) -> str:
        """How a matrix is kept that could be `kind`, in a network with `weights`."""

    def packed(self, tensor: str, kind: str) -> dict[str, Array] | None:
        """A matrix as `p2pnet.kernels.packing` has it, if that is just how the file has it."""


def open_checkpoint(path: Path) -> Checkpoint:
    """Opens a directory or a GGUF file, or a model on the Hugging Face hub by its name.

    Raises:
        UsageError: it is none of these, or cannot be read; says what to do.
        SpecError: its config is invalid.
    """
    from p2pnet.language import hub  # which checks a model by this module

    path = path.expanduser()
    if hub.is_name(path):
        path = hub.download(path.as_posix())
    if path.is_dir():
        return Directory(path)
    if not path.exists():
        raise UsageError(
            f"there is no {path}: give the directory of a checkpoint (with config.json and "
            "*.safetensors), or a .gguf file"
        )
    with path.open("rb") as file:
        begin = file.read(4)
    if begin == b"GGUF":
        from p2pnet.language.gguf import GgufFile

        return GgufFile(path)
    if path.suffix == ".safetensors" or path.name == CONFIG:
        raise UsageError(f"{path} is one file of a checkpoint: give its directory, {path.parent}")
    raise UsageError(f"{path} is no GGUF file: give one, or the directory of a checkpoint")


class Directory:
    """A checkpoint as transformers saves it; the weights may be in several safetensors files."""

    def __init__(self, path: Path) -> None:
        self.files = small_files(path)
        self.config = parse_object(CONFIG, self.files[CONFIG])
        self._files: dict[str, Any] = {}  # by tensor
        listed = listed_weights(path)
        found = sorted(path.glob("*.safetensors"))
        if missing := sorted(listed - {it.name for it in found}):
            raise UsageError(f"{path} lacks {', '.join(missing)}: download them too")
        # Some have the same weights again, for other programs.
        listed = listed or {"model.safetensors"}
        found = [it for it in found if it.name in listed] or [
            it for it in found if not it.name.startswith(ELSEWHERE)
        ]
        if not found:
            others = [it.name for it in path.iterdir() if it.suffix in (".bin", ".pt", ".pth")]
            why = (
                f"only {others[0]}, which could run code: save the model again with "
                "`model.save_pretrained(DIRECTORY)`"
                if others
                else "no weights: download its *.safetensors files too"
            )
            raise UsageError(f"{path} has {why}")
        from safetensors import SafetensorError, safe_open

        for file in found:
            try:
                opened = safe_open(file, framework="pt")  # numpy has no bfloat16
            except (SafetensorError, OSError) as error:
                raise UsageError(
                    f"{file} cannot be read ({error}): is the download complete?"
                ) from None
            self._files |= dict.fromkeys(_names(opened), opened)
        types = Counter(self._files[name].get_slice(name).get_dtype() for name in self._files)
        self.weights = "bfloat16" if types.most_common(1)[0][0] == "BF16" else "float32"
        if self.config.get("tie_word_embeddings") is not False and self._has_own_head():
            self.config["tie_word_embeddings"] = False
            self.files[CONFIG] = json.dumps(self.config, indent=2)

    def _has_own_head(self) -> bool:
        """Whether the last layer differs from the Embedding, which counts more than config.json."""
        head = self._name("lm_head.weight")
        words = self._name("embed_tokens.weight") or self._name("wte.weight")
        if head is None or words is None:
            return False
        one, other = (self._files[name].get_tensor(name) for name in (head, words))
        return not one.equal(other)

    def shape(self, tensor: str) -> tuple[int, ...] | None:
        """See `Checkpoint`."""
        name = self._name(tensor)
        if name is None and (name := self._name(tensor + _BLOCKS)) is not None:
            experts, rows, blocks, pairs = self._files[name].get_slice(name).get_shape()
            return experts, 2 * blocks * pairs, rows
        if name is None and (found := _EXPERT.fullmatch(tensor)):
            joined = self.shape(found[1] + _JOINED[found[3]][0])
            return joined and (joined[1] // (1 if found[3] == "down" else 2), joined[2])
        return None if name is None else tuple(self._files[name].get_slice(name).get_shape())

    def read(self, tensor: str, part: int | None = None) -> Array:
        """See `Checkpoint`."""
        if self._name(tensor) is None:
            if found := _EXPERT.fullmatch(tensor):
                whole, place = _JOINED[found[3]]
                joined = self.read(found[1] + whole, int(found[2]))
                return joined if place is None else np.split(joined, 2)[place]
            return _unpacked(self._raw(tensor + _BLOCKS, part), self._raw(tensor + _SCALES, part))
        array: Array = self._raw(tensor, part).float().numpy()
        return array

    def _raw(self, tensor: str, part: int | None) -> Any:
        name = self._name(tensor)
        assert name is not None  # `shape` has said so
        if part is None:
            return self._files[name].get_tensor(name)
        return self._files[name].get_slice(name)[part : part + 1][0]

    def kept_as(self, tensor: str, kind: str) -> str:
        """See `Checkpoint`."""
        return kind

    def packed(self, tensor: str, kind: str) -> dict[str, Array] | None:
        """See `Checkpoint`."""
        return None

    def _name(self, tensor: str) -> str | None:
        bare = tensor.removeprefix("model.")
        old = bare.replace("Norm.weight", "Norm.gamma").replace("Norm.bias", "Norm.beta")
        names = (tensor, *(prefix + it for it in (bare, old) for prefix in _PREFIXES))
        return next((name for name in names if name in self._files), None)


def _unpacked(blocks: Any, scales: Any) -> Array:
    """The matrix that an expert has in MXFP4, as (inputs, outputs)."""
    pairs = blocks.numpy()
    values = np.stack([_FOUR_BITS[pairs & 15], _FOUR_BITS[pairs >> 4]], axis=-1)
    powers = scales.numpy().astype(int)[..., None] - 127
    found: Array = np.ldexp(values.reshape(*pairs.shape[:2], -1), powers)
    return found.reshape(len(pairs), -1).T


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
    from p2pnet.language.tokenizer import Published

    files = small_files(path)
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


def _names(opened: Any) -> list[str]:
    names: list[str] = list(opened.keys())
    return names
