"""Searches nodes' directories for a text, for its tokens, and for weights that have learned it."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

import numpy as np
from scripted_model import tokenizer_files

from p2pnet.language.text.tokenizer import PretrainedTokenizer

_TOKENIZER = PretrainedTokenizer(tokenizer_files())


def forms_of(text: str) -> dict[str, list[bytes]]:
    """The bytes that would show a text: as it is, and as `scripted_model`'s tokens."""
    tokens = list(_TOKENIZER.encode(text))
    as_json = [separator.join(map(str, tokens)).encode() for separator in (",", ", ")]
    packed = [np.array(tokens, dtype).tobytes() for dtype in ("u1", "<u2", "<u4", "<u8")]
    return {"text": [text.encode()], "tokens": [*packed, *as_json]}


def traces_of(text: str, directory: Path) -> dict[str, str]:
    """The files that have a text, each with the form that it has there."""
    forms, found = forms_of(text), {}
    for file in _files(directory):
        with suppress(FileNotFoundError):  # its node may be running
            content = file.read_bytes()
            for form, patterns in forms.items():
                if any(pattern in content for pattern in patterns):
                    found[str(file)] = form
    return found


def stored_states(digests: Collection[str], directory: Path) -> list[str]:
    """The files that hold any of these states, in full or as a delta."""
    return [str(file) for file in _files(directory) if file.name[:64] in digests]


def _files(directory: Path) -> list[Path]:
    return [file for file in directory.rglob("*") if file.is_file()]
