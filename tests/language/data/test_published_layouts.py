"""Every objective reads a row's whole question, in every file format, or names the row."""

import csv
import json
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread

import pyarrow
import pytest
from pyarrow import parquet
from record_samples import assistant, user, written
from scripted_model import tokenizer_files

from p2pnet.data.references import Reference
from p2pnet.errors import UsageError
from p2pnet.language.data.records import Pair, parse_record
from p2pnet.language.data.samples import Rules, encode
from p2pnet.language.data.sources import ProgramRecords, open_records
from p2pnet.language.objectives.rewards import reward_text
from p2pnet.language.text.tokenizer import PretrainedTokenizer

TOKENIZER = PretrainedTokenizer(tokenizer_files())
PAIR = {"chosen": "At six.", "rejected": "At noon."}
OPTIONS, LISTED = ["lead", "cork"], "Q\n\nA. lead\nB. cork"
REPLIES = {"": {"response": "cork"}, "dpo": PAIR, "grpo": {"response": "cork"}}


def read(source, objective, reward="exact"):
    """The prompt of each sample with its targets, and the report."""
    encoder = Rules(TOKENIZER, 400, False, objective, reward_text(reward)).encoder(source)
    samples = []
    for _, tokens, mask in encode(encoder, source.rows()):
        prompt, rest = tokens[: mask.index(True)], tokens[mask.index(True) :]
        targets = bytes(rest[:-1]).decode() if objective == "grpo" else spelled(rest)
        samples.append((spelled(prompt), targets))
    return samples, " ".join(encoder.report.lines(source.name))


def spelled(tokens):
    return b"".join(map(TOKENIZER.spell, tokens)).decode()


def asked(text):
    return TOKENIZER.render([user(text)])


@pytest.fixture(params=["jsonl", "csv", "parquet"])
def saved(request, tmp_path):
    def save(row):
        path = tmp_path / f"rows.{request.param}"
        if request.param == "jsonl":
            written(path, row)
        elif request.param == "parquet":
            parquet.write_table(pyarrow.Table.from_pylist([row]), path)
        else:
            cells = [each if isinstance(each, str) else json.dumps(each) for each in row.values()]
            with path.open("w", newline="") as file:
                csv.writer(file).writerows([row, cells])
        return open_records(Reference(str(path)))

    return save


@pytest.mark.parametrize(
    ("row", "question"),
    [
        ({"instruction": "Q", "input": "I"}, "Q\n\nI"),
        ({"question": "Q", "context": "C", "article": 7}, "Q\n\nC"),
        ({"question": "Q", "instruction": "I"}, "I\n\nQ"),
        ({"question": "Q", "options": OPTIONS}, LISTED),
        ({"question": "Q", "options": ["A)lead", "B)cork"]}, LISTED),
        ({"question": "Q", "options": "A. lead\nB. cork"}, LISTED),
        ({"question": "Q", "option_a": "lead", "option_b": "cork"}, LISTED),
        ({"question": LISTED, "choices": OPTIONS}, LISTED),
        ({"prompt": [user(LISTED)], "question": "Q", "choices": OPTIONS}, LISTED),
    ],
)
def test_all_objectives_read_the_same_question(saved, row, question):
    for objective, reply in REPLIES.items():
        ((prompt, _),), _ = read(saved(row | reply), objective)
        assert prompt == asked(question)


@pytest.mark.parametrize(
    ("row", "lost"),
    [
        ({"prompt": "Be brief.", "question": "When?"}, "question"),
        ({"prompt": [user("Q")], "context": "At six."}, "context"),
        ({"prompt": [user("Q")], "choices": OPTIONS}, "the options"),
        ({"question": "Q", "choices": "['lead' 'cork']"}, "choices"),
    ],
)
def test_a_row_that_would_lose_a_part_of_its_question_is_named(row, lost):
    for objective, reply in REPLIES.items():
        samples, report = read(ProgramRecords([row | reply]), objective)
        assert not samples
        assert f"(row 1): the model would not see {lost}:" in report


@pytest.mark.parametrize(
    "row",
    [
        {"choices": OPTIONS, "answer": 1, "subject": "physics"},  # MMLU
        {"options": OPTIONS, "answer": "B", "answer_index": 1, "cot_content": ""},  # MMLU-Pro
        {"choices": {"text": OPTIONS, "label": ["A", "B"]}, "answerKey": "B"},  # ARC
        {"choices": {"text": OPTIONS, "label": ["1", "2"]}, "answerKey": "2"},
        {"A": "lead", "B": "cork", "answer": "B"},
    ],
)
def test_the_right_option_is_a_letter(saved, row):
    source = saved({"question": "Q"} | row)
    assert read(source, "grpo", "choice")[0] == [(asked(LISTED), "B")]
    assert read(source, "")[0] == [(asked(LISTED), "B<|im_end|>")]


