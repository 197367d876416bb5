"""Chooses the columns of a table that are a model's input and its reply. Sans-I/O."""

from __future__ import annotations

import re
import unicodedata
from collections import defaultdict
from collections.abc import Hashable, Mapping, Sequence
from shlex import quote
from typing import Any, NamedTuple

from p2pnet.base.command_advice import UnclearColumnsError
from p2pnet.base.text import listed
from p2pnet.data.column_selection import LABELS, Selection, columns_flag
from p2pnet.data.labels import NAMELESS, Names, normalize_name
from p2pnet.data.learned_tables import TableKey, table_key
from p2pnet.data.references import with_choice
from p2pnet.data.table_rows import cell_text, column_key
from p2pnet.errors import UsageError
from p2pnet.language.data.records import ANSWER_KEYS
from p2pnet.language.data.reply_kinds import has_fields, is_number

Cells = Mapping[str, Any]

PROGRAM_DATA = "the data"  # the name of rows that are in no file
_COLUMNS_SHOWN = 20
_NEARLY_ALL = 0.8
REPLY_NAMES = (*ANSWER_KEYS, *LABELS, "reply", "category", "intent")
_ID_NAME = re.compile(r"(.*[\W_])?(id|uuid|idx|index|nr|no)|unnamed: \d+|__index_level_\d+__")
_ADDRESS_OR_DATE = re.compile(r"[^@\s]+@[^@\s]+|\d{1,4}[-./]\d\d?[-./]\d{1,4}([ T]\d\d?:\d.*)?")


class Columns(NamedTuple):
    """The columns that make a row a conversation.

    Attributes:
        is_task: the user's decision, if there is one; see `reply_kinds`.
        merges_spellings: likewise; see `label_spellings`.
    """

    inputs: tuple[str, ...]
    reply: str = ""
    is_task: bool | None = None
    merges_spellings: bool | None = None

    def prompt(self, cells: Cells) -> str:
        """The user's message; "" if all inputs are empty. Trained models depend on its form."""
        texts = [_text(cells, name) for name in self.inputs]
        if len(texts) == 1 or not any(texts):
            return texts[0]
        lines = (f"{name}: {text}" for name, text in zip(self.inputs, texts, strict=True))
        return "\n".join(line.rstrip() for line in lines)

    def answer(self, cells: Cells) -> str:
        """The reply to train on."""
        return _text(cells, self.reply)

    def record(self, cells: Cells) -> dict[str, str]:
        """A record that every objective can read."""
        return {"question": self.prompt(cells), "answer": self.answer(cells)}

    def missing_in(self, present: Sequence[str]) -> list[str]:
        """Those of the columns that a table lacks."""
        keys = {"", *map(column_key, present)}
        return [name for name in (*self.inputs, self.reply) if column_key(name) not in keys]

    def to_json(self) -> dict[str, Any]:
        """The stored form. It lacks what does not apply, since equal data must keep its bytes."""
        found = self._asdict()
        if self.merges_spellings is None:
            del found["merges_spellings"]
        return found

    @property
    def key(self) -> TableKey:
        """See `table_key`."""
        return table_key(Names(columns=self.inputs, reply=self.reply))


def _text(cells: Cells, name: str) -> str:
    if name not in cells:
        name = next((each for each in cells if column_key(each) == column_key(name)), name)
    return unicodedata.normalize("NFC", cell_text(cells.get(name))).strip()


def columns_in(rows: Sequence[Cells]) -> list[str]:
    """The names of the columns that some rows have."""
    return list(dict.fromkeys(normalize_name(name) for row in rows for name in row))


def table_for(name: str, present: Sequence[str], choice: Selection, model: Names) -> Names:
    """The one of a model's tables that a file with these columns is meant for; else NAMELESS.

    Raises:
        UsageError: that is unclear, and it matters.
    """

    def likeness(table: Names) -> tuple[bool, bool, bool]:
        columns, reply = table_key(table)
        has_inputs = columns == set(map(column_key, choice.columns))
        return (
            reply == column_key(choice.label),
            has_inputs if choice.columns else not Columns(table.columns).missing_in(present),
            choice.needs_labels and not Columns((), reply).missing_in(present),
        )

    best = max(map(likeness, model.tables), default=())
    tables = [table for table in model.tables if likeness(table) == best]
    if len(tables) == 1 and (any(best) or model.is_task):
        return tables[0]
    needs_task = model.is_task and not choice.needs_labels
    if needs_task or (any(best) and not (choice.columns and choice.label)):
        options = [f"{columns_flag(each.columns)} --label {quote(each.reply)}" for each in tables]
        raise UsageError(
            f"the model has learned several tables: say which one {name} is for, by "
            f"{listed(options, _COLUMNS_SHOWN, ' or ')}"
        )
    return NAMELESS


