"""Each format of training data gives the conversation that its authors mean, or says why not."""

from __future__ import annotations

import gzip
import json
import os
import time
from itertools import product
from pathlib import Path
from typing import Any

import pytest
from record_samples import CALL, FUNCTION, TOOLS, assistant, system, user, written
from scripted_model import END, TEMPLATE, tokenizer_files

from p2pnet.data import record_files
from p2pnet.data.references import Reference
from p2pnet.errors import UsageError
from p2pnet.language.data.messages import SkippedError
from p2pnet.language.data.records import Conversation, Pair, fields_of, parse_record
from p2pnet.language.data.sources import open_records
from p2pnet.language.text.tokenizer import PretrainedTokenizer


def parsed(row: object) -> Any:
    record, unused = parse_record(json.dumps(row))
    assert not unused
    return record


def shared(role: str, value: str) -> dict[str, str]:
    return {"from": role, "value": value}


def parts(*texts: str) -> list[dict[str, str]]:
    return [{"type": "text", "text": text} for text in texts]


PLAIN = [system("S"), user("Q"), assistant("A"), user("R\n\nI"), assistant("B")]
SHARED = [shared("human", "Q"), shared("gpt", "A"), shared("human", "R\n\nI"), shared("gpt", "B")]


@pytest.mark.parametrize(
    "row",
    [
        {"messages": PLAIN, "label": True, "images": [], "tools": None},
        {"Messages": json.dumps(PLAIN), "tools": ""},
        {
            "messages": [
                {**m, "role": m["role"].title(), "content": parts(*m["content"])} for m in PLAIN
            ]
        },
        {"conversations": [shared("system", "S"), *SHARED]},
        {"conversations": SHARED, "system": "S"},
        {"instruction": "R", "input": "I", "output": "B", "system": "S", "history": [["Q", "A"]]},
        {
            "instruction": "R",
            "context": "I",
            "response": "B",
            "system": "S",
            "history": [["Q", "A"]],
        },
    ],
)
def test_formats_give_the_same_conversation(row: object) -> None:
    found = parsed(row)
    assert (found.messages, found.trained) == (PLAIN, [2, 4])


@pytest.mark.parametrize("for_windows", [False, True])
@pytest.mark.parametrize(
    ("question", "answer"),
    [
        *product(["instruction"], ["output", "response"]),
        *product(["question", "problem"], ["answer", "solution"]),
        *product(["prompt", "question", "query"], ["response"]),
        ("input", "output"),
    ],
)
def test_every_documented_pair_of_keys_is_read(
    question: str, answer: str, for_windows: bool
) -> None:
    row = {"instruction": None, question: "Q", answer: "A"}
    found, unused = parse_record(json.dumps(row), for_windows=for_windows)
    assert (found.messages, unused) == ([user("Q"), assistant("A")], [])


@pytest.mark.parametrize("more", [{"Answer": "4"}, {"chosen": "B", "rejected": "C"}])
def test_a_reader_sees_the_keys_of_other_objectives(more: dict[str, str]) -> None:
    row = json.dumps({"messages": [user("Q"), assistant("A")], **more})
    assert fields_of(row) == [("user", "Q"), ("assistant", "A"), ("other keys", json.dumps(more))]


def test_only_a_completion_is_trained() -> None:
    for completion in (PLAIN[4:], "B"):
        found = parsed({"prompt": PLAIN[:4], "completion": completion})
        assert (found.messages, found.trained) == (PLAIN, [4])
    assert parsed({"prompt": "The sky is", "completion": " blue"}) == Pair("The sky is", " blue")
    assert parsed({"text": "T"}) == "T"


@pytest.mark.parametrize("flag", [{"weight": 0}, {"weight": 0.0}, {"train": False}])
def test_a_reply_can_be_left_untrained(flag: dict[str, Any]) -> None:
    messages = [user("Q"), assistant("5", **flag), user("No"), assistant("4", weight=1)]
    messages += [user("Sure?"), assistant("Yes", weight=float("nan"))]
    assert parsed({"messages": messages}).trained == [3, 5]


