"""A table whose replies look like labels is facts, a task, or something that its author decides."""

from __future__ import annotations

import random

import pytest

from p2pnet.data.column_selection import Selection
from p2pnet.language.data.sources import ProgramRecords
from p2pnet.language.data.table_records import TableRecords, table_names, unclear_tables

WORDS = [first + second for first in "bdfglmnprst" for second in ("ake", "ine", "ore", "ump")]


def words(count: int, seed: int) -> str:
    return " ".join(random.Random(seed).sample(WORDS, count))


@pytest.mark.parametrize(
    ("count", "row", "kind"),
    [
        (300, lambda n: (f"What does item {n} cost?", f"{5 + n % 9} euros"), "facts"),
        (60, lambda n: (f"How much is the {words(2, n)}?", f"${n}.50"), "facts"),
        (60, lambda n: (f"商品{n}多少钱\uff1f", f"{n % 9}元"), "facts"),
        (60, lambda n: (f"{words(6, n)}?", f"Ask in room {n % 3}."), "facts"),
        (60, lambda n: (words(2, n), f"It is kept on shelf {n}."), "facts"),
        (5000, lambda n: (f"What does item {n} cost?", f"{5 + n % 9} euros"), "unclear"),
        (300, lambda n: (f"What is {n} + 7?", str(n + 7)), "unclear"),
        (300, lambda n: (f"Who runs lab {n}?", ("Ann", "Bob")[n % 2]), "unclear"),
        (300, lambda n: (words(1, n), ("in stock", "sold out")[n % 2]), "unclear"),
        (300, lambda n: (words(7, n), f"{n}.99"), "unclear"),
        (60, lambda n: (f"{words(6, n)}?", ("yes", "no")[n % 2]), "unclear"),
        (40, lambda n: (words(9, n), ("Acme Inc.", "Bolt Ltd.")[n % 2]), "unclear"),
        (60, lambda n: (words(9, n), ("billing", "shipping")[n % 2]), "task"),
        (300, lambda n: (f"{words(6, n)}?", f"intent_{n % 7}"), "task"),
        (300, lambda n: (words(14, n), str(n % 5)), "task"),
        (60, lambda n: (f"order {n}", f'{{"id": {n}}}'), "task"),
    ],
)
def test_the_inputs_tell_facts_from_a_task(count: int, row, kind: str) -> None:
    rows = ProgramRecords([dict(zip("ab", row(n), strict=True)) for n in range(count)])
    table = TableRecords(rows, Selection("b"))
    found = "task" if table_names([table])[0].is_task else "facts"
    assert ("unclear" if unclear_tables([table]) else found) == kind
    for is_task in (True, False):
        decided = TableRecords(rows, Selection("b", is_task=is_task))
        assert (unclear_tables([decided]), table_names([decided])[0].is_task) == ([], is_task)
