"""Selects a table's feature columns and its label column by name."""

from __future__ import annotations

import logging
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain, count

from p2pnet.base.command_advice import columns_value
from p2pnet.data.labels import normalize_name, places
from p2pnet.errors import UsageError

LABELS = ("y", "y_train", "labels", "label", "targets", "target", "classes", "class")
_NAMELESS_FIRST = "Unnamed: 0"  # as `unique_names` and pandas name it
_FLAG_MAX = 200  # characters

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Selection:
    """The columns that a user has selected from a table.

    `label`: the label column; "" for the one named like `LABELS`. `columns`: the feature columns,
    in order; () for all others. `needs_labels`: if False, the table may lack a label column.
    `is_task`: whether a language model learns it as a task; None if its replies decide that.
    `sheet`: of a workbook; "" for the first that has the columns. It selects no column, so it does
    not count in comparisons. `has_names`: if False, the first row is data, and the columns are
    named A, B and so on. `merges_spellings`: whether labels such as "spam" and "Spam" are one; None
    if only rare ones are merged. It does not count in comparisons either.
    """

    label: str = ""
    columns: tuple[str, ...] = ()
    needs_labels: bool = True
    is_task: bool | None = None
    sheet: str = field(default="", compare=False)
    has_names: bool = True
    merges_spellings: bool | None = field(default=None, compare=False)


ALL_COLUMNS = Selection()


class ColumnsError(UsageError):
    """A table cannot be read as it is. Other columns, or a language model, may succeed."""


def chosen_columns(path: object, names: Sequence[str], choice: Selection) -> tuple[list[int], int]:
    """Returns the indexes of the feature columns, and that of the label column or -1.

    Raises:
        UsageError: a column is missing, or several could be the label column.
    """
    label_at = _label_column(path, names, choice)
    taken = [_index_of(path, names, name) for name in choice.columns]
    if not taken:
        # pandas and R write the row index as an unnamed first column.
        taken = [at for at, name in enumerate(names) if not name.startswith(_NAMELESS_FIRST)]
        if len(taken) < len(names):
            log.warning(
                "%s: the first column has no name: it is taken for the row index and left out", path
            )
    taken = [at for at in taken if at != label_at]
    if not taken:
        raise UsageError(f"{path} has no feature columns besides {names[label_at]}")
    return taken, label_at


def reject_text_columns(
    path: object, names: Sequence[str], taken: Sequence[int], texts: Mapping[int, str]
) -> None:
    """Raises ColumnsError if `texts` has non-numeric columns: a sample value for each index."""
    if texts:
        shown = ", ".join(f"{names[at]} ({what})" for at, what in list(texts.items())[:8])
        others = [names[at] for at in taken if at not in texts]
        instead = f": {columns_flag(others)} selects the others" if others else ""
        raise ColumnsError(f"{path} has columns without numbers, {shown}{instead}")


def columns_flag(names: Sequence[str]) -> str:
    """Returns the command-line option that selects these columns."""
    value = columns_value(names)
    return f"--columns {shlex.quote(value) if len(value) < _FLAG_MAX else 'NAME,NAME…'}"


def column_key(name: str) -> str:
    """What is equal for two spellings of a column's name."""
    return normalize_name(name).casefold()


def unique_names(names: Sequence[str]) -> list[str]:
    """Names unnamed and duplicate columns, as pandas does."""
    found: dict[str, None] = {}
    for at, name in enumerate(names):
        name = name or f"Unnamed: {at}"
        free = chain([name], (f"{name}.{number}" for number in count(1)))
        found[next(candidate for candidate in free if candidate not in found)] = None
    return list(found)


def _label_column(path: object, names: Sequence[str], choice: Selection) -> int:
    if choice.label and (choice.needs_labels or places(names, [choice.label]) != [-1]):
        return _index_of(path, names, choice.label)
    found = [at for at, name in enumerate(names) if name.lower() in LABELS]
    found = [at for at in found if names[at] not in choice.columns]
    if len(found) > 1:
        several = " and ".join(names[at] for at in found)
        raise UsageError(f"{path} has the columns {several}: choose one with --label")
    if choice.needs_labels and not found:
        raise ColumnsError(
            f"{path} has the columns {_shown(names)}: choose the one to predict with --label"
        )
    return found[0] if found else -1


def _index_of(path: object, names: Sequence[str], name: str) -> int:
    (found,) = places(names, [normalize_name(name)])
    if found < 0:
        raise UsageError(f"{path} has no column {name!r}: it has {_shown(names)}")
    return found


def _shown(names: Sequence[str]) -> str:
    return ", ".join(names[:20]) + " …" * (len(names) > 20)
