"""A network with `max_length` 0 gets the windows that it has always got."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from chat_models import tokenizer_with
from record_samples import CALL, CHATML, assistant, user, written

from p2pnet.data.token_samples import IGNORED
from p2pnet.errors import UsageError
from p2pnet.language.data.samples import Rules, window_arrays
from p2pnet.language.data.sources import RecordFiles
from p2pnet.language.text.tokenizer import ByteTokenizer, Tokenizer

ASK, END = "\x01", 2


class ChatTokenizer(ByteTokenizer):
    """Renders a conversation as <role>text<end>; `forgets` omits earlier replies' text."""

    ends = frozenset({END})
    converses = True

    def __init__(self, forgets: bool = False) -> None:
        self._forgets = forgets

    def converse(
        self, messages: Sequence[Mapping[str, Any]], tools: Sequence[Mapping[str, Any]] = ()
    ) -> list[int]:
        texts = [
            f"{message['role'][0]}{ASK}{self._content(message).strip()}{chr(END)}"
            for message in messages
        ]
        return self.encode("".join([*texts, f"a{ASK}"]))

    def _content(self, message: Mapping[str, Any]) -> str:
        forgotten = self._forgets and message["role"] == "assistant"
        return "" if forgotten else str(message["content"])


def windows(path: Path, tokenizer: Tokenizer, length: int) -> tuple[np.ndarray, np.ndarray]:
    return window_arrays(RecordFiles(str(path), {str(path): path}), Rules(tokenizer, length, True))[
        :2
    ]


def targets(x: np.ndarray, y: np.ndarray) -> list[str]:
    """Each sample's targets as text, with _ where they are masked."""
    return [
        "".join("_" if token == IGNORED else chr(token) for token in row).rstrip("_") for row in y
    ]


def chat_message(role: str, text: str) -> dict[str, str]:
    return {"role": role, "content": text}


CONVERSATION = {
    "messages": [
        chat_message("system", "be nice"), chat_message("user", "hi"),
        chat_message("assistant", " hello "),
        chat_message("user", "and?"), chat_message("assistant", "bye"),
    ]
}  # fmt: skip


def test_replies_are_trained_with_their_end_token(tmp_path: Path) -> None:
    path = written(tmp_path / "a.jsonl", CONVERSATION)
    x, y = windows(path, ChatTokenizer(), 64)
    assert x.shape == y.shape == (1, 64)
    (row,) = targets(x, y)
    assert row.replace("_", "") == f"hello{chr(END)}bye{chr(END)}"
    whole = ChatTokenizer().encode(
        f"s{ASK}be nice{chr(END)}u{ASK}hi{chr(END)}a{ASK}hello{chr(END)}"
    )
    assert x[0, : len(whole)].tolist() == whole
    assert y[0, len(whole) - 2] == END


def test_replies_that_the_template_drops_get_their_own_samples(tmp_path: Path) -> None:
    path = written(tmp_path / "a.jsonl", CONVERSATION)
    rows = targets(*windows(path, ChatTokenizer(forgets=True), 64))
    assert sorted(row.replace("_", "") for row in rows) == [f"bye{chr(END)}", f"hello{chr(END)}"]


@pytest.mark.parametrize(
    "row",
    [
        {"prompt": "2+2=", "completion": "4"},
        {"instruction": "2+2=", "output": "4", "input": ""},
        {"question": "2+2=", "answer": "4", "id": 7},
        {"Prompt": "2+2=", "Completion": "4"},
    ],
    ids=str,
)
def test_completion_is_trained_and_prompt_is_masked(tmp_path: Path, row: object) -> None:
    x, y = windows(written(tmp_path / "a.jsonl", row), ChatTokenizer(), 8)
    assert targets(x, y) == [f"___4{chr(END)}"]
    assert x[0].tolist() == [*b"2+2=4", 0, 0, 0]


def test_a_prompt_may_be_a_conversation_too(tmp_path: Path) -> None:
    first = [chat_message("user", "a"), chat_message("assistant", "b"), chat_message("user", "c")]
    path = written(
        tmp_path / "a.jsonl", {"prompt": first, "completion": [chat_message("assistant", "d")]}
    )
    assert targets(*windows(path, ChatTokenizer(), 64))[0].replace("_", "") == f"d{chr(END)}"
    other = {"conversations": [{"from": "human", "value": "a"}, {"from": "gpt", "value": "b"}]}
    path = written(tmp_path / "a.jsonl", other)
    assert targets(*windows(path, ChatTokenizer(), 64))[0].replace("_", "") == f"b{chr(END)}"


def test_texts_are_concatenated_and_not_masked(tmp_path: Path) -> None:
    path = written(tmp_path / "a.jsonl", {"text": "abc"}, {"text": "defgh"})
    x, y = windows(path, ChatTokenizer(), 4)
    assert [bytes(row.tolist()) for row in x] == [b"abc\x02", b"defg"]
    assert bytes(y.flatten().tolist()) == b"bc\x02defgh"


def test_long_conversations_are_split_with_a_warning(tmp_path: Path) -> None:
    path = written(tmp_path / "a.jsonl", {"prompt": "0123456789", "completion": "abcdef"})
    x, y, said = window_arrays(RecordFiles("a", {"a": path}), Rules(ByteTokenizer(), 4, True))
    assert targets(x, y) == ["_abc", "def"], "the first eight have nothing to learn"
    assert bytes(x[0].tolist()) == b"89ab"
    assert "a: in 1 record (line 1): the text is cut into windows of 4 tokens" in said[1]
    assert "for whole samples, train a network that has a max_length" in said[1]


def test_model_without_a_chat_template_is_refused(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match=r"a\.jsonl, line 1: the model has no chat template"):
        windows(written(tmp_path / "a.jsonl", CONVERSATION), ByteTokenizer(), 8)
    no_reply = written(tmp_path / "b.jsonl", {"messages": [chat_message("user", "hi")]})
    with pytest.raises(UsageError, match=r"gives no samples; skipped 1 record \(line 1\)"):
        windows(no_reply, ChatTokenizer(), 8)


def test_what_was_misread_is_now_read(tmp_path: Path) -> None:
    messages = [user("Q"), assistant("no", weight=0), user("R"), assistant("", tool_calls=[CALL])]
    tokenizer = tokenizer_with(CHATML)
    _, y = windows(written(tmp_path / "a.jsonl", {"messages": messages}), tokenizer, 32)
    assert b"".join(map(tokenizer.spell, y[y != IGNORED].tolist())).startswith(b"<tool_call>")


@pytest.mark.parametrize(
    "more", [{"context": "C"}, {"context": {"a": 1}}, {"system": "S"}, {"history": [["q", "a"]]}]
)
def test_keys_that_were_never_read_are_only_named(tmp_path: Path, more: dict[str, Any]) -> None:
    path = written(tmp_path / "a.jsonl", {"instruction": "2+2=", "response": "4"} | more)
    x, _, said = window_arrays(RecordFiles("a", {"a": path}), Rules(ChatTokenizer(), 8, True))
    assert x.tolist() == [[*b"2+2=4", 0, 0, 0]]
    assert said[1:] == [f"a: keys that are not read: {next(iter(more))}"]
