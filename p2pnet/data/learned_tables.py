"""What a language model remembers of the tables that it has learned. Sans-I/O.

Each has its own columns and labels. A model that chats has no labels, so its replies are free.
"""

from __future__ import annotations

from collections.abc import Sequence

from p2pnet.data.column_selection import column_key
from p2pnet.data.labels import NAMELESS, TABLES_MAX, Names

TableKey = tuple[frozenset[str], str]


def table_key(table: Names) -> TableKey:
    """What is equal for the same columns in another order or case."""
    return frozenset(map(column_key, table.columns)), column_key(table.reply)


def joined_tables(datasets: Sequence[Names]) -> Names:
    """The names of a model that learns all these datasets. It chats unless all are tasks."""
    is_task, tables = all(each.is_task for each in datasets), dict[TableKey, Names]()
    for table in (table for each in datasets for table in each.tables):
        first = tables.get(key := table_key(table), table)
        classes = sorted({*first.classes, *table.classes}) if is_task and first.classes else ()
        tables[key] = first._replace(classes=tuple(classes), is_task=is_task)
    first, *others = list(tables.values())[:TABLES_MAX] or [NAMELESS]
    return first._replace(others=tuple(others))


def after_training(known: Names, learned: Names) -> Names:
    """The names of a trained model after another job, which decides whether it chats."""
    if learned.is_task and not known.is_task:
        return learned
    return joined_tables([learned, known])


def same_table(model: Names, key: TableKey) -> Names:
    """A model's table with these columns; NAMELESS if it has none."""
    return next((each for each in model.tables if table_key(each) == key), NAMELESS)


def tables_of(model: Names, data: Names) -> Names:
    """Those of a model's tables that some data consists of; all of them if that is unknown."""
    tables = [same_table(model, table_key(table)) for table in data.tables]
    return model if NAMELESS in tables or not tables else joined_tables(tables)


def all_labels(model: Names) -> tuple[str, ...]:
    """A network's classes, or the labels of all its tasks."""
    return tuple(dict.fromkeys(label for each in (model, *model.others) for label in each.classes))
