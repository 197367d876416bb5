"""Presents a record to `records.js`, with the texts that a model would learn to write. Sans-I/O."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from p2pnet.errors import UsageError
from p2pnet.language.data.messages import SkippedError
from p2pnet.language.data.records import Conversation, parse_record, record_fields
from p2pnet.language.feedback.review import turns_of


def fields_json(text: str) -> list[dict[str, Any]]:
    """A row's `turns_of`. Only DPO reads a preference pair, so none of that `is_trained`."""
    trained = _trained_replies(text)
    return [
        {"name": name, "text": value, "is_trained": at in trained or name in ("text", "completion")}
        for at, (name, value) in enumerate(turns_of(text))
    ]


def _trained_replies(text: str) -> set[int]:
    """Their positions among a conversation's fields, of which a message may have any number."""
    try:
        record, _ = parse_record(text)
    except (UsageError, SkippedError):
        return set()
    if not isinstance(record, Conversation):
        return set()
    found, trained = set[int](), set(record.trained)
    start = len(record_fields(replace(record, messages=())))
    for turn, message in enumerate(record.messages):
        stop = start + len(record_fields(Conversation([message], ())))
        if turn in trained:
            found.update(range(start, stop))
        start = stop
    return found
