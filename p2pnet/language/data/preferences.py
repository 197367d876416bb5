"""Encodes preference pairs for DPO, with the tokens that TRL gives them. Sans-I/O.

A sample is the prompt, the chosen answer, the prompt again, and the rejected answer. The answers
are its targets. So a pair is stored, mixed and assigned like any sample, and fits one pack.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from datetime import datetime
from typing import NamedTuple

import numpy as np

from p2pnet.data.token_samples import IGNORED, Array
from p2pnet.errors import UsageError
from p2pnet.language.data.messages import SkippedError
from p2pnet.language.data.questions import NO_QUESTION
from p2pnet.language.data.records import (
    Conversation,
    OtherObjectiveError,
    Pair,
    Preference,
    parse_record,
)
from p2pnet.language.data.replies import Sample
from p2pnet.language.data.report import SKIPPED, Remark, longer_than
from p2pnet.language.data.rows import Row
from p2pnet.language.data.whole_samples import AS_TEXT, RecordEncoder
from p2pnet.language.generation.rollouts import common_prefix
from p2pnet.language.text.tokenizer import Tokenizer

_EQUAL = Remark(SKIPPED, "chosen and rejected are equal")
_NO_PROMPT = Remark(SKIPPED, "there is no prompt, and the answers begin differently")
_NO_ANSWER = Remark(SKIPPED, "chosen or rejected has no reply")


class Completion(NamedTuple):
    """The tokens of a prompt, and of a reply to it."""

    prompt: list[int]
    reply: list[int]


class PreferenceEncoder(RecordEncoder):
    """Encodes each pair as one sample."""

    def __init__(self, tokenizer: Tokenizer, length: int, date: datetime) -> None:
        super().__init__(tokenizer, length, date)
        why = f"both answers, each with the prompt, are {longer_than(length)} together"
        self._too_long = Remark(SKIPPED, why)

    def _row(self, text: str) -> list[Sample]:
        record, unused = parse_record(text, prefers_pair=True)
        if not isinstance(record, Preference):
            raise OtherObjectiveError(
                "dpo needs chosen and rejected: add them, or leave out --objective"
            )
        self.report.add_unused(unused)
        if record.chosen == record.rejected:
            raise SkippedError(_EQUAL)
        sides = [side for side in record if isinstance(side, Pair)]
        if not all(side.completion.strip() for side in sides):
            raise SkippedError(_NO_ANSWER)
        if sides and all(map(self._takes_template, sides)):
            record = Preference(*(side.as_conversation() for side in sides))
        (prompt, chosen), (_, rejected) = map(self._tokens, record)
        if chosen == rejected:
            raise SkippedError(_EQUAL)
        shared = len(common_prefix([prompt, chosen, rejected]))  # a token may span the prompt's end
        if not 0 < shared < min(len(chosen), len(rejected)):
            raise SkippedError(_NO_ANSWER if shared else _NO_PROMPT)
        sample = Sample().add(prompt[:shared], chosen[shared:])
        if not self._fits(sample.add(prompt[:shared], rejected[shared:])):
            raise SkippedError(self._too_long)
        return [sample]

    def _tokens(self, side: Conversation | Pair) -> tuple[list[int], list[int]]:
        """The prompt's tokens, and those of the prompt with the answer."""
        tokenizer, limit = self.tokenizer, self.length
        if isinstance(side, Conversation):
            _check_question(side)
            if side.is_instruction and not tokenizer.converses:
                self._remarks[AS_TEXT] = None
                side = side.as_pair("\n\n")
        if isinstance(side, Pair):
            if not side.completion.strip():
                raise SkippedError(_NO_ANSWER)
            if not side.prompt.strip():
                raise SkippedError(_NO_PROMPT)
            whole = tokenizer.encode(side.prompt + side.completion, limit)
            eos = tokenizer.special_id("eos")
            end = sorted(tokenizer.ends)[:1] if eos is None else [eos]
            return tokenizer.encode(side.prompt, limit), whole + end * (whole[-1:] != end)
        side = self._with_usable_replies(replace(side, trained=side.trained[:1]))
        prompt = self._replies.render(side, side.messages[: side.trained[0]])
        text = self._replies.render(side, side.messages, prompt=False)
        return tokenizer.encode_rendered(prompt, limit), tokenizer.encode_rendered(text, limit)


def _check_question(side: Conversation) -> None:
    """Raises SkippedError unless a user asks something, and the assistant replies."""
    if not side.trained:
        raise SkippedError(_NO_ANSWER)
    is_asked = any(each["role"] == "user" for each in side.messages[: side.trained[0]])
    if not is_asked or side.has_empty_question:
        raise SkippedError(NO_QUESTION)


def has_preferences(rows: Iterable[Row]) -> bool:
    """Whether only DPO can train on the rows that are not skipped, up to any invalid one."""
    has_pair = False
    for row in rows:
        try:
            record, _ = parse_record(row.text)
        except SkippedError:
            continue
        except UsageError:
            break
        if not isinstance(record, Preference):
            return False
        has_pair = True
    return has_pair


def pairs_of(x: Array, y: Array) -> list[tuple[Completion, Completion]]:
    """The chosen and the rejected completion in each padded row. Raises UsageError for others."""
    pairs = []
    for inputs, targets in zip(x, y, strict=True):
        edges = np.flatnonzero(np.diff(targets != IGNORED, prepend=False, append=False)).tolist()
        if len(edges) != 4:
            raise UsageError("the data has a sample that is no preference pair")
        prompt = inputs[: edges[0] + 1].tolist()
        chosen, rejected = (targets[edges[at] : edges[at + 1]].tolist() for at in (0, 2))
        pairs.append((Completion(prompt, chosen), Completion(prompt, rejected)))
    return pairs