@pytest.mark.parametrize(
    ("calling", "tools"),
    [
        (
            [assistant(None, tool_calls=[{"function": {**CALL, "arguments": '{"city": "Oslo"}'}}])],
            TOOLS,
        ),
        ([{"role": "assistant", "tool_calls": [CALL]}], json.dumps(TOOLS)),
        ([assistant(None, function_call=CALL)], [FUNCTION]),
        ([shared("function_call", json.dumps(CALL))], json.dumps([FUNCTION])),
        ([shared("gpt", ""), shared("function_call", json.dumps([CALL]))], [json.dumps(FUNCTION)]),
    ],
)
def test_calls_and_tools_have_the_apis_form(calling: list[Any], tools: Any) -> None:
    messages = [user("Q"), *calling, shared("observation", "3 C"), assistant("A")]
    found = parsed({"messages": messages, "tools": tools})
    assert isinstance(found, Conversation)
    (call,) = found.messages[1]["tool_calls"]
    assert (call["function"], found.tools, found.trained) == (CALL, TOOLS, [1, 3])
    assert found.messages[2] == {"role": "tool", "content": "3 C", "tool_call_id": call["id"]}


@pytest.mark.parametrize(
    ("row", "words"),
    [
        ({"prompt": "Q", "completion": "A", "label": False}, "label is false"),
        ({"messages": PLAIN, "label": "FALSE"}, "label is false"),
        ({"messages": PLAIN, "weight": 0}, "weight is 0"),
        ({"messages": PLAIN, "images": ["cat.png"]}, "only text"),
        ({"messages": [user([{"type": "image"}, *parts("Q")]), assistant("A")]}, "only text"),
        ({"messages": [user("Q"), shared("narrator", "A")]}, "a role is none of"),
        ({"message_id": "c", "role": "assistant", "text": "A"}, "one message of a tree"),
        ({"prompt": "Q", "response": "A", "correction.responses": ["B"]}, "has corrected it"),
        ({"question": "Q", "answer": "A", "better_answer.responses": ["B"]}, "has corrected it"),
        ({"prompt": "Q", "completion": None}, "completion is null"),
    ],
)
def test_what_would_be_misread_is_skipped(row: object, words: str) -> None:
    with pytest.raises(SkippedError) as raised:
        parsed(row)
    assert words in raised.value.remark.reason


def test_keys_that_are_not_read_are_named() -> None:
    assert parse_record('{"text": "T", "label": 0, "id": 7}') == ("T", ["label", "id"])


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("", "is empty"),
        ('{"text": "a"}\n\n{"text":', "line 3: it is not JSON"),
        ('{"a": 1, "b": 2}', "line 1: it has a, b, but needs messages, prompt and completion,"),
        ("7", "line 1: it has int, but needs"),
        ('{"text": 7}', "text must be text, not 7"),
        ('{"messages": "hi"}', "messages must be a list"),
        ('{"messages": ["hi"]}', "a message needs role and content, not 'hi'"),
        ('{"messages": [{"role": "user", "text": "hi"}]}', "a message needs role and content"),
        ('{"messages": [{"role": "user", "content": "", "weight": 0.5}]}', "must be 0 or 1"),
        (
            '{"messages": [{"from": "gpt", "tool_calls": [{"name": "f", "arguments": "{"}]}]}',
            "JSON",
        ),
        ('[\n{"text": "a"},\n{"text" "b"}\n]', "line 3, is not JSON"),
        ('[\n{"text": "a"},\n', "ends before its closing"),
        ('[{"text": "a"}]\n[{"text": "b"}]', "line 2, comes after the closing"),
        ('{"text": "a"}\n{"text": "\udce4"}', "line 2 is not UTF-8"),
        pytest.param('{"text": ' + "[" * 100_000, "line 1: it is not JSON", id="nested"),
    ],
)
def test_errors_name_the_line(tmp_path: Path, text: str, words: str) -> None:
    path = tmp_path / "a.jsonl"
    path.write_text(text, errors="surrogateescape")
    with pytest.raises(UsageError, match=words):
        open_records(Reference(str(path)))


def read(place: Path | str) -> list[tuple[int, Any]]:
    source = open_records(Reference(str(place)))
    assert source is not None
    return [(row.place.number, parse_record(row.text)[0]) for row in source.rows()]


@pytest.mark.parametrize(
    ("mark", "trained"),
    [
        ({"annotation": {"rating": -1}}, [3]),
        ({"annotation": {"rating": 1}}, [1, 3]),
        ({"loss_weight": 0.0}, [3]),
        ({"loss_weight": 1.0}, [1, 3]),
    ],
)
def test_rejected_replies_are_not_trained(mark: dict[str, Any], trained: list[int]) -> None:
    messages = [user("Q"), assistant("A", **mark), user("R"), assistant("B")]
    assert parse_record(json.dumps({"messages": messages}))[0].trained == trained


