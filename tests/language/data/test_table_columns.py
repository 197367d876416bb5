"""Any columns of any table become conversations, and nothing else of it reaches peers."""

from __future__ import annotations

import csv
import gzip
import json
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest
from pyarrow import parquet

from p2pnet.base.command_advice import UnclearColumnsError
from p2pnet.data.column_selection import Selection
from p2pnet.data.labels import NAMELESS, Names
from p2pnet.data.references import parse_reference
from p2pnet.data.sorted_slices import warn_if_sorted
from p2pnet.errors import UsageError
from p2pnet.language.data.messages import SkippedError
from p2pnet.language.data.records import fields_of, parse_record
from p2pnet.language.data.sources import ProgramRecords, RecordSource, open_records
from p2pnet.language.data.table_records import (
    TableRecords,
    open_table,
    table_names,
    with_remembered,
)
from p2pnet.language.data.unread_keys import without_unread
from p2pnet.training.data.intake import recognize
from p2pnet.training.data.training_data import TrainingData

FORM = [
    {"Mail": "ann@example.org", "Floor": 3, "Message": "The tap\ndrips.", "Who": "plumber"},
    {"Mail": "bob@example.org", "Floor": 0, "Message": "No light, again", "Who": "total"},
]


def save(path: Path, rows: list[dict[str, Any]]) -> str:
    lines = [["A title"], [], list(rows[0]), *(list(row.values()) for row in rows)]
    if path.suffix == ".xlsx":
        book = pytest.importorskip("openpyxl").Workbook()
        for line in lines:
            book.active.append(line)
        book.save(path)
    elif path.suffix == ".parquet":
        parquet.write_table(pa.Table.from_pylist(rows), path)
    elif path.suffix == ".json":
        path.write_text(json.dumps(rows, indent=1))
    elif path.suffix == ".jsonl":
        path.write_text("\n".join(map(json.dumps, rows)))
    else:
        with (gzip.open if path.suffix == ".gz" else open)(path, "wt", newline="") as file:
            csv.writer(file, delimiter="\t" if path.suffix == ".tsv" else ",").writerows(lines)
    return str(path)


def pairs(source: RecordSource) -> list[tuple[str, ...]]:
    return [tuple(text for _, text in fields_of(row.text)) for row in source.rows()]


def table(ref: str, remembered: Names = NAMELESS) -> RecordSource:
    return open_table(parse_reference(ref), remembered)


@pytest.mark.parametrize("kind", ["csv", "tsv", "csv.gz", "xlsx", "parquet", "json", "jsonl"])
def test_every_file_type_gives_the_same_conversations(tmp_path: Path, kind: str) -> None:
    file = save(tmp_path / f"form.{kind}", FORM)
    ref = f"{file}#columns=floor,message&label=who"
    expected = [
        ("floor: 3\nmessage: The tap\ndrips.", "plumber"),
        ("floor: 0\nmessage: No light, again", "total"),
    ]
    assert pairs(table(ref)) == expected
    remembered = Names((), ("floor", "message"), "who")
    for choice in ("", "#columns=Message,Floor"):
        assert pairs(table(file + choice, remembered)) == expected
    assert TrainingData(ref).about()["records"] == 2
    assert b"example.org" not in table(ref).stored()[0].x.tobytes()
    for choice in ("", "#label=Who", "#columns=Mesage&label=Who"):
        with pytest.raises(UnclearColumnsError, match="--columns Message --label Who"):
            table(file + choice)


def test_objects_and_named_classes_are_replies(tmp_path: Path) -> None:
    file = save(tmp_path / "a.jsonl", [{"text": "Zoë, 7", "output": {"name": "Zoë", "age": 7}}])
    assert pairs(table(f"{file}#label=output")) == [("Zoë, 7", '{"name": "Zoë", "age": 7}')]
    info = {"info": {"features": {"label": {"_type": "ClassLabel", "names": ["bad", "good"]}}}}
    rows = pa.table(
        {"text": ["a", "b"], "label": [1, 0]}, metadata={"huggingface": json.dumps(info)}
    )
    parquet.write_table(rows, tmp_path / "a.parquet")
    assert pairs(table(f"{tmp_path}/a.parquet#label=label")) == [("a", "good"), ("b", "bad")]


def test_the_sheet_with_the_columns_is_read(tmp_path: Path) -> None:
    book = pytest.importorskip("openpyxl").load_workbook(file := save(tmp_path / "a.xlsx", FORM))
    book.create_sheet("Read me", 0).append(["Notes"])
    book.save(file)
    assert TrainingData(f"{file}#columns=Message&label=Who").about()["records"] == 2


def test_numbers_are_conversations_only_for_a_language_model(tmp_path: Path) -> None:
    file = save(tmp_path / "a.csv", [{"a": 1, "b": 2, "sum": 3}])
    data = TrainingData(ref := f"{file}#columns=a,b&label=sum")
    assert "records" not in data.about()
    data.as_records()
    assert data.about()["records"] == TrainingData(f"{ref}#task=yes").about()["records"] == 1


def test_a_later_file_needs_the_columns_too(tmp_path: Path) -> None:
    save(tmp_path / "a.csv", FORM)
    save(tmp_path / "b.csv", [{"Text": "a", "Who": "b"}])
    with pytest.raises(UsageError, match=r"b\.csv has no column 'Message'"):
        pairs(table(f"{tmp_path}#columns=Message&label=Who"))


def replying(replies: list[Any], is_task: bool | None = None) -> RecordSource:
    rows = [{"a": f"Is order A-{n} here?", "b": reply} for n, reply in enumerate(replies)]
    return TableRecords(ProgramRecords(rows), Selection("b", is_task=is_task))


