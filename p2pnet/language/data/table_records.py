"""Reads the chosen columns of a table as questions and answers."""

from __future__ import annotations

import json
import logging
from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Any

from p2pnet.base.command_advice import UnclearColumnsError, UnclearSpellingsError
from p2pnet.base.tasks import check_cancelled
from p2pnet.data.column_selection import ALL_COLUMNS, Selection
from p2pnet.data.label_spellings import separate_labels_text
from p2pnet.data.labels import NAMELESS, Names
from p2pnet.data.learned_tables import TableKey, same_table
from p2pnet.data.references import Reference
from p2pnet.data.table_rows import FIRST_ROWS, column_key
from p2pnet.errors import UsageError
from p2pnet.language.data.columns import (
    Cells,
    Columns,
    choose_columns,
    columns_in,
    contents,
    filled_cells,
    guess_columns,
    is_text,
    table_for,
)
from p2pnet.language.data.lookup_tables import JUDGED_ROWS, TableKind, kind_of
from p2pnet.language.data.messages import decoded
from p2pnet.language.data.questions import CONVERSATION_KEYS
from p2pnet.language.data.reply_kinds import ReplyCounts
from p2pnet.language.data.rows import Row
from p2pnet.language.data.sources import RecordFiles, RecordSource, StoredRecords, open_table_files

log = logging.getLogger(__name__)

_AS_RECORD = Columns(("question",), "answer")


class TableRecords(RecordSource):
    """The rows of `table`, reduced to a question and an answer. Raises as `choose_columns`."""

    def __init__(
        self, table: RecordSource, choice: Selection, remembered: Names = NAMELESS
    ) -> None:
        self.name, self.date, self.table, self.choice = table.name, table.date, table, choice
        first = _first_rows(table, choice, remembered)
        known = table_for(table.name, columns_in(first), choice, remembered)
        chosen = choose_columns(table.name, first, choice, known)
        self._columns = chosen._replace(
            is_task=choice.is_task, merges_spellings=table.merges_spellings
        )
        used = set(map(column_key, (*chosen.inputs, chosen.reply)))
        self.left_out = [name for name in columns_in(first) if column_key(name) not in used]

    def columns(self) -> Columns:
        return self._columns

    def identity(self) -> Any:
        return [self.table.identity(), self._columns.inputs, self._columns.reply]

    def _all_rows(self) -> Iterator[Row]:
        columns = self._columns
        for place, cells in self.table.cells((*columns.inputs, columns.reply), are_needed=True):
            self.share_read = self.table.share_read
            yield Row(place, json.dumps(columns.record(cells), ensure_ascii=False))


def _first_rows(table: RecordSource, choice: Selection, known: Names = NAMELESS) -> list[Cells]:
    wanted = (*(choice.columns or known.columns), choice.label or known.reply)
    return [cells for _, cells in islice(table.cells(wanted), FIRST_ROWS)]


def open_table(named: Reference, remembered: Names = NAMELESS) -> RecordSource | None:
    """Opens the chosen or remembered columns of some files; None if they are not tables.

    Raises:
        UsageError: they cannot be read, or the columns are unclear.
    """
    files = open_table_files(named)
    return None if files is None else TableRecords(files, named.choice, remembered)


def has_text_inputs(named: Reference) -> bool:
    """Whether a table is plainly meant for a language model, since its inputs are no numbers."""
    try:
        files = open_table_files(named)
        first = [] if files is None else _first_rows(files, named.choice)
    except UsageError:  # which the caller has met too
        return False
    inputs = named.choice.columns
    if inputs and not Columns(inputs).missing_in(columns_in(first)):
        return any(is_text(filled_cells(first, name)) for name in inputs)
    guess = guess_columns(first, Selection(named.choice.label))
    return guess is not None and all(
        is_text(cells) or column_key(name) == column_key(guess.reply)
        for name, cells in contents(first).items()
    )


def has_columns(source: RecordSource) -> bool:
    """Whether `with_remembered` could read some records differently."""
    if isinstance(source, StoredRecords):
        return False
    try:
        first = decoded(next(source.rows()).text)
    except UnclearColumnsError:
        return True
    keys = set(map(column_key, first)) if isinstance(first, dict) else set()
    return len(keys) > 1 and keys.isdisjoint(CONVERSATION_KEYS)


