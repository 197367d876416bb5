"""Builds records of training data, and shows their samples as text."""

from __future__ import annotations

import json
from datetime import datetime
from itertools import groupby
from pathlib import Path
from typing import Any

from p2pnet.language.data.replies import Sample
from p2pnet.language.data.report import Place
from p2pnet.language.data.rows import Row
from p2pnet.language.data.whole_samples import RecordEncoder
from p2pnet.language.text.tokenizer import Tokenizer

CHATML = (
    "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
FUNCTION = {
    "name": "weather",
    "description": "How warm it is.",
    "parameters": {"type": "object", "properties": {"city": {"type": "string"}}},
}
TOOLS = [{"type": "function", "function": FUNCTION}]
CALL = {"name": "weather", "arguments": {"city": "Oslo"}}


def system(content: Any) -> dict[str, Any]:
    return {"role": "system", "content": content}


def user(content: Any) -> dict[str, Any]:
    return {"role": "user", "content": content}


def assistant(content: Any, **more: Any) -> dict[str, Any]:
    return {"role": "assistant", "content": content, **more}


def turns(count: int) -> list[dict[str, Any]]:
    """That many questions and answers."""
    return [message for n in range(count) for message in (user(f"Q{n}"), assistant(f"A{n}"))]


def written(path: Path, *rows: object) -> Path:
    """Writes a JSONL file."""
    path.write_text("".join(f"{json.dumps(row)}\n" for row in rows))
    return path


def encoded(
    tokenizer: Tokenizer, *rows: object, length: int = 4000
) -> tuple[list[Sample], list[str]]:
    """The whole samples of records, and the remarks on them."""
    encoder = RecordEncoder(tokenizer, length, datetime(2024, 7, 26))
    samples = [
        sample
        for line, row in enumerate(rows, start=1)
        for sample in encoder.encode(Row(Place("a", "line", line), json.dumps(row)))
    ]
    return samples, encoder.report.lines("a")  # type: ignore[return-value]


def marked(tokenizer: Tokenizer, sample: Sample) -> str:
    """A sample's text, with what is trained on in «»."""
    parts = []
    for trained, group in groupby(zip(sample.tokens, sample.mask, strict=True), lambda it: it[1]):
        text = b"".join(tokenizer.spell(token) for token, _ in group).decode()
        parts.append(f"«{text}»" if trained else text)
    return "".join(parts)