@pytest.mark.parametrize(
    ("replies", "is_task", "labels"),
    [
        (["late", "lost in the post"] * 3, True, 2),
        ([0, 1, 2] * 2, True, 3),
        ([1.5, 20, 300], True, 0),
        (["ask(name[Dirt], year[2012])"] * 3, True, 0),
        ([{"late": True}] * 3, True, 0),
        (["A-0", "A-1", "A-2"], True, 0),
        (["It comes on Monday.", "Ask Ann."] * 30, False, 0),
        (["我们每周一晚上在大厅见面", "请问安。"] * 30, False, 0),
        (["Monday", "In the hall", "45"], False, 0),
    ],
)
def test_replies_tell_a_task_from_a_faq(replies: list[Any], is_task: bool, labels: int) -> None:
    (names,) = table_names([replying(replies)])
    assert (names.is_task, len(names.classes)) == (is_task, labels)
    assert table_names([replying(replies, not is_task)])[0].is_task != is_task


@pytest.mark.parametrize(
    "labels",
    [("order", "here"), ("[ham]", "[spam]"), ("Acme Inc.", "No."), ('{"a": 1}', "so " * 99 + "on")],
)
def test_a_few_frequent_labels_are_closed_whatever_their_text(labels: tuple[str, ...]) -> None:
    assert table_names([replying([*labels] * 5, True)])[0].classes == tuple(sorted(labels))


def test_fields_that_several_rows_tell_of_are_not_closed() -> None:
    replies = [f"name[{number}]" for number in range(30)] * 3
    assert table_names([replying(replies, True)])[0].classes == ()


def test_a_few_more_rows_belong_to_the_same_task() -> None:
    large, small = table_names([replying(["late", "lost"] * 5), replying(["broken"])])
    assert large == small == Names(("broken", "late", "lost"), ("a",), "b", True)


def test_classification_tables_keep_their_texts_and_class_0() -> None:
    row = {"instruction": "Who?", "text": "It drips.", "output": "plumber"}
    assert pairs(ProgramRecords([row])) == [("Who?\n\nIt drips.", "plumber")]
    assert pairs(ProgramRecords([row | {"text": "### Who?\nplumber"}]))[0][0] == "Who?"
    rows = [{"input": "a", "output": "b", "label": number} for number in range(3)]
    assert pairs(ProgramRecords(rows))[0] == ("a", "b")
    assert fields_of(next(ProgramRecords(rows[:2]).rows()).text)[0][0] == "skipped"


@pytest.mark.parametrize("kind", ["csv", "xlsx"])
def test_a_forms_addresses_are_not_stored(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, kind: str
) -> None:
    rows = [{"Email Address": "ann@example.org", "Question": "When?", "Answer": "In May."}]
    samples, _ = open_records(parse_reference(save(tmp_path / f"a.{kind}", rows))).stored()
    assert b'{"Question":"When?","Answer":"In May."}' in samples.x.tobytes()
    assert "not read: 'Email Address'" in caplog.text


def test_a_row_that_an_unread_key_rules_out_stays_skipped() -> None:
    row = {"question": "When?", "answer": "May", "better_answer.responses": ["June"]}
    with pytest.raises(SkippedError):
        parse_record(json.dumps(without_unread(json.dumps(row))[0]))


def test_only_a_slice_of_sorted_labels_gets_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    warn_if_sorted("a", np.arange(30) % 3, slice(10))
    warn_if_sorted("a", np.arange(30), slice(10))
    warn_if_sorted("a", np.arange(30) // 10, slice(30))
    assert not caplog.text
    warn_if_sorted("a", np.arange(30) // 10, slice(10))
    assert "sorted by label, so this slice, with 1 of its 3 labels" in caplog.text


def test_a_raw_file_is_stored_as_raw(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text("prompt,completion\nThe sky,is blue\n")
    source = open_records(parse_reference(f"{tmp_path}/a.csv#chat_template=no"))
    line = source.stored()[0].x.tobytes().splitlines()[1]
    assert json.loads(line)[1]["chat_template"] is False


@pytest.mark.parametrize("kind", ["csv", "parquet", "json", "jsonl"])
@pytest.mark.parametrize(("key", "label"), [("label", "fee"), ("Label", 1), ("category", "fee")])
def test_a_text_is_never_read_without_its_label(
    tmp_path: Path, kind: str, key: str, label: Any
) -> None:
    file = save(tmp_path / f"a.{kind}", [{"text": "My card is late", key: label}])
    with pytest.raises(UnclearColumnsError, match=f"--columns text --label {key}"):
        TrainingData(file).as_records()
    with pytest.raises(UsageError, match=f"--columns text --label {key}"):
        TrainingData(file).about()
    (data := TrainingData(file)).as_records(Names((), ("text",), key))
    assert pairs(data.records[0]) == [("My card is late", str(label))]


def test_a_label_is_found_in_any_row(tmp_path: Path) -> None:
    rows = [{"text": "a", "label": None, "url": "b"}] * 150 + [{"text": "c", "label": "d"}]
    with pytest.raises(UnclearColumnsError, match="line 151, has a text and its label"):
        TrainingData(save(tmp_path / "a.jsonl", rows)).about()


@pytest.mark.runs_on("asyncio")
async def test_a_programs_text_is_read_without_its_label_only_on_request() -> None:
    rows = [{"text": "My card is late", "label": "fee"}]
    with pytest.raises(UnclearColumnsError, match=r"columns=\['text'\], label='label'"):
        ProgramRecords(rows).stored()
    remembered = with_remembered(ProgramRecords(rows), Names((), ("text",), "label"))
    assert pairs(remembered) == [("My card is late", "fee")]
    assert pairs((await recognize(rows, columns="text")).records[0]) == [("My card is late",)]
