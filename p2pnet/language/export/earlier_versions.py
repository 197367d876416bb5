"""Recognizes what earlier versions exported, by comparing it with a fresh export.

Only differences that such a version produced are tolerated, so that old files still verify.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Mapping, Set
from pathlib import Path
from typing import Any

import numpy as np
from gguf import TokenType
from safetensors import SafetensorError
from safetensors.numpy import load_file

from p2pnet.errors import SpecError
from p2pnet.language.checkpoints.gguf_header import read_header
from p2pnet.language.checkpoints.license_files import license_file_names
from p2pnet.language.checkpoints.lora_config import LoraConfig
from p2pnet.language.checkpoints.model_files import ADAPTER_CONFIG
from p2pnet.language.export.base_model import without_name
from p2pnet.language.export.gguf_vocabulary import VISIBLE_TOKENS
from p2pnet.language.export.ollama_engine import OLLAMA_KEYS
from p2pnet.language.export.provenance import (
    GGUF_LICENSE_LINK,
    GGUF_PROVENANCE_PREFIXES,
    Provenance,
    without_provenance,
)
from p2pnet.language.export.sentencepiece_model import SENTENCEPIECE_MODEL
from p2pnet.language.export.text_files import completed_config
from p2pnet.language.models.config_json import CONFIG, GENERATION, parse_object

_LORA = "adapter_model.safetensors"
_BASE = "base_model_name_or_path"
_SCALING = ("r", "lora_alpha", "rank_pattern", "alpha_pattern")
_TOKENS, _TYPES, _ENDS, _EOT, _EOM = (
    f"tokenizer.ggml.{key}"
    for key in ("tokens", "token_type", "eos_token_ids", "eot_token_id", "eom_token_id")
)


def later_files(found: Set[str], expected: Set[str], stored: Mapping[str, str]) -> Set[str]:
    """The files of a fresh export that the given directory is too old to have."""
    licenses = set(license_file_names(expected))
    later = set() if licenses & found else licenses
    if ADAPTER_CONFIG not in expected:
        return later | ({SENTENCEPIECE_MODEL, GENERATION} - {*found, *stored})
    texts = expected - {ADAPTER_CONFIG, _LORA, *licenses}
    return later if texts & found else later | texts


def is_earlier_file(given: Path, fresh: Path, stored: Mapping[str, str]) -> bool:
    """Compares one file of two directories. `stored` has the network's text files."""
    if given.name == CONFIG:
        return completed_config(without_provenance(without_name(_json(given)))) == _json(fresh)
    if given.name in (ADAPTER_CONFIG, _LORA):
        return _is_same_adapter(given.parent, fresh.parent)
    return given.name in stored and given.read_bytes() == stored[given.name].encode()


def is_earlier_gguf(given: Path, fresh: Path, name: str) -> bool:
    """Compares two GGUF files of the network `name`."""
    (theirs, their_tensors), (ours, our_tensors) = _read_gguf(given), _read_gguf(fresh)
    if their_tensors != our_tensors:
        return False
    ours = {key: ours[key] for key in ours if key not in OLLAMA_KEYS}
    if _with_url(theirs) == ours:  # as version 0.4.0 wrote it
        return True
    ours = {key: ours[key] for key in ours if not key.startswith(GGUF_PROVENANCE_PREFIXES)}
    if theirs == ours:  # as version 0.3.0 wrote it
        return True
    ends = ours.pop(_ENDS, ())
    ours = {key: value for key, value in ours.items() if not key.startswith("general.sampling.")}
    ours["general.name"] = name
    ours |= {key: theirs[key] for key in (_EOT, _EOM) if theirs.get(key) in ends}
    try:
        entries = zip(theirs[_TOKENS], theirs[_TYPES], ours[_TOKENS], ours[_TYPES], strict=True)
        if not all(_is_same_token(*entry) for entry in entries):
            return False
    except (KeyError, TypeError, ValueError):
        return False
    return theirs == ours | {key: theirs[key] for key in (_TOKENS, _TYPES)}


def _with_url(values: Mapping[str, Any]) -> dict[str, Any]:
    """The link to the licence was that of the model's card, which may be a file's name."""
    found = dict(values)
    base, link = found.get("general.base_model.0.name"), found.pop(GGUF_LICENSE_LINK, "")
    if url := Provenance(str(base), license_link=str(link)).license_url:
        found[GGUF_LICENSE_LINK] = url
    return found


def _is_same_token(old: str, old_type: int, new: str, new_type: int) -> bool:
    if (old, old_type) == (new, new_type):
        return True
    if old in VISIBLE_TOKENS:
        return (old, old_type) == (new, TokenType.CONTROL)
    if old_type == new_type == TokenType.CONTROL:  # it was written as it is normalized
        return old == "\u2581" + new
    return old_type == TokenType.USER_DEFINED and "\u2581" in old == new.replace(" ", "\u2581")


def _is_same_adapter(given: Path, fresh: Path) -> bool:
    """The base model had no name or no `./`, and layers were not padded to fused ones' rank."""
    theirs, ours = _json(given / ADAPTER_CONFIG), _json(fresh / ADAPTER_CONFIG)
    if theirs.get(_BASE) in (None, ours[_BASE].removeprefix("./")):
        ours[_BASE] = theirs.get(_BASE)
    if theirs != ours | {key: theirs.get(key) for key in _SCALING}:
        return False
    try:
        config = LoraConfig(theirs)
        files = load_file(given / _LORA), load_file(fresh / _LORA)
        for name in {*files[0], *files[1]}:
            layer, _, matrix = name.removeprefix("base_model.model.").rpartition(".lora_")
            old, new = (file[name].T if matrix[0] == "B" else file[name] for file in files)
            if not math.isclose(config.scale(layer, len(old)), ours["lora_alpha"] / ours["r"]):
                return False
            if not np.array_equal(old, new[: len(old)]) or new[len(old) :].any():
                return False
    except (SpecError, SafetensorError, LookupError, TypeError, AttributeError):
        return False
    return True


def _json(path: Path) -> dict[str, Any]:
    return parse_object(path.name, path.read_text("utf-8", "replace"))


def _read_gguf(path: Path) -> tuple[dict[str, Any], object]:
    """The metadata, and what identifies the tensors."""
    with path.open("rb") as file:
        header = read_header(file.read, str(path))
        file.seek(header.size_bytes)
        return header.values, (header.tensors, hashlib.file_digest(file, "sha256").digest())
