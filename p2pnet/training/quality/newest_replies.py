"""Lets the newest reply win, where a job's data answers one question in several ways.

That is decided on the records' messages. Only those in dispute are tokenized again, so cached
tokens stay valid, and a range selects the same rows as without corrections.

Several replies in one dataset are taken as intended, unless they were saved in chats.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime
from typing import Any, NamedTuple

import numpy as np

from p2pnet.base.keys import sha256
from p2pnet.base.tasks import check_cancelled
from p2pnet.data.token_samples import Array, TokenSamples, TokenWriter, concatenate
from p2pnet.language.data.messages import Message
from p2pnet.language.data.records import Conversation
from p2pnet.language.data.reply_keys import (
    ReplyKey,
    answer_text,
    conversation_in,
    reply_keys,
)
from p2pnet.language.data.report import Place
from p2pnet.language.data.samples import Rules
from p2pnet.language.data.sources import RecordSource
from p2pnet.language.feedback.contributing import are_saved, saved_at


class Part(NamedTuple):
    """A dataset's records, and those of their samples that a job has selected."""

    name: str
    source: RecordSource
    samples: TokenSamples


@dataclass(eq=False, slots=True)
class _Record:
    """A record with a disputed question.

    Attributes:
        part, dataset: the number and name of its `Part`.
        is_saved: it was saved in a chat.
        samples: the `_sample_id` of each.
        newer: what replaces some of its replies, by turn.
    """

    part: int
    dataset: str
    place: Place
    date: datetime
    is_saved: bool
    conversation: Conversation
    keys: list[ReplyKey]
    samples: list[bytes]
    newer: dict[int, _Reply] = field(default_factory=dict)


class _Reply(NamedTuple):
    record: _Record
    key: ReplyKey

    @property
    def message(self) -> Message:
        return self.record.conversation.messages[self.key.turn]

    def to_json(self) -> dict[str, Any]:
        record = self.record
        return {
            "dataset": record.dataset,
            "file": record.place.file,
            "line": record.place.number,
            "date_ms": round(1000 * record.date.timestamp()),
            "reply": answer_text(self.message),
        }


def replace_older(
    parts: Sequence[Part], rules: Rules
) -> tuple[list[TokenSamples], list[dict[str, Any]]]:
    """Returns each part's samples, and what `p2pnet data preview --replaced --json` lists."""
    if not (disputed := _disputed_questions([part.source for part in parts])):
        return [part.samples for part in parts], []
    by_part = [_records_asking(disputed, number, part, rules) for number, part in enumerate(parts)]
    records = [record for some in by_part for record in some]
    _choose_replies(records)
    samples = [_with_newer(part, some, rules) for part, some in zip(parts, by_part, strict=True)]
    return samples, [row for record in records for row in _replacements(record)]


