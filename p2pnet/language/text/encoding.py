"""Thread-safe tokenization with the `tokenizers` library, whose cost a token limit bounds."""

from __future__ import annotations

import threading
from collections.abc import Sequence
from typing import Any

from p2pnet.errors import TooLongError

# The library needs about 250 bytes of memory per character.
CHUNK_CHARACTERS = 1 << 16
SEGMENT_CHARACTERS = 1 << 18
_BOUNDARY_TOKENS = 256  # the most that a split can add; more than a token's length
_SHORT_CHARACTERS = 4096  # tokenized within milliseconds


def too_long(tokens: int | str, context: int) -> TooLongError:
    """The error for a text that exceeds the context. API clients match its middle part."""
    return TooLongError(
        f"the text has {tokens} tokens, but this model's maximum context length is "
        f"{context} tokens: shorten it"
    )


def within(tokens: list[int], limit: int | None) -> list[int]:
    """Returns `tokens`; raises TooLongError if there are more than `limit`."""
    if limit is not None and len(tokens) > limit:
        raise too_long(len(tokens), limit)
    return tokens


class Encoder:
    """Encodes with a `tokenizers.Tokenizer`.

    Methods with a `limit` raise TooLongError for a longer text, without tokenizing much beyond it.
    """

    def __init__(self, model: Any) -> None:
        self._model = model
        self._lock = threading.Lock()  # the library keeps options as mutable state

    def text(self, text: str, limit: int | None) -> list[int]:
        """Tokenizes a text, adding the model's special tokens around it."""
        self._check_size(text, limit)
        return within(self._encode(text, add_special=True).ids, limit)

    def prompt(self, parts: Sequence[str], limit: int | None) -> list[int]:
        """Tokenizes a rendered conversation. In parts at odd indices, special tokens are text."""
        self._check_size("".join(parts), limit)
        tokens: list[int] = self._encode(parts[0]).ids
        for number, part in enumerate(parts[1:]):
            if limit is not None and len(tokens) > limit:
                raise too_long(f"more than {limit}", limit)
            tokens += self.continuation(part, as_text=number % 2 == 0)
        return within(tokens, limit)

    def pieces(self, text: str, longest: int) -> list[list[int]]:
        """Splits a text into pieces of at most `longest` tokens, each with special tokens."""
        found: list[list[int]] = []
        for begin in range(0, len(text) or 1, SEGMENT_CHARACTERS):
            segment = text[begin : begin + SEGMENT_CHARACTERS]
            first = self._encode(segment, add_special=True, truncation=longest)
            found += [piece.ids for piece in (first, *first.overflowing)]
        return found

    def plain(self, texts: Sequence[str]) -> list[list[int]]:
        """Tokenizes texts on all cores. No special tokens are added, and those in them are text."""
        valid = [text.encode("utf-8", "replace").decode() for text in texts]
        model = self._model
        with self._lock:
            usual, model.encode_special_tokens = model.encode_special_tokens, True
            try:
                encodings = model.encode_batch_fast(valid, add_special_tokens=False)
            finally:
                model.encode_special_tokens = usual
        return [encoding.ids for encoding in encodings]

    def prefix(self) -> list[int]:
        """The special tokens that the model adds before a text."""
        found = self._encode("a", add_special=True)
        return list(found.ids[: [*found.special_tokens_mask, 0].index(0)])

    def _check_size(self, text: str, limit: int | None) -> None:
        """Counts a long text's tokens in chunks, and raises once they certainly exceed `limit`."""
        if limit is None or len(text) <= CHUNK_CHARACTERS:
            return
        at_least = 0
        for begin in range(0, len(text), CHUNK_CHARACTERS):
            tokens = len(self._encode(text[begin : begin + CHUNK_CHARACTERS]))
            at_least += max(0, tokens - _BOUNDARY_TOKENS)
            if at_least > limit:
                raise too_long(f"more than {limit}", limit)

    def continuation(self, text: str, *, as_text: bool = False) -> list[int]:
        """Tokenizes a text that continues another."""
        if not text:
            return []
        # No tokenizer prepends a space after a newline.
        first, tokens = (self._encode(part, as_text=as_text).ids for part in ("\n", f"\n{text}"))
        if tokens[: len(first)] != first:
            return list(self._encode(text, as_text=as_text).ids)
        return list(tokens[len(first) :])

    def _encode(
        self, text: str, *, add_special: bool = False, as_text: bool = False, truncation: int = 0
    ) -> Any:
        text = text.encode("utf-8", "replace").decode()  # tokenizers reject lone surrogates
        model = self._model
        with self._lock:
            usual = model.encode_special_tokens
            model.encode_special_tokens = usual or as_text
            if truncation:
                model.enable_truncation(truncation)
            try:
                if len(text) <= _SHORT_CHARACTERS:
                    return model.encode(text, add_special_tokens=add_special)
                # `encode` holds the GIL, and would stall an event loop from any thread.
                return model.encode_batch_fast([text], add_special_tokens=add_special)[0]
            finally:
                model.encode_special_tokens = usual
                model.no_truncation()
