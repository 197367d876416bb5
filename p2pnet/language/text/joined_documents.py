"""Splits a text whose documents are separated by lines with an end token, as in TinyStories."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from itertools import groupby
from operator import itemgetter

from p2pnet.language.text.tokenizer import Tokenizer

SEPARATOR = "<|endoftext|>"  # GPT-2's end token, which corpora use whatever the model
_HELD_CHARS_MAX = 1 << 16  # a longer line is passed on before it is complete


class DocumentSplitter:
    """Splits documents, each given in pieces, in bounded memory.

    An end token within a line stays text, since source code and articles mention it.

    Attributes:
        count: the documents so far.
        has_special_tokens: whether any of them still spells a special token.
    """

    def __init__(self, tokenizer: Tokenizer) -> None:
        self.count, self.has_special_tokens = 0, False
        self._tokenizer = tokenizer
        ends = [tokenizer.spell(end).decode(errors="replace") for end in sorted(tokenizer.ends)[:1]]
        separators = [SEPARATOR, *filter(tokenizer.has_special_tokens, ends)]
        any_separator = "|".join(map(re.escape, separators))
        self._separator_line = re.compile(rf"^(?:{any_separator})[ \t\r]*$", re.MULTILINE)

    def split(self, documents: Iterable[Iterable[str]]) -> Iterator[Iterable[str]]:
        """Yields the documents. Each must be read before the next one."""
        for document in documents:
            for _, pieces in groupby(self._numbered_pieces(document), itemgetter(0)):
                self.count += 1
                yield map(itemgetter(1), pieces)

    def _numbered_pieces(self, document: Iterable[str]) -> Iterator[tuple[int, str]]:
        """Yields the text between separators, with the number of separators before it."""
        separators, follows_separator = 0, False
        for lines in _whole_lines(document):
            for index, part in enumerate(self._separator_line.split(lines)):
                if index:
                    separators += 1
                    follows_separator = True
                if text := part.lstrip("\r\n") if follows_separator else part:
                    follows_separator = False
                    if SEPARATOR in text or self._tokenizer.has_special_tokens(text):
                        self.has_special_tokens = True
                    yield separators, text


def _whole_lines(pieces: Iterable[str]) -> Iterator[str]:
    """Yields the same text in pieces that end with a line, or well before the end of a long one."""
    rest = ""
    for piece in pieces:
        text = rest + piece
        end = max(text.rfind("\n") + 1, len(text) - _HELD_CHARS_MAX)
        yield text[:end]
        rest = text[end:]
    yield rest
