"""Tells a task from conversations, by the replies in a table. Sans-I/O.

A task's replies are labels, numbers, fields, or quotes of the input. Those of a FAQ are sentences,
or short facts that differ from row to row.
"""

from __future__ import annotations

import re
import unicodedata
from collections import Counter

CLOSED_LABELS_MAX = 1000
_LABEL_WORDS_MAX, _LABEL_CHARS_MAX = 5, 80
_MOST = 0.8  # of the rows
_NUMBER = re.compile(r"[-+\u2212$€£]?\.?\d[-+\d\s.,e]*[%€]?")
_IDENTIFIER = re.compile(r"[^\W_]+(_[^\W_]+)+")
_FIELDS = re.compile(
    r"""
    \{.*\} | \[.*\] | <.*>                 # JSON or XML
    | [\w.]+\(.*\) | [\w ]+\[.*\]          # inform(name[Dirt]), or name[Dirt], year[2012]
    | \w+=.* | (\w+:\ [^:]*[,;|\n]\ ?)\w+:\ .*[^.!?]
    """,
    re.DOTALL | re.VERBOSE,
)
_SENTENCE_ENDS = tuple(".!?…。\uff01\uff1f؟।")


def is_number(text: str) -> bool:
    """Whether a cell is a number, in any country's notation."""
    return _NUMBER.fullmatch(text) is not None


def has_fields(text: str) -> bool:
    """Whether a reply is structured data."""
    return _FIELDS.fullmatch(text) is not None


def _may_be_label(text: str) -> bool:
    if len(text) > _LABEL_CHARS_MAX or text.endswith(_SENTENCE_ENDS):
        return False
    # Chinese and Japanese have no spaces, and about two characters in a word.
    wide = sum(unicodedata.east_asian_width(char) == "W" for char in text)
    return max(len(text.split()), wide / 2) <= _LABEL_WORDS_MAX


class ReplyCounts:
    """Counts the kinds of some rows' replies, in bounded memory."""

    def __init__(self) -> None:
        self._rows = self._extracted = self._codes = self._short = 0
        self._replies = Counter[str]()
        self._is_open = False  # there are too many or too long replies for a set of labels

    def add(self, prompt: str, reply: str) -> None:
        """Counts a row, unless it is incomplete."""
        if not (prompt and reply):
            return
        self._rows += 1
        if has_fields(reply) or (len(reply) > 2 and reply in prompt):
            self._extracted += 1
        elif is_number(reply) or _IDENTIFIER.fullmatch(reply):
            self._codes += 1
        elif _may_be_label(reply):
            self._short += 1
        has_room = reply in self._replies or len(self._replies) < CLOSED_LABELS_MAX
        if has_room and len(reply) <= 2 * _LABEL_CHARS_MAX:
            self._replies[reply] += 1
        else:
            self._is_open = True

    @property
    def is_task(self) -> bool:
        """Whether most replies are for a program, and not for a person."""
        labels = self._short if self._repeated >= self._rows / 2 else 0
        return self._extracted + self._codes + labels >= _MOST * self._rows > 0

    @property
    def is_closed(self) -> bool:
        """Whether a new row probably has one of these replies (the Good-Turing estimate)."""
        return self._extracted < _MOST * self._rows <= self._repeated

    @property
    def labels(self) -> tuple[str, ...]:
        """The different replies; none if they are too many or too long."""
        return () if self._is_open else tuple(sorted(self._replies))

    @property
    def _repeated(self) -> int:
        return sum(count for count in self._replies.values() if count > 1)
