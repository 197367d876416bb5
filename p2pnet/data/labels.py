"""What numbers stand for: labels as people write them, and the columns of tables.

Networks know classes by number. Names are numbered in the order of the alphabet, over all labels of
a file; whoever reads a second file goes by the names of the first (`remap_labels`).
"""

from __future__ import annotations

import logging
import math
import re
import unicodedata
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from p2pnet.base.text import printable
from p2pnet.errors import UsageError

Array = np.ndarray[Any, np.dtype[Any]]

_SHOWN = 10
# What spreadsheets, databases and pandas write where a value is missing.
_MISSING = ("", "na", "n/a", "#n/a", "nan", "null", "none", "<na>", "-", "?")

log = logging.getLogger(__name__)

_AMOUNT = re.compile(r"[-+]?[$€£¥]\s?[\d.,]+|[-+]?[\d.,]+\s?[$€£¥%]")


class Names(NamedTuple):
    """What the numbers of samples stand for, as far as their file says it.

    `classes`: by the numbers of labels; () if labels are numbers themselves. `columns`: of a table,
    without that of the labels.
    """

    classes: tuple[str, ...] = ()
    columns: tuple[str, ...] = ()


NAMELESS = Names()


def read_labels(text: Array) -> tuple[Array, tuple[str, ...]]:
    """Labels that are text as numbers, and their names; () if they are numbers themselves.

    Raises:
        UsageError: some are numbers and others, as it seems, should be.
    """
    text = np.char.decode(text, "utf-8", "replace") if text.dtype.kind == "S" else text
    cells, places = np.unique(text, return_inverse=True)
    texts = [normalize_name(cell) for cell in cells.tolist()]
    numbers = [finite(it) for it in texts]
    names = sorted(dict.fromkeys(texts))
    words = [name for name in names if finite(name) is None]
    if not words:
        return _plain(np.array(numbers))[places].reshape(text.shape), ()
    fractions = any(it is not None and not it.is_integer() for it in numbers)
    gaps = [word for word in words if word.lower() in _MISSING]
    if "" in names or fractions or (gaps and len(words) < len(names)):
        wrong = "" if "" in names else (gaps or words)[0]
        first = int(np.flatnonzero(places.reshape(-1) == texts.index(wrong))[0]) + 1
        what = f"{wrong[:40]!r}, but others are numbers" if wrong else "empty"
        raise UsageError(f"label {first} is {what}: leave such samples out, or fill them")
    if all(map(_AMOUNT.fullmatch, words)):
        raise UsageError(
            f"the label {words[0]!r} is a number with a unit: write it without, or with a word if "
            "it is the name of a class"
        )
    order = {name: number for number, name in enumerate(names)}
    table = np.array([order[it] for it in texts], np.int64)
    return table[places].reshape(text.shape), tuple(names)


def normalize_name(text: str) -> str:
    """The same name however it was typed: accents as one character or two, and any space."""
    return " ".join(printable(unicodedata.normalize("NFC", text)).split())


def finite(text: str) -> float | None:
    """The number that a text is; Python's own 1_000 and infinity are none."""
    try:
        found = float(text)
    except ValueError:
        return None
    return found if math.isfinite(found) and "_" not in text else None


def _plain(numbers: Array) -> Array:
    """Whole numbers as such."""
    whole = (numbers == np.round(numbers)).all() and (np.abs(numbers) < 2**53).all()
    return numbers.astype(np.int64) if whole else numbers


def remap_labels(y: Array, names: Sequence[str], known: Sequence[str], whose: str) -> Array:
    """Labels by the order of `known` instead of `names`; `whose` classes these are, for errors.

    Raises:
        UsageError: there is a label that is not known; names it.
    """
    place = {name: number for number, name in enumerate(known)}
    used = np.unique(y)
    unknown = [names[number] for number in used.tolist() if names[number] not in place]
    if unknown:
        raise UsageError(
            f"{whose} does not know the {'label' if len(unknown) == 1 else 'labels'} "
            f"{listed(unknown)}: it was trained with {listed(known)}"
        )
    table = np.array([place.get(name, -1) for name in names], np.int64)
    return table[y]


def places(names: Sequence[str], wanted: Sequence[str]) -> list[int]:
    """Where columns are; -1: nowhere. Their names may differ in upper and lower case alone."""
    exact = {name: at for at, name in enumerate(names)}
    folded, both = [it.casefold() for it in names], [it.casefold() for it in wanted]
    return [
        exact[name]
        if name in exact
        else folded.index(low)
        if folded.count(low) == both.count(low) == 1  # T and t may be two
        else -1
        for name, low in zip(wanted, both, strict=True)
    ]


def reorder_columns(x: Array, columns: Sequence[str], known: Sequence[str], whose: str) -> Array:
    """The columns of a table in the order of `known`, if it has any of these; else as they are.

    `whose` columns these are, for messages.

    Raises:
        UsageError: some are missing.
    """
    order = places(columns, known)
    if not (columns and known) or order == list(range(len(columns))):
        return x
    missing = [name for name, at in zip(known, order, strict=True) if at < 0]
    if len(missing) == len(known):
        log.warning(
            "%s has the columns %s: those of the data, %s, are taken for them in their order",
            whose, listed(known), listed(columns),
        )  # fmt: skip
        return x
    if missing:
        raise UsageError(
            f"{whose} has the columns {listed(known)}, but the data has {listed(columns)}: "
            f"{listed(missing)} missing"
        )
    if x.shape[1:] != (len(columns),):
        raise UsageError(f"the columns must come in the order that {whose} has: {listed(known)}")
    return x[:, order]


def listed(names: Sequence[str]) -> str:
    """Names for a message, the first ones if they are many."""
    shown = ", ".join(repr(name[:40]) for name in names[:_SHOWN])
    return f"{shown} and {len(names) - _SHOWN} more" if len(names) > _SHOWN else shown


def numbering(names: Sequence[str]) -> str:
    """For example "bee = 0, cat = 1", and whether two seem to be the same."""
    shown = ", ".join(f"{printable(it)} = {number}" for number, it in enumerate(names[:_SHOWN]))
    shown += " …" * (len(names) > _SHOWN)
    known: dict[str, str] = {}
    for name in names:
        letters = re.sub(r"[\W_]", "", unicodedata.normalize("NFKC", name).casefold())
        if letters and letters in known:
            return f"{shown}; {known[letters]!r} and {name!r} are two of them"
        known[letters] = name
    return shown
