"""Turns the tokens of a `tokenizers.Tokenizer` into bytes and text, one token at a time."""

from __future__ import annotations

import codecs
import json
import re
from collections.abc import Mapping
from functools import cache
from typing import Any, Protocol

_BYTE = re.compile("<0x([0-9A-Fa-f]{2})>")  # a token for a byte that is in no other
_SPACE = "\u2581"  # in the tokens of SentencePiece
_SPELLINGS = {"ByteLevel", "Sequence", "Replace", "ByteFallback", "Fuse", "Strip", "Metaspace"}


class Decoder(Protocol):
    """Decodes tokens one by one; an incomplete character is kept until the rest arrives."""

    def feed(self, token: int) -> str:
        """The text that this token completes."""

    def finish(self) -> str:
        """The rest."""


class Spelling:
    """The bytes of a model's tokens.

    Args:
        added: the tokens that were added to its vocabulary, by their numbers.
        hidden: those of them that are no text.
    """

    def __init__(self, model: Any, added: Mapping[int, str], hidden: frozenset[int]) -> None:
        self._model, self._added, self._hidden = model, added, hidden
        self._steps = _steps(model.decoder)

    @property
    def unsupported(self) -> list[str]:
        """The types of the model's decoders that cannot be followed here."""
        return sorted({step["type"] for step in self._steps} - _SPELLINGS)

    def spell(self, token: int) -> bytes:
        """See `Tokenizer`."""
        word: str | None = self._added.get(token) or self._model.id_to_token(token)
        if word is None:  # some models have scores for more tokens than there are
            return b""
        if token in self._added:
            return word.encode()
        if self._steps and self._steps[0]["type"] == "ByteLevel":
            letters = _letters()
            known = all(letter in letters for letter in word)
            return bytes(letters[letter] for letter in word) if known else word.encode()
        byte = _BYTE.fullmatch(word)
        return bytes([int(byte[1], 16)]) if byte else word.replace(_SPACE, " ").encode()

    def words(self) -> list[bytes]:
        """See `Tokenizer`."""
        numbers = range(1 + max(self._model.get_vocab().values(), default=0))
        return [b"" if number in self._hidden else self.spell(number) for number in numbers]

    def decoder(self, *, begins: bool = False) -> Decoder:
        """See `Tokenizer`."""
        led = any(
            step["type"] == "Strip" or step.get("prepend_scheme") in ("first", "always")
            for step in self._steps
        )
        return _Stream(self, self._hidden, begins and led)


class _Stream:
    def __init__(self, spelling: Spelling, hidden: frozenset[int], led: bool) -> None:
        self._spelling, self._hidden, self._led = spelling, hidden, led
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
    """How tokens become text."""
    if decoder is None:
        return []
    state = json.loads(decoder.__getstate__())
    found: list[dict[str, Any]] = state.get("decoders", [state])
    return found


@cache
def _letters() -> dict[str, int]:
    """The bytes for which letters stand in the tokens of GPT-2 and its kin."""
    shown = [*range(33, 127), *range(161, 173), *range(174, 256)]
    others = (byte for byte in range(256) if byte not in shown)
    return {chr(byte): byte for byte in shown} | {
        chr(256 + number): byte for number, byte in enumerate(others)
    }
