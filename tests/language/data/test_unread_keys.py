"""Peers get nothing of a record that its reviewer does not see, and train on the same samples."""

from __future__ import annotations

import json
from typing import Any

import pytest

from p2pnet.language.data.messages import SkippedError
from p2pnet.language.data.records import parse_problem, parse_record
from p2pnet.language.data.sources import ProgramRecords
from p2pnet.language.data.unread_keys import without_unread

SECRET = "ann@example.org"
QUESTION = {"role": "user", "content": "When do we meet?"}
REPLY = {"role": "assistant", "content": "On Friday."}
ASKED, ANSWERED = QUESTION | {"email": SECRET}, REPLY | {"metadata": {"user": SECRET}}
FUNCTION = {"name": "calendar", "arguments": {"day": 5}, "caller": SECRET}


def chat(reply: dict[str, Any]) -> dict[str, Any]:
    return {"messages": [QUESTION, reply, QUESTION, REPLY]}


ROWS = {
    "messages": {"messages": [ASKED, ANSWERED]},
    "a table's cell": {"Messages": json.dumps([ASKED, ANSWERED])},
    "messages as text": {"messages": [json.dumps(ASKED), json.dumps(ANSWERED)]},
    "ShareGPT": {"conversations": [{"from": "human", "value": "Hi", "ip": SECRET}, REPLY]},
    "completion": {"prompt": [ASKED], "completion": json.dumps([ANSWERED])},
    "preference": {"prompt": [ASKED], "chosen": ANSWERED, "rejected": [ANSWERED]},
    "a sender beside the role": chat(REPLY | {"from": SECRET}),
    "a second text": chat(REPLY | {"value": SECRET, "reasoning": "Hm.", "thinking": SECRET}),
    "a label that is no flag": chat(REPLY | {"label": SECRET, "weight": 0}),
    "part": chat(REPLY | {"content": [{"type": "text", "text": "Hi", "source": SECRET}]}),
    "rating": chat(REPLY | {"weight": 1, "annotation": {"rating": -1, "comment": SECRET}}),
    "call": chat(REPLY | {"tool_calls": [{"id": "1", "function": FUNCTION, "by": SECRET}]}),
    "bare call": chat(REPLY | {"function_call": json.dumps(FUNCTION)}),
    "call as a role": chat({"from": "function_call", "value": json.dumps(FUNCTION)}),
}


@pytest.mark.parametrize("row", ROWS.values(), ids=ROWS)
def test_unread_keys_inside_messages_are_removed(row: dict[str, Any]) -> None:
    left, removed = without_unread(json.dumps(row))
    assert SECRET not in json.dumps(left)
    assert removed
    assert parse_record(json.dumps(left)) == parse_record(json.dumps(row))


def test_a_rewards_prompt_is_filtered_too() -> None:
    row = {"prompt": json.dumps([ASKED]), "answer": 5}
    left, removed = without_unread(json.dumps(row))
    assert removed == ["prompt.email"]
    assert parse_problem(json.dumps(left)) == parse_problem(json.dumps(row))


@pytest.mark.parametrize(
    "row",
    [
        {"question": "Write a chat.", "answer": json.dumps([ASKED, ANSWERED])},
        {"question": "Who is it?", "answer": json.dumps({"role": "user", "email": SECRET})},
        chat({"role": "tool", "content": {"email": SECRET}}),
    ],
)
def test_json_that_the_model_reads_or_writes_stays(row: dict[str, Any]) -> None:
    assert without_unread(json.dumps(row)) == (row, [])


@pytest.mark.parametrize(
    "row",
    [
        {"question": SECRET, "answer": SECRET, "Weight": 0},
        {"prompt": SECRET, "completion": SECRET, "label": False},
        {"prompt": SECRET, "chosen": SECRET, "rejected": SECRET, "weight": 0},
        {"text": SECRET, "weight": 0},
        chat(REPLY | {"content": [{"type": "image_url", "image_url": SECRET}]}),
    ],
)
def test_a_skipped_row_is_blank_and_stays_skipped(row: dict[str, Any]) -> None:
    left = json.dumps(without_unread(json.dumps(row))[0])
    assert SECRET not in left
    with pytest.raises(SkippedError):
        parse_record(left)


def test_the_author_is_told_which_keys_stay_behind(caplog: pytest.LogCaptureFixture) -> None:
    samples, _ = ProgramRecords([ROWS["messages"]]).stored()
    assert SECRET.encode() not in samples.x.tobytes()
    assert "not read: 'messages.email', 'messages.metadata'" in caplog.text
