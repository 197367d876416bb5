"""Preference pairs become samples with both answers, whatever their format."""

from __future__ import annotations

import json
from datetime import datetime
from typing import Any

import pytest
from record_samples import assistant, marked, system, user
from scripted_model import tokenizer_files

from p2pnet.language.data.preferences import PreferenceEncoder
from p2pnet.language.data.records import fields_of
from p2pnet.language.data.report import Place
from p2pnet.language.data.rows import Row
from p2pnet.language.text.tokenizer import PretrainedTokenizer

TOKENIZER = PretrainedTokenizer(tokenizer_files())
Q, A, B = user("Q"), assistant("A"), assistant("B")
ASKED = "<|im_start|>user\nQ<|im_end|>\n<|im_start|>assistant\n"
PLAIN, CHAT = "Q:« A<|im_end|>»Q:« B<|im_end|>»", f"{ASKED}«A<|im_end|>\n»{ASKED}«B<|im_end|>\n»"


def encoded(row: dict[str, Any], length: int = 200) -> str:
    """The sample's text, or why there is none."""
    encoder = PreferenceEncoder(TOKENIZER, length, datetime(2026, 1, 1))
    samples: Any = encoder.encode(Row(Place("a", "line", 1), json.dumps(row)))
    return marked(TOKENIZER, *samples) if samples else " ".join(encoder.report.lines("a"))


@pytest.mark.parametrize(
    ("row", "expected"),
    [
        ({"prompt": "Q:", "chosen": " A", "rejected": " B<|im_end|>"}, PLAIN),
        ({"prompt": "Q:", "chosen": " A", "rejected": " B", "chat_template": False}, PLAIN),
        ({"prompt": "Q", "chosen": " A", "rejected": " B"}, CHAT),
        ({"chosen": "Q: A", "rejected": "Q: B"}, PLAIN),
        ({"prompt": [Q], "chosen": [A], "rejected": [B]}, CHAT),
        ({"chosen": [Q, A], "rejected": [Q, B]}, CHAT),
        ({"prompt": "Q", "chosen": [Q, A], "rejected": [Q, B]}, CHAT),  # UltraFeedback
        ({"prompt": "Q", "chosen": [Q, A], "rejected": [Q, B], "messages": [Q, A]}, CHAT),
        ({"system": "", "question": "Q", "chosen": "A", "rejected": "B"}, CHAT),  # Orca
    ],
)
def test_formats(row: dict[str, Any], expected: str) -> None:
    assert encoded(row) == expected


def test_earlier_turns_are_not_trained_on() -> None:
    before = [system("S"), Q, assistant("so?"), Q]
    text = encoded({"chosen": [*before, A], "rejected": [*before, B]}, 400)
    assert [part.partition("<")[0] for part in text.split("«")[1:]] == ["A", "B"]
    assert text.count("so?") == 2


@pytest.mark.parametrize(
    ("row", "why"),
    [
        ({"chosen": [Q, A], "rejected": [Q, A]}, "chosen and rejected are equal"),
        ({"chosen": "A", "rejected": "B"}, "there is no prompt"),
        ({"chosen": [Q, A], "rejected": [Q]}, "has no reply"),
        ({"prompt": "Q", "chosen": "A", "rejected": None}, "rejected is null"),
        ({"prompt": "Q" * 100, "chosen": "A", "rejected": "B"}, "longer than 200 tokens together"),
    ],
)
def test_unusable_pairs_are_skipped(row: dict[str, Any], why: str) -> None:
    assert why in encoded(row)


def test_a_governor_reads_both_answers() -> None:
    assert fields_of(json.dumps({"prompt": [Q], "chosen": [A], "rejected": [B]})) == [
        ("chosen user", "Q"), ("chosen assistant", "A"),
        ("rejected user", "Q"), ("rejected assistant", "B"),
    ]  # fmt: skip
