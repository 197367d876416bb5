"""Tells a task from conversations, by the replies in a table. Sans-I/O.

A task's replies are labels, numbers, fields, or quotes of the input. Those of a FAQ are sentences,
or short facts that differ from row to row. See also `lookup_tables`.
"""

from __future__ import annotations

import re
import unicodedata
from collections import Counter
from collections.abc import Sequence

from p2pnet.data.label_spellings import Merging, merge_spellings

CLOSED_LABELS_MAX = 1000
_LABEL_WORDS_MAX, _LABEL_CHARS_MAX = 5, 80
_LABELS_CHARS_MAX = 160_000  # of all labels together
_SPELLINGS_MAX = 8  # per label, on average
MOST_ROWS = 0.8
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
    """Counts the kinds of some rows' replies, in bounded memory.

    Args:
        known: a model's labels, whose spellings are kept.
    """

    def __init__(self, known: Sequence[str] = ()) -> None:
        self._known = known
        self._rows = self._extracted = self._codes = self._short = self._chars = 0
        self._replies = Counter[str]()
        self._chosen: dict[str, bool] = {}
        self._is_open = False  # there are too many or too long replies for a set of labels

    def add(self, prompt: str, reply: str, merges: bool | None = None) -> None:
        """Counts a row, unless it is incomplete. `merges` is the user's choice for spellings."""
        if not (prompt and reply):
            return
        self._rows += 1
        if has_fields(reply) or (len(reply) > 2 and reply in prompt):
            self._extracted += 1
        elif is_number(reply) or _IDENTIFIER.fullmatch(reply):
            self._codes += 1
        elif _may_be_label(reply):
            self._short += 1
        if reply not in self._replies:
            self._chars += len(reply)
            if not _are_few_enough(len(self._replies), self._chars, _SPELLINGS_MAX):
                self._is_open = True
                return
        self._replies[reply] += 1
        if merges is not None:
            self._chosen[reply] = merges and self._chosen.get(reply, True)

    @property
    def is_task(self) -> bool:
        """Whether most replies are for a program, and not for a person."""
        labels = self._short if self._repeated >= self._rows / 2 else 0
        return self._extracted + self._codes + labels >= MOST_ROWS * self._rows > 0

    @property
    def has_few_labels(self) -> bool:
        """Whether there are several replies, each on average at least as often as their number."""
        count = len(self.labels)
        return count > 1 and count**2 <= self._rows and self._are_most_repeated

    @property
    def is_closed(self) -> bool:
        """Whether a new row probably has one of these replies.

        Fields and quotes may repeat only because several rows tell of the same thing.
        """
        return self.has_few_labels if self.are_extracted else self._are_most_repeated

    @property
    def are_extracted(self) -> bool:
        """Whether most replies are fields, or quotes of their inputs."""
        return self._extracted >= MOST_ROWS * self._rows

    @property
    def merging(self) -> Merging:
        """What becomes of the replies' spellings, if they are labels."""
        return merge_spellings(self._replies, self._known, self._chosen)

    @property
    def labels(self) -> tuple[str, ...]:
        """The different replies after `merging`; none if they are too many or too long."""
        labels = sorted(self.merging.counts(self._replies))
        fit = not self._is_open and _are_few_enough(len(labels), sum(map(len, labels)))
        return tuple(labels) if fit else ()

    @property
    def _are_most_repeated(self) -> bool:
        """By the Good-Turing estimate, their share is how likely a new row has a known reply."""
        return self._repeated >= MOST_ROWS * self._rows

    @property
    def _repeated(self) -> int:
        """The rows whose reply recurs in any spelling."""
        merging = merge_spellings(self._replies, self._known, dict.fromkeys(self._replies, True))
        return sum(count for count in merging.counts(self._replies).values() if count > 1)


def _are_few_enough(count: int, chars: int, spellings: int = 1) -> bool:
    return count <= spellings * CLOSED_LABELS_MAX and chars <= spellings * _LABELS_CHARS_MAX
