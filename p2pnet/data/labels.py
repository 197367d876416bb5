"""Class names and column names, and their mapping to indexes.

Networks know classes by number. Class names are numbered in alphabetical order, over all labels of
a file. A second file is mapped to the names of the first (`remap_labels`).
"""

from __future__ import annotations

import logging
import math
import re
import unicodedata
from collections.abc import Collection, Sequence
from typing import Any, NamedTuple

import numpy as np

from p2pnet.base.text import listed, printable
from p2pnet.data.columns import Array
from p2pnet.errors import UsageError

TABLES_MAX = 64  # that a language model remembers
_SHOWN = 10
# What spreadsheets, databases and pandas write where a value is missing.
_MISSING = ("", "na", "n/a", "#n/a", "nan", "null", "none", "<na>", "-", "?")

log = logging.getLogger(__name__)

_CONTROL = re.compile("[\x00-\x1f\x7f-\x9f\ud800-\udfff]")
_AMOUNT = re.compile(r"[-+]?[$€£¥]\s?[\d.,]+|[-+]?[\d.,]+\s?[$€£¥%]")


class Names(NamedTuple):
    """The class and column names of a dataset, if its file has them.

    `classes`: by label number; () if the labels are numbers. `columns`: a table's feature columns,
    without the label column.

    A language model that was trained on a table also has the name of its `reply` column. Its
    `classes` are then all replies, if they are a closed set. `is_task`: it has learned only labels,
    numbers or fields, and no longer chats. Further tables are in `others`; see `learned_tables`.
    """

    classes: tuple[str, ...] = ()
    columns: tuple[str, ...] = ()
    reply: str = ""
    is_task: bool = False
    others: tuple[Names, ...] = ()

    @property
    def tables(self) -> tuple[Names, ...]:
        """Each table of a language model, by itself."""
        return (self._replace(others=()), *self.others) if self.reply else ()

    def to_json(self) -> dict[str, Any]:
        """The stored form. It lacks what does not apply, since equal data must keep its bytes."""
        found: dict[str, Any] = {"classes": self.classes, "columns": self.columns}
        if self.reply:
            found |= {"reply": self.reply, "is_task": self.is_task}
        if self.others:
            found["others"] = [table.to_json() for table in self.others]
        return found


NAMELESS = Names()


def names_from_json(stored: Any) -> Names:
    """Reads `Names.to_json`. Raises ValueError if it is malformed."""
    first, others = _table_from_json(stored), stored.get("others", [])
    if not isinstance(others, list) or len(others) >= TABLES_MAX:
        raise ValueError(f"it needs a list of up to {TABLES_MAX} tables")
    return first._replace(others=tuple(map(_table_from_json, others)))


def _table_from_json(stored: Any) -> Names:
    found: list[Any] = [
        stored.get(key, []) if isinstance(stored, dict) else None for key in ("classes", "columns")
    ]
    for names in found:
        if not isinstance(names, list) or not all(isinstance(name, str) for name in names):
            raise ValueError("its labels have no names")
    classes, columns = map(tuple, found)
    reply, is_task = str(stored.get("reply", "")), stored.get("is_task") is True
    # 0.6.0 stored a table's labels even for a model that chats.
    return Names(classes if is_task or not reply else (), columns, reply, is_task)


def read_labels(text: Array) -> tuple[Array, tuple[str, ...]]:
    """Converts text labels to numbers. Returns them and the class names; () if they are numeric.

    Raises:
        UsageError: most labels are numbers, and others seem to be missing or malformed.
    """
    text = np.char.decode(text, "utf-8", "replace") if text.dtype.kind == "S" else text
    cells, places = np.unique(text, return_inverse=True)
    texts = [normalize_label(cell) for cell in cells.tolist()]
    numbers = [finite(label) for label in texts]
    names = sorted(dict.fromkeys(texts))
    words = [name for name in names if finite(name) is None]
    if not words:
        return _plain(np.array(numbers))[places].reshape(text.shape), ()
    fractions = any(number is not None and not number.is_integer() for number in numbers)
    gaps = list(filter(is_missing, words))
    if "" in names or fractions or (gaps and len(words) < len(names)):
        wrong = "" if "" in names else (gaps or words)[0]
        first = int(np.flatnonzero(places.reshape(-1) == texts.index(wrong))[0]) + 1
        what = f"{wrong[:40]!r}, but others are numbers" if wrong else "empty"
        raise UsageError(f"label {first} is {what}: leave such samples out, or fill them")
    if all(map(_AMOUNT.fullmatch, words)):
        raise UsageError(
            f"the label {words[0]!r} is a number with a unit: remove the unit, or, if it "
            "names a class, begin it with a letter"
        )
    return remap_labels(places, texts, names, "").reshape(text.shape), tuple(names)


def is_missing(label: str) -> bool:
    """Whether a cell stands for no value, if the others are numbers."""
    return label.lower() in _MISSING


