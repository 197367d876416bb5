"""Reads the options of a multiple-choice question, as in MMLU, MMLU-Pro and ARC. Sans-I/O."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import takewhile
from string import ascii_lowercase, ascii_uppercase
from typing import Any

from p2pnet.errors import UsageError
from p2pnet.language.data.messages import SkippedError, decoded
from p2pnet.language.data.report import SKIPPED, Remark

OPTION_KEYS = ("options", "choices")
_COLUMN_PREFIXES = ("option", "option_", "option ", "choice", "choice_", "choice ")
_NO_SUCH_OPTION = Remark(SKIPPED, "the answer is none of the options")
_AMBIGUOUS = Remark(
    SKIPPED, "the answer is the text of one option and the index of another: give its letter"
)


@dataclass(frozen=True, slots=True)
class Options:
    """The options of a question. The model sees them with letters, whatever their `labels`.

    Attributes:
        values: texts or numbers.
        labels: what the row calls them, in upper case; empty if it only lists them.
    """

    values: Sequence[str | float]
    labels: Sequence[str] = ()

    @property
    def texts(self) -> list[str]:
        """The options without any letters that they came with."""
        texts = [str(value).strip() for value in self.values]
        lettered = [
            re.fullmatch(rf"\(?{letter}[.):]\s*(.+)", text, re.DOTALL)
            for letter, text in zip(ascii_uppercase, texts, strict=False)
        ]
        return [found[1] for found in lettered if found] if all(lettered) else texts

    def listed(self) -> str:
        """A line for each option, as the model reads them."""
        return "\n".join(f"{ascii_uppercase[at]}. {text}" for at, text in enumerate(self.texts))

    def resolve(self, answer: Any, *, as_letter: bool = False) -> Any:
        """Converts a label or an index from 0 to a letter; with `as_letter` also an option's text.

        Raises:
            UsageError: the data seems to count from 1, so its other rows would be misread.
            SkippedError: the answer names no option, or two.
        """
        text, texts = str(answer).strip(), self.texts
        labels = list(self.labels or ascii_uppercase[: len(texts)])
        is_value = text in texts if isinstance(answer, str) else answer in self.values
        if text in labels or (text.upper() in labels and not is_value):
            return ascii_uppercase[labels.index(text.upper())]
        index = int(float(text)) if re.fullmatch(r"-?[0-9]{1,9}(\.0)?", text) else None
        if is_value:
            position = texts.index(text) if text in texts else self.values.index(answer)
            if index in range(len(texts)) and index != position:
                raise SkippedError(_AMBIGUOUS)
            return ascii_uppercase[position] if as_letter else answer
        if index is None:
            if re.fullmatch("[A-Z]", text):
                raise SkippedError(_NO_SUCH_OPTION)
            return answer
        if index < 0:  # test sets hide their answers as -1
            raise SkippedError(_NO_SUCH_OPTION)
        if index >= len(texts):
            raise UsageError(
                f"the answer is {index}, but its {len(texts)} options are counted from 0: give "
                "the answers as letters"
            )
        return ascii_uppercase[index]


def shows_letters(text: str) -> bool:
    """Whether a text may list options by letter."""
    return all(re.search(rf"\b{letter}\b|\b{letter.lower()} ?[.)]", text) for letter in "AB")


def take_options(row: dict[str, Any]) -> Options | None:
    """Removes and returns a row's options. Those in an unknown form stay in the row."""
    for key in OPTION_KEYS:
        if options := _parse(decoded(row.get(key))):
            del row[key]
            return options
    layouts = [
        (start, ends) for start in _COLUMN_PREFIXES for ends in (ascii_lowercase, "123456789")
    ]
    # Columns named a and b may as well be the operands of a sum.
    if re.fullmatch("[A-Za-z]", str(row.get("answer")).strip()):
        layouts.append(("", ascii_lowercase))
    for prefix, labels in layouts:
        if f"{prefix}0" in row:
            labels = "0123456789"
        columns = list(takewhile(row.__contains__, (prefix + label for label in labels)))
        if options := _parse({key[-1]: row[key] for key in columns if row[key] != ""}):
            for key in columns:
                del row[key]
            return options
    return None


def _parse(given: Any) -> Options | None:
    labels: list[Any]
    match given:
        case {"text": list(values), "label": list(labels)} if len(values) == len(labels):
            pass
        case dict() if all(len(label) == 1 for label in given):
            labels = sorted(given)
            values = [given[label] for label in labels]
        case list() if all(isinstance(each, dict) and "label" in each for each in given):
            labels = [each["label"] for each in given]
            values = [each.get("text") for each in given]
        case list(values):
            labels = []
        case _:
            return None
    if not 2 <= len(values) <= len(ascii_uppercase):
        return None
    if not all(isinstance(value, str | int | float) for value in values):
        return None
    return Options(values, [str(label).upper() for label in labels])