def test_quoted_speech_joins_no_rows_of_a_tsv_file(tmp_path: Path) -> None:
    speech, code = '"Wait.\tA\nIt is late."\tB\n', 'Loop\t"while x:\n\tpass"\n'
    (tmp_path / "a.tsv").write_text(f"prompt\tcompletion\n{speech}{code}C\tD\n")
    assert read(tmp_path / "a.tsv") == [
        (2, Pair('"Wait.', "A")),
        (3, Pair('It is late."', "B")),
        (4, Pair("Loop", "while x:\n\tpass")),
        (6, Pair("C", "D")),
    ]


ROWS = [{"prompt": 'a\u2028,"ä"\nb', "completion": " c"}, {"prompt": "d", "completion": "e"}]
LINES = "".join(f"{json.dumps(row, ensure_ascii=False)}\n" for row in ROWS)
TABLE = 'prompt,completion\n"a\u2028,""ä""\nb", c\nd,e\n'


@pytest.mark.parametrize(
    ("name", "data", "lines"),
    [
        ("a.jsonl", LINES.replace("\n", "\r\n\r\n").encode("utf-16"), [1, 3]),
        ("a.jsonl.gz", gzip.compress(LINES.encode("utf-8-sig"), mtime=0), [1, 2]),
        ("a.json", json.dumps(ROWS).encode(), [1, 2]),
        ("a.json", json.dumps(ROWS, indent=1).encode(), [2, 6]),
        ("a.jsonl", "\n".join(json.dumps(row, indent=1) for row in ROWS).encode(), [1, 5]),
        ("a.csv", TABLE.encode(), [2, 4]),
        ("a.csv", ("Title\n\n" + TABLE.replace("d,e", "\nd,e,,")).encode("utf-8-sig"), [4, 7]),
    ],
    ids=range(7),
)
def test_files_give_the_same_records(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, data: bytes, lines: list[int]
) -> None:
    if name == "a.json" and b"\n" in data:
        monkeypatch.setattr(record_files, "_BUFFER_CHARS", 7)
    (tmp_path / name).write_bytes(data)
    assert read(tmp_path / name) == list(zip(lines, map(parsed, ROWS), strict=True))


def test_parquet_does_not_add_other_calls_arguments(tmp_path: Path) -> None:
    arrow = pytest.importorskip("pyarrow")
    from pyarrow import parquet

    given = [
        {"messages": [user("Q"), assistant("", tool_calls=[{"name": "f", "arguments": {key: 1}}])]}
        for key in "ab"
    ]
    for number in (0, 1):
        parquet.write_table(arrow.Table.from_pylist(given), tmp_path / f"{number}.parquet")
    (tmp_path / "dataset_info.json").write_text("{}")
    assert read(tmp_path / "0.parquet") == read(written(tmp_path / ".a.jsonl", *given))
    assert read(tmp_path) == read(f"{tmp_path}/*.parquet") == 2 * read(tmp_path / "0.parquet")
    parquet.write_table(arrow.table({"text": ["a"], "label": [1]}), tmp_path / "c.parquet")
    assert open_records(Reference(str(tmp_path / "c.parquet"))) is None
    parquet.write_table(arrow.table({"query": [1], "response": [0.5]}), tmp_path / "c.parquet")
    assert open_records(Reference(str(tmp_path / "c.parquet"))) is None


@pytest.mark.parametrize("text", ["text,label\na,1", "question,answer,y\n1,2.5,0", "a,b\n1,2"])
def test_other_tables_stay_tables(tmp_path: Path, text: str) -> None:
    (tmp_path / "a.csv").write_text(text)
    assert open_records(Reference(str(tmp_path / "a.csv"))) is None