def normalize_label(text: str) -> str:
    """Like `normalize_name`, but keeps joiners and all else except for control characters."""
    return " ".join(_CONTROL.sub(" ", unicodedata.normalize("NFC", text)).split())


def as_known(label: str, known: Collection[str]) -> str:
    """A label as a network knows it. Up to 0.7.0, spaces replaced its invisible characters."""
    earlier = normalize_name(label)
    return earlier if label not in known and earlier in known else label


def normalize_name(text: str) -> str:
    """Normalizes a name's Unicode composition and whitespace, so that equal names compare equal."""
    return " ".join(printable(unicodedata.normalize("NFC", text)).split())


def finite(text: str) -> float | None:
    """Parses a finite number; None for other text, including Python's 1_000 and infinity."""
    try:
        found = float(text)
    except ValueError:
        return None
    return found if math.isfinite(found) and "_" not in text else None


def _plain(numbers: Array) -> Array:
    """Converts an array to int64 if all its values are integers."""
    whole = (numbers == np.round(numbers)).all() and (np.abs(numbers) < 2**53).all()
    return numbers.astype(np.int64) if whole else numbers


def remap_labels(y: Array, names: Sequence[str], known: Sequence[str], whose: str) -> Array:
    """Maps labels from the order of `names` to that of `known`. `whose` names `known` in errors.

    Raises:
        UsageError: a label is not in `known`; the message names it.
    """
    place = {name: number for number, name in enumerate(known)}
    names = [as_known(name, place) for name in names]
    used = np.unique(y)
    unknown = [names[number] for number in used.tolist() if names[number] not in place]
    if unknown:
        raise UsageError(
            f"{whose} does not know the {'label' if len(unknown) == 1 else 'labels'} "
            f"{quoted(unknown)}: it was trained with {quoted(known)}"
        )
    table = np.array([place.get(name, -1) for name in names], np.int64)
    return table[y]


def places(names: Sequence[str], wanted: Sequence[str]) -> list[int]:
    """Returns the index of each wanted column, or -1. Case is ignored if that is unambiguous."""
    exact = {name: at for at, name in enumerate(names)}
    folded, both = [name.casefold() for name in names], [name.casefold() for name in wanted]
    return [
        exact[name]
        if name in exact
        else folded.index(low)
        if folded.count(low) == both.count(low) == 1  # T and t may be different columns
        else -1
        for name, low in zip(wanted, both, strict=True)
    ]


def reorder_columns(x: Array, columns: Sequence[str], known: Sequence[str], whose: str) -> Array:
    """Reorders a table's columns to match `known`. Those without names are matched by position.

    `whose` names the owner of `known` in messages.

    Raises:
        UsageError: some columns are missing.
    """
    order = places(columns, known)
    if not (columns and known) or order == list(range(len(columns))):
        return x
    missing = [name for name, at in zip(known, order, strict=True) if at < 0]
    if len(missing) == len(known) and (_are_letters(columns) or _are_letters(known)):
        log.warning(
            "%s has the columns %s: the data's columns %s are matched to them by position",
            whose, quoted(known), quoted(columns),
        )  # fmt: skip
        return x
    if missing:
        raise UsageError(
            f"{whose} has the columns {quoted(known)}, but the data has {quoted(columns)}: "
            f"{quoted(missing)} missing"
        )
    if x.shape[1:] != (len(columns),):
        raise UsageError(f"the columns must come in the order that {whose} has: {quoted(known)}")
    return x[:, order]


def _are_letters(columns: Sequence[str]) -> bool:
    """Whether these are the names that a table without a header gets."""
    return all(re.fullmatch("[A-Z]{1,3}", name) for name in columns)


def quoted(names: Sequence[str]) -> str:
    """Quotes names for a message; only the first few if there are many."""
    return listed([repr(name[:40]) for name in names], _SHOWN)


def numbering(names: Sequence[str]) -> str:
    """Formats classes as "bee = 0, cat = 1", with a warning if two look like the same name."""
    shown = ", ".join(f"{_shown(name)} = {number}" for number, name in enumerate(names[:_SHOWN]))
    shown += " …" * (len(names) > _SHOWN)
    known: dict[str, str] = {}
    for name in names:
        letters = re.sub(r"[\W_]", "", unicodedata.normalize("NFKC", name).casefold())
        if letters and letters in known:
            return f"{shown}; {known[letters]!r} and {name!r} are counted as separate classes"
        known[letters] = name
    return shown


def _shown(label: str) -> str:
    """A label that is safe to print. Joiners are part of Persian's and other scripts' words."""
    return "".join(char if char in "\u200c\u200d" else printable(char) for char in label)


def labels_as_text(labels: Array) -> Array:
    """Converts labels to text, with "" for pandas' missing values."""
    if labels.dtype.kind != "O":
        return labels.astype(str)
    none = ("None", "nan", "<NA>", "NaT")
    texts = [
        label if isinstance(label, str) else "" if str(label) in none else str(label)
        for label in labels.reshape(-1)
    ]
    return np.array(texts).reshape(labels.shape)