def choose_columns(
    name: str, rows: Sequence[Cells], choice: Selection, remembered: Names = NAMELESS
) -> Columns:
    """The user's choice, completed by one of a model's tables, given a table's first rows.

    Several columns are never taken unless they are named, since some may be private.

    Raises:
        UsageError: the table lacks these columns, or there is no choice.
    """
    if not (present := columns_in(rows)):
        raise UsageError(f"{name} has no rows: add some below the columns' names")
    reply = choice.label or remembered.reply
    inputs = choice.columns or remembered.columns
    if Columns(inputs).key == Columns(remembered.columns).key:
        inputs = remembered.columns  # their order and spelling are part of the prompt
    if column_key(reply) in map(column_key, inputs):
        raise UsageError(f"{reply!r} cannot be both an input and the reply: change --columns")
    others = [column for column in present if column_key(column) != column_key(reply)]
    if not choice.columns and len(others) == 1 and len(inputs) <= 1:
        inputs = (others[0],)
    missing = Columns(inputs, reply if choice.needs_labels else "").missing_in(present)
    if inputs and not missing and (reply or not choice.needs_labels):
        is_remembered = choice.needs_labels and not choice.columns
        if is_remembered and (needed := _with_deciding(rows, inputs, reply)) != inputs:
            problem = f"the replies in {name} depend on a column that the model has not read before"
            raise unclear_columns_error(name, problem, needed, reply)
        return Columns(inputs, reply)
    problem = f"{name} has the columns {listed(present, _COLUMNS_SHOWN)}"
    if missing:
        problem = f"{name} has no column {missing[0]!r}, but {listed(present, _COLUMNS_SHOWN)}"
    known = Selection(
        "" if reply in missing else reply,
        () if {*inputs} & {*missing} else inputs,
        choice.needs_labels,
    )
    if (guess := guess_columns(rows, known)) is None:
        raise UsageError(
            f"{problem}: name the input with --columns, and the reply, if it has one, with --label"
        )
    raise unclear_columns_error(
        name, problem, guess.inputs, guess.reply if choice.needs_labels else ""
    )


def unclear_columns_error(
    name: str, problem: str, inputs: Sequence[str], reply: str
) -> UnclearColumnsError:
    """The error that suggests these columns for the data `name`."""
    if name == PROGRAM_DATA:
        in_python = f"columns={list(inputs)!r}" + (f", label={reply!r}" if reply else "")
    else:
        in_python = f"{with_choice('FILE', reply, inputs)!r} for just this file"
    return UnclearColumnsError(problem, inputs, reply, in_python)


def guess_columns(rows: Sequence[Cells], known: Selection | None = None) -> Columns | None:
    """The likeliest input and reply, to suggest to the user; None if there are too few columns."""
    known = known or Selection()
    taken = set(map(column_key, (*known.columns, known.label)))
    texts = {name: cells for name, cells in contents(rows).items() if column_key(name) not in taken}
    reply = known.label
    if known.needs_labels and not reply and texts:
        reply = max(reversed(texts), key=lambda name: _reply_rank(name, texts[name]))
        del texts[reply]
    longest = sorted(texts, key=lambda name: -sum(map(len, texts[name])))[:1]
    inputs = known.columns or tuple(longest if any(map(is_text, texts.values())) else texts)
    if inputs and reply and not known.columns:
        inputs = _with_deciding(rows, inputs, reply)
    return Columns(inputs, reply) if inputs and (reply or not known.needs_labels) else None


def _with_deciding(rows: Sequence[Cells], inputs: tuple[str, ...], reply: str) -> tuple[str, ...]:
    chosen, taken = Columns(inputs, reply), set(map(column_key, (*inputs, reply)))
    others = [name for name in contents(rows) if column_key(name) not in taken]
    prompts, replies = list(map(chosen.prompt, rows)), list(map(chosen.answer, rows))
    needed = deciding_column(rows, prompts, replies, others)
    return (*inputs, needed) if needed else inputs


def deciding_column(
    rows: Sequence[Cells], prompts: Sequence[str], replies: Sequence[str], others: Sequence[str]
) -> str:
    """One of the other columns that decides the replies where the prompts do not; else ""."""
    is_ambiguous = _are_ambiguous(prompts, replies)
    for name in sorted(others, key=lambda name: -sum(map(len, filled_cells(rows, name)))):
        cells = [_text(row, name) for row in rows]
        is_still = _are_ambiguous(list(zip(prompts, cells, strict=True)), replies)
        filled = [at for at, cell in enumerate(cells) if cell]
        decided = [not is_still[at] for at in filled if is_ambiguous[at]]
        # Any table may have a few questions twice, and a few rows that contradict each other.
        if 2 * len(decided) > len(filled) > 1 and sum(decided) >= _NEARLY_ALL * len(decided):
            return name
    return ""


def _are_ambiguous(prompts: Sequence[Hashable], replies: Sequence[str]) -> list[bool]:
    """Whether each prompt has several replies."""
    found = defaultdict[Hashable, set[str]](set)
    for prompt, reply in zip(prompts, replies, strict=True):
        found[prompt].add(reply)
    return [len(found[prompt]) > 1 for prompt in prompts]


def _reply_rank(name: str, cells: Sequence[str]) -> tuple[bool, ...]:
    return column_key(name) in REPLY_NAMES, all(map(has_fields, cells)), _repeats(cells)


def _repeats(cells: Sequence[str]) -> bool:
    return 2 * len(set(cells)) <= len(cells)


def contents(rows: Sequence[Cells]) -> dict[str, list[str]]:
    """The filled cells of each column, except for columns of ids, e-mail addresses or dates."""
    return {
        name: cells
        for name in columns_in(rows)
        if not all(map(_ADDRESS_OR_DATE.fullmatch, cells := filled_cells(rows, name)))
        and not _ID_NAME.fullmatch(column_key(name))
    }


def filled_cells(rows: Sequence[Cells], name: str) -> list[str]:
    """A column's texts that are not empty."""
    return [text for row in rows if (text := _text(row, name))]


def is_text(cells: Sequence[str]) -> bool:
    """Whether most cells are neither numbers, nor lists of them."""
    return 2 * sum(is_number(re.sub(r"[\[\]]", "", cell)) for cell in cells) < len(cells)