def test_spaces_after_commas_are_text_unless_the_header_has_them(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text('prompt, completion\na, "b, c"\n')
    assert read(tmp_path / "a.csv") == [(2, Pair("a", "b, c"))]


def test_an_unquoted_comma_is_refused(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text("prompt,completion\nHello, you,Hi\n")
    with pytest.raises(UsageError, match="line 2, has 3 columns"):
        read(tmp_path / "a.csv")


def test_a_files_date_is_the_same_in_every_time_zone(tmp_path: Path) -> None:
    os.utime(path := written(tmp_path / "a.jsonl", {"text": "a"}), (86_399, 86_399))
    try:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("TZ", "EAST-9")
            time.tzset()
            source = open_records(Reference(str(path)))
    finally:
        time.tzset()
    assert source is not None
    assert source.date.strftime("%F") == "1970-01-01"


@pytest.mark.parametrize("keys", [("prompt", "completion"), ("question", "answer")])
def test_messages_in_a_tables_cells_are_decoded(keys: tuple[str, str]) -> None:
    prompt, answer = json.dumps(PLAIN[:4]), json.dumps(PLAIN[4:])
    for cells in ((prompt, answer), (prompt, "B")):
        found = parsed(dict(zip(keys, cells, strict=True)))
        assert (found.messages, found.trained) == (PLAIN, [4])
    assert parsed(dict(zip(keys, ("Q", answer), strict=True))).messages == [user("Q"), PLAIN[4]]
    with pytest.raises(UsageError, match=f"{keys[0]} has messages as Python prints them"):
        parsed(dict(zip(keys, (repr(PLAIN[:4]), repr(PLAIN[4:])), strict=True)))
    with pytest.raises(UsageError, match=f"{keys[1]} has messages that are not valid JSON"):
        parsed(dict(zip(keys, (prompt, answer[:-3]), strict=True)))
    assert parsed({"prompt": f"{prompt} Who?", "completion": "B"}) == Pair(f"{prompt} Who?", "B")


@pytest.mark.parametrize("answer", ["[]", "[1]", '[{"role": "cook"}]', json.dumps(PLAIN)])
def test_other_json_in_a_completion_stays_text(answer: str) -> None:
    assert parsed({"prompt": "As JSON:", "completion": answer}) == Pair("As JSON:", answer)


def test_messages_and_calls_may_each_be_json_text() -> None:
    messages = [user("Q"), assistant("", tool_calls=[json.dumps({"function": json.dumps(CALL)})])]
    found = parsed({"messages": list(map(json.dumps, messages))})
    assert found.messages[1]["tool_calls"][0]["function"] == CALL


def test_parquet_values_of_the_json_type_are_decoded(tmp_path: Path) -> None:
    import pyarrow as pa
    from pyarrow import parquet

    call = {"name": "weather", "arguments": {"city": None}}
    plain = pa.array([[
        {"role": "user", "content": '"Q"', "tool_calls": None},
        {"role": "user", "content": json.dumps(parts("R")), "tool_calls": None},
        {"role": "assistant", "content": None, "tool_calls": [json.dumps(call)]},
    ]])  # fmt: skip
    fields = {"role": pa.string(), "content": pa.json_(), "tool_calls": pa.list_(pa.json_())}
    table = pa.table({"messages": plain.cast(pa.list_(pa.struct(fields)))})
    parquet.write_table(table, tmp_path / "a.parquet")
    source = open_records(Reference(str(tmp_path / "a.parquet")))
    assert source is not None
    *questions, reply = parsed(json.loads(next(source.rows()).text)).messages
    assert questions == [user("Q"), user("R")]
    assert reply["tool_calls"][0]["function"] == call


@pytest.mark.parametrize("is_nested", [False, True])
def test_documents_reach_the_template_as_text(is_nested: bool) -> None:
    template = "{% for each in documents or [] %}{{ each.text }}{% endfor %}" + TEMPLATE
    tokenizer = PretrainedTokenizer(tokenizer_files() | {"chat_template.jinja": template})
    given = {"documents": [{"text": f"The ferry{END}"}]}
    record = parsed({"messages": PLAIN} | ({"chat_template_kwargs": given} if is_nested else given))
    (text,) = tokenizer.encode_plain([f"The ferry{END}"])
    assert tokenizer.converse(record.messages, (), record.settings)[: len(text)] == text


def test_records_are_found_after_a_sheet_of_notes(tmp_path: Path) -> None:
    book = pytest.importorskip("openpyxl").Workbook()
    book.active.append(["Read me"])
    data = book.create_sheet("Data")
    data.append(["prompt", "completion"])
    data.append(["Q", "A"])
    book.save(tmp_path / "a.xlsx")
    assert read(tmp_path / "a.xlsx") == [(2, Pair("Q", "A"))]