def summary_lines(replaced: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    """A sentence for each dataset that replaces replies of another."""
    questions: dict[tuple[str, str], list[str]] = {}
    for row in replaced:
        names = row["new"]["dataset"], row["old"]["dataset"]
        questions.setdefault(names, []).append(row["question"])
    for (winner, loser), asked in questions.items():
        yield f"newer replies in {winner} replace {len(asked)} in {loser}, as to {asked[0][:80]!r}"
    if replaced:
        yield "`p2pnet data preview MODEL --replaced`, with any data after MODEL, lists them"


def _disputed_questions(sources: Sequence[RecordSource]) -> set[bytes]:
    """Those that have different answers, and are in several datasets or were saved in a chat."""
    if len(sources) == 1 and not are_saved(sources[0]):
        return set()
    first: dict[bytes, tuple[int, bytes]] = {}
    repeated, differing = set(), set()
    for number, source in enumerate(sources):
        for row in source.rows():
            check_cancelled()
            for key in reply_keys(conversation_in(row)):
                part, answer = first.setdefault(key.question, (number, key.answer))
                if answer != key.answer:
                    differing.add(key.question)
                if part != number or (answer != key.answer and saved_at(source, row)):
                    repeated.add(key.question)
    return repeated & differing


def _records_asking(questions: set[bytes], number: int, part: Part, rules: Rules) -> list[_Record]:
    """Leaves out records that are not trained on: those too long, or outside of a range."""
    encoder, records = rules.encoder(part.source), []
    for row in part.source.rows():
        check_cancelled()
        conversation = conversation_in(row)
        if keys := [key for key in reply_keys(conversation) if key.question in questions]:
            saved = saved_at(part.source, row)
            date = min(saved or row.date or part.source.date, part.source.date)
            ids = [_sample_id(each.tokens, each.mask) for each in encoder.samples_of(conversation)]
            records.append(
                _Record(number, part.name, row.place, date, bool(saved), conversation, keys, ids)
            )
    unselected = {sample for record in records for sample in record.samples}
    if unselected:
        unselected.difference_update(_sample_id(*sample) for sample in part.samples)
    return [record for record in records if not unselected.issuperset(record.samples)]


def _choose_replies(records: Sequence[_Record]) -> None:
    """Fills in each record's `newer`. Of two with the same date, the later one is newer."""
    by_question: dict[bytes, list[_Reply]] = {}
    for record in records:
        for key in record.keys:
            by_question.setdefault(key.question, []).append(_Reply(record, key))
    for replies in by_question.values():
        newest = max(reversed(replies), key=lambda reply: reply.record.date)
        current = {newest.key.answer}
        if not newest.record.is_saved:
            current |= {key.answer for record, key in replies if record.part == newest.record.part}
        for record, key in replies:
            if key.answer not in current:
                record.newer[key.turn] = newest


def _corrected(record: _Record) -> Conversation:
    """A last reply is replaced, so that a job keeps its steps.

    An earlier one is only no longer trained on, since the following turns may refer to it.
    """
    conversation = record.conversation
    *earlier, last = conversation.trained
    reply = record.newer[last].message if last in record.newer else conversation.messages[last]
    trained = [turn for turn in earlier if turn not in record.newer]
    return replace(
        conversation, messages=[*conversation.messages[:last], reply], trained=[*trained, last]
    )


def _with_newer(part: Part, records: Sequence[_Record], rules: Rules) -> TokenSamples:
    """A part's samples, with those of the corrected records in place of their old ones."""
    if not (outdated := [record for record in records if record.newer]):
        return part.samples
    encoder, writer = rules.encoder(part.source), TokenWriter(rules.tokenizer.size)
    substitutes: dict[bytes, list[int]] = {}  # rows in the old samples followed by the new ones
    for record in outdated:
        check_cancelled()
        added, kept = [], set()
        for sample in encoder.samples_of(_corrected(record)):
            if (sample_id := _sample_id(sample.tokens, sample.mask)) in record.samples:
                kept.add(sample_id)
            else:
                added.append(len(part.samples) + writer.samples)
                writer.add(sample.tokens, sample.mask)
        # Some templates make a sample of each turn. Other records may share the first ones.
        if changed := [sample_id for sample_id in record.samples if sample_id not in kept]:
            substitutes |= {sample_id: substitutes.get(sample_id, []) for sample_id in changed}
            substitutes[changed[-1]] = added
    rows: list[int] = []
    for row, old in enumerate(part.samples):
        rows += substitutes.get(_sample_id(*old), [row])
    return concatenate([part.samples, writer.finish()])[rows]


def _replacements(record: _Record) -> Iterator[dict[str, Any]]:
    keys, question = {key.turn: key for key in record.keys}, ""
    for turn, message in enumerate(record.conversation.messages):
        if message["role"] == "user":
            question = message["content"]
        elif turn in record.newer:
            old, new = _Reply(record, keys[turn]), record.newer[turn]
            yield {"question": question, "old": old.to_json(), "new": new.to_json()}


def _sample_id(tokens: Sequence[int] | Array, mask: Sequence[bool] | Array) -> bytes:
    return sha256(np.asarray(tokens, np.uint32).tobytes() + np.asarray(mask, bool).tobytes())
