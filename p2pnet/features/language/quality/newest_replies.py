"""Lets the newest correction win, where several datasets of a mixture answer one question.

An older sample is replaced, not dropped, so that a job's steps stay the same. Within one dataset,
several replies to a question are taken as intended.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime
from typing import NamedTuple

import numpy as np

from p2pnet.client.training.language_data import MixedPart
from p2pnet.data.token_samples import TokenSamples, concatenate
from p2pnet.errors import UsageError
from p2pnet.features.language.data.sources import RecordSource
from p2pnet.features.language.feedback.contributing import saved_at
from p2pnet.features.language.quality.chat_format import ChatFormat, Example

logger = logging.getLogger(__name__)


class _Answer(NamedTuple):
    """Sorts by age. `row` counts through the samples of all parts."""

    date: datetime
    part: int
    row: int
    example: Example


def replace_older(
    chat: ChatFormat, parts: Sequence[MixedPart], sources: Sequence[RecordSource]
) -> list[TokenSamples]:
    """Returns the samples of each part, and logs what it has replaced."""
    answers, starts = list[_Answer](), np.cumsum([0, *(len(part.samples) for part in parts)])
    for number, (part, source) in enumerate(zip(parts, sources, strict=True)):
        dates = _dates_of_corrections(chat, source)
        for row, sample in enumerate(part.samples, start=starts[number]):
            if example := chat.example_in(sample):
                answers.append(_Answer(dates.get(example.key, source.date), number, row, example))

    newest = {answer.example.key: answer for answer in sorted(answers)}
    rows, questions = np.arange(starts[-1]), dict[tuple[int, int], list[str]]()
    for old in answers:
        new = newest[old.example.key]
        if new.part != old.part and new.example.reply != old.example.reply:
            rows[old.row] = new.row
            questions.setdefault((new.part, old.part), []).append(old.example.question)
    for (winner, loser), replaced in questions.items():
        logger.warning(
            "newer replies in %s replace %d in %s, as to %r",
            parts[winner].name, len(replaced), parts[loser].name, replaced[0][:80],
        )  # fmt: skip
    joined = concatenate([part.samples for part in parts])
    return [joined[some] for some in np.split(rows, starts[1:-1])]


def _dates_of_corrections(chat: ChatFormat, source: RecordSource) -> dict[str, datetime]:
    """By `Example.key`. A contribution has all of a member's examples, so its date says little."""
    dates = {}
    for row in source.rows():
        if date := saved_at(row.place):
            with suppress(UsageError, LookupError, TypeError, AttributeError):  # not from the page
                record = json.loads(row.text)
                asked = chat.example(chat.tokenizer.converse(record["prompt"]), [])
                if asked and "completion" in record:
                    dates[asked.key] = min(date, source.date)
    return dates
