"""Finds an example's text in records of any format, also as earlier turns of others. Sans-I/O."""

from __future__ import annotations

import json
import unicodedata
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from p2pnet.errors import UsageError
from p2pnet.language.data.messages import SkippedError, decoded
from p2pnet.language.data.records import (
    OTHER_KEYS,
    Conversation,
    Pair,
    Preference,
    other_fields,
    parse_record,
    record_fields,
)

_INSTRUCTION_LABELS = ("system", "tools", "settings", OTHER_KEYS)


class ExampleText(NamedTuple):
    """A conversation, a plain text, or one side of a preference pair.

    Attributes:
        turns: the questions and replies, without regard to spacing and Unicode normalization.
        instructions: the system prompt, and whatever else is no turn.
    """

    turns: tuple[str, ...]
    instructions: tuple[str, ...] = ()


def texts_of(row: str, *, is_from_chat: bool = False) -> list[ExampleText]:
    """The texts in a row's JSON. A chat's system prompt can change between turns: it is ignored."""
    try:
        record, unused = parse_record(row)
    except (UsageError, SkippedError):
        return [_verbatim(row)]
    texts = []
    for side in record if isinstance(record, Preference) else (record,):
        fields = record_fields(side) + other_fields(row, unused)
        instructions = (_normalized(text) for label, text in fields if label in _INSTRUCTION_LABELS)
        turns = tuple(map(_normalized, _turns_of(side)))
        texts.append(ExampleText(turns, () if is_from_chat else tuple(instructions)))
    return texts


def _turns_of(record: Conversation | Pair | str) -> list[str]:
    if isinstance(record, str):
        return [record]
    if isinstance(record, Pair):
        return [record.prompt, record.completion]
    messages = (Conversation([each], ()) for each in record.messages if each["role"] != "system")
    return [" ".join(text for _, text in record_fields(each)) for each in messages]


def _normalized(text: str) -> str:
    return " ".join(unicodedata.normalize("NFC", text).split())


def _verbatim(row: str) -> ExampleText:
    return ExampleText((json.dumps(decoded(row), sort_keys=True),))


class ExampleTexts:
    """Texts to search for.

    One occurs in another that has all of its turns in a row. Only if both have instructions, these
    must be equal too: many rows may ask the same question about different documents.
    """

    def __init__(self, texts: Iterable[ExampleText]) -> None:
        self.all = frozenset(texts)
        self._by_turns: dict[tuple[str, ...], list[ExampleText]] = {}
        for text in self.all:
            self._by_turns.setdefault(text.turns, []).append(text)
        self._lengths = set(map(len, self._by_turns))

    def found_in(self, other: ExampleText) -> set[ExampleText]:
        """Those that occur in another text."""
        return {text for _, text in self._occurrences(other)}

    def turns_in(self, other: ExampleText) -> set[int]:
        """The indices of another text's turns that belong to one of these."""
        found = self._occurrences(other)
        return {start + at for start, text in found for at in range(len(text.turns))}

    def _occurrences(self, other: ExampleText) -> Iterator[tuple[int, ExampleText]]:
        for length in self._lengths:
            for start in range(len(other.turns) - length + 1):
                for text in self._by_turns.get(other.turns[start : start + length], ()):
                    have_both = text.instructions and other.instructions
                    if not have_both or text.instructions == other.instructions:
                        yield start, text