def with_remembered(source: RecordSource, remembered: Names) -> RecordSource:
    """Reads records by the columns that a model was trained on, if they have those."""
    if isinstance(source, TableRecords):
        again = TableRecords(source.table, source.choice, remembered)
        return source if again.columns() == source.columns() else again
    if not has_columns(source):
        return source
    present = columns_in(_first_rows(source, ALL_COLUMNS, remembered))
    if all(Columns(each.columns, each.reply).missing_in(present) for each in remembered.tables):
        return source
    return TableRecords(source, ALL_COLUMNS, remembered)


def table_names(sources: Sequence[RecordSource], remembered: Names = NAMELESS) -> list[Names]:
    """The columns, labels and kind of each source; NAMELESS unless its columns were chosen.

    Tables with the same columns count as one, so a few more rows belong to the same task.

    Raises:
        UnclearSpellingsError: in a file, two spellings of a label are common.
    """
    tables = _read_tables(sources, remembered)
    chosen = [source.columns() for source in sources]
    found = [tables[each.key].names(each) if each else NAMELESS for each in chosen]
    for key, table in tables.items():
        labelled = [
            source
            for source, columns, names in zip(sources, chosen, found, strict=True)
            if columns and columns.key == key and names.classes
        ]
        if labelled and (unclear := table.counts.merging.unclear):
            _report_unclear(labelled, unclear)
    return found


def _report_unclear(sources: Sequence[RecordSource], unclear: Sequence[tuple[str, str]]) -> None:
    """Asks for a file's choice. In a program's rows and stored datasets, spellings stay apart."""
    for source in sources:
        is_file = isinstance(source, TableRecords) and isinstance(source.table, RecordFiles)
        if is_file and (columns := source.columns()) and columns.merges_spellings is None:
            raise UnclearSpellingsError(source.name, *unclear[0])
    for pair in unclear:
        log.warning("%s", separate_labels_text(*pair))


def merged_spellings(source: RecordSource) -> dict[str, str]:
    """The label that replaces each merged spelling, in a table that has labels."""
    (table,) = _read_tables([source], NAMELESS).values()
    return table.counts.merging.usual


def unclear_tables(
    sources: Sequence[RecordSource], remembered: Names = NAMELESS
) -> list[RecordSource]:
    """Those that could be facts or a task, and that neither the user nor the model decides.

    Stored datasets are not among them: that was asked when they were registered.
    """
    tables = _read_tables(sources, remembered, JUDGED_ROWS)
    return [
        source
        for source in sources
        if isinstance(source, TableRecords) and source.columns().is_task is None
        if tables[source.columns().key].is_unclear
    ]


class _Table:
    """The rows of all sources with the same columns, and what a model remembers of those."""

    def __init__(self, known: Names) -> None:
        self._known, self.counts = known, ReplyCounts(known.classes)
        self._first: list[tuple[str, str]] = []

    def add(self, prompt: str, reply: str, merges: bool | None) -> None:
        self.counts.add(prompt, reply, merges)
        if prompt and reply and len(self._first) < JUDGED_ROWS:
            self._first.append((prompt, reply))

    @property
    def is_unclear(self) -> bool:
        return not self._known.reply and kind_of(self._first, self.counts) is TableKind.UNCLEAR

    def names(self, columns: Columns) -> Names:
        counts, is_task = self.counts, columns.is_task
        if is_task is None:
            is_task = self._known.is_task or self._seems_task
        is_closed = is_task and (counts.is_closed or self._known.classes)
        return Names(counts.labels if is_closed else (), columns.inputs, columns.reply, is_task)

    @property
    def _seems_task(self) -> bool:
        kind = kind_of(self._first, self.counts)
        if kind is TableKind.UNCLEAR:  # a model that knows the table has learned it as facts
            return self.counts.is_task and not self._known.reply
        return kind is TableKind.TASK


def _read_tables(
    sources: Sequence[RecordSource], remembered: Names, rows_max: int | None = None
) -> dict[TableKey, _Table]:
    tables: dict[TableKey, _Table] = {}
    for source in sources:
        if columns := source.columns():
            table = tables.setdefault(columns.key, _Table(same_table(remembered, columns.key)))
            for _, cells in islice(source.cells(), rows_max):
                check_cancelled()
                table.add(
                    _AS_RECORD.prompt(cells), _AS_RECORD.answer(cells), columns.merges_spellings
                )
    return tables
