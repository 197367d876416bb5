"""Incremental detokenization: turns a `tokenizers.Tokenizer`'s tokens into bytes and text."""

from __future__ import annotations

import codecs
import json
import re
from collections.abc import Mapping
from functools import cache
from typing import Any, Protocol

_BYTE = re.compile("<0x([0-9A-Fa-f]{2})>")  # a byte-fallback token
_SPACE = "\u2581"  # SentencePiece's space
_SPELLINGS = {"ByteLevel", "Sequence", "Replace", "ByteFallback", "Fuse", "Strip", "Metaspace"}


class Decoder(Protocol):
    """Decodes tokens one by one, buffering an incomplete UTF-8 character."""

    def feed(self, token: int) -> str:
        """The text that this token completes."""

    def finish(self) -> str:
        """Flushes the buffered rest."""


class Detokenizer:
    """Maps a model's tokens to bytes; the methods are those of `Tokenizer`.

    Args:
        added: the added tokens, by id.
        hidden: the ids of those that produce no text.
    """

    def __init__(self, model: Any, added: Mapping[int, str], hidden: frozenset[int]) -> None:
        self._model, self._added, self._hidden = model, added, hidden
        self._steps = _steps(model.decoder)

    @property
    def unsupported(self) -> list[str]:
        """The types of the tokenizer's decoder steps that are not implemented here."""
        return sorted({step["type"] for step in self._steps} - _SPELLINGS)

    def spell(self, token: int) -> bytes:
        if token in self._hidden:
            return self._added[token].encode()
        piece: str | None = self._model.id_to_token(token)
        if piece is None:  # some models pad their logits beyond the vocabulary
            return b""
        if self._steps and self._steps[0]["type"] == "ByteLevel":
            letters = _byte_alphabet()
            if not all(letter in letters for letter in piece):
                return piece.encode()
            spelled = bytes(letters[letter] for letter in piece)
            # An added token such as "süß" is plain text that happens to use only these letters.
            is_text = token in self._added and "\ufffd" in spelled.decode(errors="replace")
            return piece.encode() if is_text else spelled
        byte = _BYTE.fullmatch(piece)
        return bytes([int(byte[1], 16)]) if byte else piece.replace(_SPACE, " ").encode()

    def decoder(self, *, begins: bool = False) -> Decoder:
        strips_space = any(
            step["type"] == "Strip" or step.get("prepend_scheme") in ("first", "always")
            for step in self._steps
        )
        return _Stream(self, self._hidden, begins and strips_space)


class _Stream:
    def __init__(self, spelling: Detokenizer, hidden: frozenset[int], strips_space: bool) -> None:
        self._spelling, self._hidden, self._led = spelling, hidden, strips_space
        self._decoder = codecs.getincrementaldecoder("utf-8")("replace")

    def feed(self, token: int) -> str:
        if token in self._hidden:
            return ""
        text = self._decoder.decode(self._spelling.spell(token))
        if text and self._led:
            self._led, text = False, text.removeprefix(" ")
        return text

    def finish(self) -> str:
        return self._decoder.decode(b"", final=True)


def _steps(decoder: Any) -> list[dict[str, Any]]:
    """The configs of a tokenizer's decoder steps."""
    if decoder is None:
        return []
    state = json.loads(decoder.__getstate__())
    found: list[dict[str, Any]] = state.get("decoders", [state])
    return found


@cache
def _byte_alphabet() -> dict[str, int]:
    """GPT-2's byte-level alphabet: the byte for which each character stands."""
    shown = [*range(33, 127), *range(161, 173), *range(174, 256)]
    others = (byte for byte in range(256) if byte not in shown)
    return {chr(byte): byte for byte in shown} | {
        chr(256 + number): byte for number, byte in enumerate(others)
    }
