"""Finds the spellings of one label: they differ in case, spacing or the order of tags. Sans-I/O.

They may also be different labels, such as mW and MW. So only a rare one is taken for a mistake.
"""

from __future__ import annotations

import re
import unicodedata
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

from p2pnet.base.text import caseless, counted

_SPACING = re.compile(r"(?<!\d) | (?!\d)")  # 1 2 is not 12
_OTHER_WIDTH = re.compile("[\uff01-\uffee]+")
_FULL_STOP = re.compile(r"(?<=[^\W\d])\.\Z")
_TAG_SEPARATOR = re.compile(r"[;|、]|(?<!\d),|,(?!\d)")  # 1,5 is a number
_BRACKETS = re.compile(r"[(\[{]")  # the order of arguments counts
_INTEGER_AS_FLOAT = re.compile(r"(-?\d+)\.00?")  # 1.000 may be a thousand
_ALPHABET_MIN = 20  # letters
# A rare spelling has at most so many rows, and at most this share of the usual one's.
_RARE_ROWS_MAX, _RARE_SHARE_MAX = 10, 0.1
_USUAL_ROWS_MIN = 3  # beside which a single row is rare


def label_key(label: str) -> str:
    """What is equal for all spellings of a label, even full-width or with a full stop."""
    text = _OTHER_WIDTH.sub(lambda found: unicodedata.normalize("NFKC", found[0]), label)
    if not text.isprintable():
        text = "".join(char for char in text if unicodedata.category(char) != "Cf")  # invisible
    text = _SPACING.sub("", " ".join(caseless(text).split()))
    text = _FULL_STOP.sub("", text)
    if number := _INTEGER_AS_FLOAT.fullmatch(text):
        return number[1]
    return text if _BRACKETS.search(text) else ";".join(sorted(_TAG_SEPARATOR.split(text)))


def by_key(labels: Iterable[str]) -> dict[str, list[str]]:
    """Groups the spellings of each label."""
    groups = defaultdict[str, list[str]](list)
    for label in dict.fromkeys(labels):
        groups[label_key(label)].append(label)
    return groups


def has_several_spellings(labels: Collection[str]) -> bool:
    """Whether two of some labels could be the same."""
    return len(by_key(labels)) < len(set(labels))


class Spellings:
    """Some labels, in any of their spellings."""

    def __init__(self, labels: Sequence[str]) -> None:
        self._by_key = by_key(labels)

    def label_of(self, text: str) -> str:
        """The label that a text spells; the text itself unless there is exactly one."""
        labels = self._by_key.get(label_key(text), [])
        return labels[0] if len(labels) == 1 else text


class Merging(NamedTuple):
    """What becomes of some labels' spellings.

    Attributes:
        usual: the label that replaces each merged spelling.
        unclear: the pairs of spellings that are both common, so that only the user knows.
    """

    usual: dict[str, str]
    unclear: list[tuple[str, str]]

    def counts(self, rows: Mapping[str, int]) -> Counter[str]:
        """The rows of each label that is left."""
        found = Counter[str]()
        for label, count in rows.items():
            found[self.usual.get(label, label)] += count
        return found

    def notes(self, rows: Mapping[str, int]) -> list[str]:
        """What the user is told."""
        merged = [
            f"the label {label!r} is read as {usual!r}, in {counted(rows[label], 'row')}"
            for label, usual in self.usual.items()
            if rows[label]
        ]
        return merged + [separate_labels_text(*pair) for pair in self.unclear]


def separate_labels_text(one: str, other: str) -> str:
    """The note on spellings that stay apart, since their data has no file to decide for."""
    return f"{one!r} and {other!r} are separate labels: if they mean the same, spell them alike"


def merge_spellings(
    rows: Mapping[str, int], known: Sequence[str] = (), chosen: Mapping[str, bool] | None = None
) -> Merging:
    """Merges the rare spellings of each label into its `known` or commonest one.

    A label's spellings are all merged or all kept, so `Spellings` finds the same from what is left.

    Args:
        rows: how many have each spelling.
        known: a model's labels.
        chosen: whether the user merges a spelling, where they have said so.
    """
    found, chosen, of_model = Merging({}, []), chosen or {}, by_key(known)
    if not known and _spelling_is_learned(rows):
        return found
    commonest = sorted(rows, key=lambda label: (-rows[label], label))
    for key, spellings in by_key(commonest).items():
        usual, *also_known = of_model.get(key) or spellings[:1]
        others = [each for each in spellings if each != usual]
        if also_known or any(chosen.get(each) is False for each in others):
            continue
        undecided = (each for each in others if each not in chosen)
        if common := [each for each in undecided if not _is_rare(rows[each], rows.get(usual, 0))]:
            found.unclear.append((usual, common[0]))
        else:
            found.usual.update(dict.fromkeys(others, usual))
    return found


def _is_rare(rows: int, usual_rows: int) -> bool:
    """The usual spelling has no rows if only the model has it."""
    if not usual_rows:
        return rows <= _RARE_ROWS_MAX
    is_single = rows == 1 and usual_rows >= _USUAL_ROWS_MIN
    return is_single or rows <= min(_RARE_ROWS_MAX, _RARE_SHARE_MAX * usual_rows)


def _spelling_is_learned(texts: Mapping[str, int]) -> bool:
    """Whether they are rankings of the same items, for example, or the letters of an alphabet."""
    is_alphabet = len(texts) >= _ALPHABET_MIN and all(len(text) == 1 for text in texts)
    return is_alphabet or len(by_key(texts)) == 1
