"""Conversations in files: the loss covers the replies and nothing else."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from p2pnet.errors import UsageError
from p2pnet.features.language.text.conversations import IGNORED, Conversations, has_conversations
from p2pnet.features.language.text.tokenizer import ByteTokenizer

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


def written(path: Path, *rows: object) -> Path:
    path.write_text("\n".join(json.dumps(row) for row in rows))
    return path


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
    x, y = Conversations([path]).samples(ChatTokenizer(), 64)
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
    rows = targets(*Conversations([path]).samples(ChatTokenizer(forgets=True), 64))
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
    x, y = Conversations([written(tmp_path / "a.jsonl", row)]).samples(ChatTokenizer(), 8)
    assert targets(x, y) == [f"___4{chr(END)}"]
    assert x[0].tolist() == [*b"2+2=4", 0, 0, 0]


def test_a_prompt_may_be_a_conversation_too(tmp_path: Path) -> None:
    first = [chat_message("user", "a"), chat_message("assistant", "b"), chat_message("user", "c")]
    path = written(
        tmp_path / "a.jsonl", {"prompt": first, "completion": [chat_message("assistant", "d")]}
    )
    assert (
        targets(*Conversations([path]).samples(ChatTokenizer(), 64))[0].replace("_", "")
        == f"d{chr(END)}"
    )
    other = {"conversations": [{"from": "human", "value": "a"}, {"from": "gpt", "value": "b"}]}
    path = written(tmp_path / "a.jsonl", other)
    assert (
        targets(*Conversations([path]).samples(ChatTokenizer(), 64))[0].replace("_", "")
        == f"b{chr(END)}"
    )


def test_texts_are_concatenated_and_not_masked(tmp_path: Path) -> None:
    path = written(tmp_path / "a.jsonl", {"text": "abc"}, {"text": "defgh"})
    x, y = Conversations([path]).samples(ChatTokenizer(), 4)
    assert [bytes(row.tolist()) for row in x] == [b"abc\x02", b"defg"]
    assert bytes(y.flatten().tolist()) == b"bc\x02defgh"


def test_long_conversations_are_split_with_a_warning(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    path = written(tmp_path / "a.jsonl", {"prompt": "0123456789", "completion": "abcdef"})
    x, y = Conversations([path]).samples(ByteTokenizer(), 4)
    assert targets(x, y) == ["_abc", "def"], "the first eight have nothing to learn"
    assert bytes(x[0].tolist()) == b"89ab"
    assert "1 conversation; 1 are longer than its 4 tokens, and are cut" in caplog.text


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("", "is empty"),
        ('{"text": "a"}\n{"text":', r"line 2, is not JSON"),
        ('{"a": 1, "b": 2}', r"line 1 has a, b, but needs messages, prompt and completion, or"),
        ("7", "line 1 has int, but needs"),
        ('{"text": 7}', "text must be text, not 7"),
        ('{"messages": "hi"}', "messages must be a list"),
        ('{"messages": ["hi"]}', "a message needs role and content, not 'hi'"),
    ],
)
def test_errors_name_the_line(tmp_path: Path, text: str, words: str) -> None:
    path = tmp_path / "a.jsonl"
    path.write_text(text)
    with pytest.raises(UsageError, match=words):
        Conversations([path])


def test_model_without_a_chat_template_is_refused(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match=r"a\.jsonl, line 1: the model has no chat template"):
        Conversations([written(tmp_path / "a.jsonl", CONVERSATION)]).samples(ByteTokenizer(), 8)
    no_reply = written(tmp_path / "b.jsonl", {"messages": [chat_message("user", "hi")]})
    with pytest.raises(UsageError, match="no replies to train on"):
        Conversations([no_reply]).samples(ChatTokenizer(), 8)


def test_other_file_formats_give_the_same_samples(tmp_path: Path) -> None:
    arrow = pytest.importorskip("pyarrow")
    from pyarrow import parquet

    rows = [{"prompt": "a\u2028b", "completion": "c"}, {"prompt": "d", "completion": "e"}]
    expected = Conversations([written(tmp_path / "a.jsonl", *rows)]).samples(ChatTokenizer(), 8)
    parquet.write_table(arrow.Table.from_pylist(rows), tmp_path / "a.parquet")
    (tmp_path / "a.json").write_text(json.dumps(rows, indent=1))
    windows = "\r\n".join(json.dumps(row, ensure_ascii=False) for row in rows) + "\r\n\r\n"
    (tmp_path / "b.jsonl").write_bytes(windows.encode("utf-16"))
    for name in ("a.parquet", "a.json", "b.jsonl"):
        assert has_conversations(tmp_path / name)
        for found, wanted in zip(
            Conversations([tmp_path / name]).samples(ChatTokenizer(), 8), expected, strict=True
        ):
            assert np.array_equal(found, wanted), name
    parquet.write_table(arrow.table({"text": ["a"], "label": [1]}), tmp_path / "c.parquet")
    assert not has_conversations(tmp_path / "c.parquet")