def test_an_index_is_not_confused_with_an_option():
    rows = [{"question": "Q", "choices": ["1", "7"], "answer": each} for each in (1, "7", "1", -1)]
    samples, report = read(ProgramRecords(rows), "grpo", "choice")
    assert [answer for _, answer in samples] == ["B", "B"]
    assert "(row 3): the answer is the text of one option and the index of another" in report
    assert "(row 4): the answer is none of the options" in report
    with pytest.raises(UsageError, match="row 1: the answer is 2, but its 2 options are counted"):
        read(ProgramRecords([rows[0] | {"answer": 2}]), "grpo", "choice")


@pytest.mark.parametrize(
    "row",
    [
        {"system": "", "input": "Q", **PAIR},  # Argilla's Orca pairs
        {"messages": [user("Q")], **PAIR},  # axolotl
        {"messages": [user("Q"), assistant("At six.")], **PAIR},
        {"conversations": [{"from": "human", "value": "Q"}]}  # LlamaFactory
        | {side: {"from": "gpt", "value": text} for side, text in PAIR.items()},
        {"prompt": "Q", "messages": [user("Q"), assistant("At six.")]}  # UltraFeedback
        | {side: [user("Q"), assistant(text)] for side, text in PAIR.items()},
    ],
)
def test_pairs_have_their_question(saved, row):
    rest = f"At six.<|im_end|>\n{asked('Q')}At noon.<|im_end|>\n"
    assert read(saved(row), "dpo")[0] == [(asked("Q"), rest)]


@pytest.mark.parametrize(
    ("row", "why"),
    [
        ({"prompt": "Q", "chosen": ""}, "chosen or rejected has no reply"),
        ({"prompt": " "}, "the question is empty"),
        ({"question": ""}, "the question is empty"),
        ({"question": None}, "the question is empty"),
        ({"system": "Be brief."}, "the question is empty"),
        ({"title": "When is high tide?"}, "the model would not see title"),
    ],
)
def test_a_pair_without_question_or_answer_is_named(row, why):
    samples, report = read(ProgramRecords([PAIR | row]), "dpo")
    assert not samples
    assert f"(row 1): {why}" in report


@pytest.mark.parametrize(
    "row",
    [
        {"problem": "Q", "level": "Level 1", "solution": r"It is $\boxed{42}$."},  # MATH
        {"prompt": "Q", "ground_truth": 42},
        {"Problem": "Q", "Ground Truth": 42},
        {"prompt": [user("Q")], "reward_model": {"style": "rule", "ground_truth": "42"}},  # verl
    ],
)
def test_answers_for_rewards(saved, row):
    assert read(saved(row), "grpo", "number")[0] == [(asked("Q"), "42")]


def test_a_reward_may_need_no_answer(saved):
    assert read(saved({"question": "Q"}), "grpo", "json")[0] == [(asked("Q"), "")]


@pytest.mark.parametrize(
    ("row", "reward", "why"),
    [
        ({"answer": ["helmsman", "pilot"]}, "exact", "the answer is a list"),
        ({"answer": "B", "endings": OPTIONS}, "choice", "the prompt shows no options"),
    ],
)
def test_an_answer_that_no_reply_could_give_is_named(row, reward, why):
    samples, report = read(ProgramRecords([{"question": "Q"} | row]), "grpo", reward)
    assert not samples
    assert why in report


@pytest.mark.parametrize(
    ("separator", "cells", "kept"),
    [
        (";", ["4,125", "12.000", "7"], ["7"]),
        ("\t", ["4,125", "2,5", "7"], ["7"]),
        (";", ["4,125", "2.5"], ["4,125", "2.5"]),
        ("\t", ["4,125", "12.000"], ["4,125", "12.000"]),
    ],
)
def test_a_decimal_comma_is_not_taken_for_a_thousands_separator(tmp_path, separator, cells, kept):
    lines = [f"question{separator}answer", *(f"Q{separator}{cell}" for cell in cells)]
    (path := tmp_path / "rows.csv").write_text("\n".join(lines))
    source = open_records(Reference(str(path)))
    samples, report = read(source, "grpo", "number")
    assert [answer for _, answer in samples] == kept
    assert ("decimal commas" in report) == (kept != cells)
    assert read(source, "") == ([(asked("Q"), f"{cell}<|im_end|>") for cell in cells], "")


def test_a_table_by_url(tmp_path):
    (tmp_path / "sums.csv").write_text("question,answer\nQ,42\n")
    (tmp_path / "numbers.csv").write_text("input,output\n1,2\n")
    handler = partial(SimpleHTTPRequestHandler, directory=tmp_path)
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}"
        try:
            assert open_records(Reference(f"{url}/numbers.csv")) is None
            source = open_records(Reference(f"{url}/sums.csv"))
        finally:
            server.shutdown()
    assert read(source, "grpo", "number")[0] == [(asked("Q"), "42")]


def test_windows_keep_their_samples():
    row = {"prompt": "Q", "input": "Q", "completion": "A", "choices": OPTIONS, "question": "R"}
    found = parse_record(json.dumps(row), for_windows=True)
    assert found == (Pair("Q\n\nQ", "A"), ["choices", "question"])
