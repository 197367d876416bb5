"""A column that the replies depend on is never left out, and any other one is no obstacle."""

import pytest

from p2pnet.data.column_selection import Selection
from p2pnet.data.labels import Names
from p2pnet.errors import UsageError
from p2pnet.language.data.columns import guess_columns
from p2pnet.language.data.sources import ProgramRecords
from p2pnet.language.data.table_records import TableRecords

INSTRUCTION = "Say whether the writer of this sentence is glad or sad."


def moods(count, key="sentence", reply="response"):
    return [
        {"instruction": INSTRUCTION, key: f"Day {n}", reply: ("glad", "sad")[n % 2]}
        for n in range(count)
    ]


def facts(count):
    return [{"question": f"{n}?", "answer": f"{n}.", "author": f"A {n}"} for n in range(count)]


@pytest.mark.parametrize(
    "rows",
    [
        moods(2),
        [*moods(40), {"instruction": INSTRUCTION, "sentence": "Day 0", "response": "sad"}],
        [
            *({"instruction": f"{n}?", "sentence": "", "response": "a"} for n in range(900)),
            *moods(9),
        ],
        [row | {"sentence": number} for number, row in enumerate(moods(9))],
    ],
)
def test_replies_that_depend_on_an_unread_column_stop_the_command(rows):
    with pytest.raises(UsageError, match="--columns instruction,sentence --label response"):
        ProgramRecords(rows).stored()


@pytest.mark.parametrize(
    "rows",
    [
        moods(9, "input"),
        moods(9, "uuid"),
        [*facts(9), facts(1)[0] | {"answer": "No.", "author": "B"}],
        [row | {"sentence": "The same"} for row in moods(9)],
    ],
)
def test_other_unread_columns_are_left_out(rows):
    assert ProgramRecords(rows).stored()[1].records.count == len(rows)


def test_remembered_columns_need_it_too_but_chosen_ones_do_not():
    rows, remembered = ProgramRecords(moods(9)), Names((), ("instruction",), "response")
    with pytest.raises(UsageError, match="--columns instruction,sentence --label response"):
        TableRecords(rows, Selection(), remembered)
    assert (
        TableRecords(rows, Selection("response", ("instruction",))).stored()[1].records.count == 9
    )


def test_suggested_columns_include_the_one_that_decides():
    assert guess_columns(moods(9, reply="mood")).inputs == ("instruction", "sentence")
    assert guess_columns(moods(9, "uuid", "mood")).inputs == ("instruction",)
