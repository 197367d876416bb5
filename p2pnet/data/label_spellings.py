"""Finds the spellings of one label: they differ in case, spacing or the order of tags. Sans-I/O."""

from __future__ import annotations

import re
import unicodedata
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence

from p2pnet.base.text import caseless

_SPACING = re.compile(r"(?<!\d) | (?!\d)")  # 1 2 is not 12
_OTHER_WIDTH = re.compile("[\uff01-\uffee]+")
_FULL_STOP = re.compile(r"(?<=[^\W\d])\.\Z")
_TAG_SEPARATOR = re.compile(r"[;|、]|(?<!\d),|,(?!\d)")  # 1,5 is a number
_BRACKETS = re.compile(r"[(\[{]")  # the order of arguments counts
_INTEGER_AS_FLOAT = re.compile(r"(-?\d+)\.00?")  # 1.000 may be a thousand
_ALPHABET_MIN = 20  # letters


def label_key(label: str) -> str:
    """What is equal for all spellings of a label, even full-width or with a full stop."""
    text = _OTHER_WIDTH.sub(lambda found: unicodedata.normalize("NFKC", found[0]), label)
    text = _SPACING.sub("", " ".join(caseless(text).split()))
    text = _FULL_STOP.sub("", text)
    if number := _INTEGER_AS_FLOAT.fullmatch(text):
        return number[1]
    return text if _BRACKETS.search(text) else ";".join(sorted(_TAG_SEPARATOR.split(text)))


class Spellings:
    """Some labels, in any of their spellings."""

    def __init__(self, labels: Sequence[str]) -> None:
        self._labels = set(labels)
        self._by_key = {label_key(label): label for label in reversed(labels)}

    def label_of(self, text: str) -> str | None:
        """The first of the labels that a text spells, unless it is exactly another one."""
        return text if text in self._labels else self._by_key.get(label_key(text))


def count_labels(texts: Mapping[str, int], known: Sequence[str] = ()) -> Counter[str]:
    """Adds up the counts of each label's spellings, under its `known` or commonest one."""
    if not known and _spelling_is_learned(texts):
        return Counter(texts)
    commonest = sorted(texts, key=lambda text: (-texts[text], text))
    of_model, chosen, counts = Spellings(known), dict[str, str](), Counter[str]()
    for text in commonest:
        counts[of_model.label_of(text) or chosen.setdefault(label_key(text), text)] += texts[text]
    return counts


def distinct_labels(texts: Iterable[str]) -> tuple[str, ...]:
    """Each label once, in its commonest spelling, and in alphabetical order."""
    return tuple(sorted(count_labels(Counter(texts))))


def _spelling_is_learned(texts: Mapping[str, int]) -> bool:
    """Whether they are rankings of the same items, for example, or the letters of an alphabet."""
    is_alphabet = len(texts) >= _ALPHABET_MIN and all(len(text) == 1 for text in texts)
    return is_alphabet or len(set(map(label_key, texts))) == 1
