"""Encodes rows of a prompt and its right answer, whose replies a reward scores. Sans-I/O.

A sample is the prompt's tokens, then as targets the answer's UTF-8 bytes and a 0. So prompts are
stored, mixed and sent like any other samples.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from datetime import datetime
from typing import Any

from p2pnet.data.arrays import Array
from p2pnet.data.token_samples import IGNORED
from p2pnet.errors import UsageError
from p2pnet.features.language.data.messages import SkippedError, decoded, is_null
from p2pnet.features.language.data.records import Conversation, parse_record
from p2pnet.features.language.data.replies import Sample
from p2pnet.features.language.data.report import SKIPPED, Remark
from p2pnet.features.language.data.whole_samples import RecordEncoder
from p2pnet.features.language.objectives.rewards import parse_reward
from p2pnet.features.language.text.tokenizer import Tokenizer

_PROMPT_KEYS = ("messages", "prompt", "question", "problem", "instruction", "query")
_ANSWER_KEYS = ("answer", "ground_truth", "solution", "completion", "response", "output")
_NO_PROMPT = Remark(SKIPPED, "the prompt is empty")
_NO_ANSWER = Remark(SKIPPED, "there is no answer")


def parse_prompt(text: str) -> tuple[Conversation, str, list[str]]:
    """Parses a row's JSON to its prompt, its answer or "", and the keys that were not read.

    Raises:
        UsageError: it has no prompt, or is invalid.
        SkippedError: it is not to be trained on.
    """
    try:
        given = json.loads(text)
    except (ValueError, RecursionError):
        raise UsageError("it is not JSON") from None
    items = given.items() if isinstance(given, dict) else ()
    row = {key.strip().lower(): value for key, value in items}
    if not row.keys() & _PROMPT_KEYS:
        has = ", ".join(list(row)[:8])[:200] or "no keys"
        raise UsageError(f"it has {has}, but a reward needs prompt and answer")
    if not isinstance(decoded(row.get("messages")) or [], list):
        raise UsageError("messages must be a list with role and content of each")
    prompt, answer = _take(row, _PROMPT_KEYS), _take(row, _ANSWER_KEYS)
    if not prompt:
        raise SkippedError(_NO_PROMPT)
    others = [key for key in (*_PROMPT_KEYS, *_ANSWER_KEYS) if row.pop(key, None)]
    placeholder = [{"role": "assistant", "content": "?"}]
    record, unused = parse_record(json.dumps(row | {"question": prompt, "answer": placeholder}))
    if not isinstance(record, Conversation):
        raise UsageError("it is a preference pair: train with --objective dpo")
    messages = list(record.messages[:-1])
    if messages and messages[-1]["role"] == "assistant":
        reply = messages.pop()["content"]
        answer = reply if answer is None else answer
    if not messages or not messages[-1]["content"].strip():
        raise SkippedError(_NO_PROMPT)
    is_text = isinstance(prompt, str) and not record.tools
    found = Conversation(messages, (), record.tools, record.settings, is_instruction=is_text)
    return found, _answer_text(answer), others + unused


def _take(row: dict[str, Any], keys: Sequence[str]) -> Any:
    """Removes and returns the first value that is not null."""
    return next((row.pop(key) for key in keys if not is_null(row.get(key))), None)


def _answer_text(answer: Any) -> str:
    match answer:
        case None:
            return ""
        case str(text) | [str(text)] | [{"content": str(text)}]:
            return text
    return json.dumps(answer, ensure_ascii=False)


class PromptEncoder(RecordEncoder):
    """Encodes prompts with the answers that `reward` needs. Raises UsageError for a bad reward."""

    def __init__(self, tokenizer: Tokenizer, length: int, date: datetime, reward: str) -> None:
        super().__init__(tokenizer, length, date)
        self._reward = parse_reward(reward)
        self._too_long = Remark(SKIPPED, f"prompt and answer are longer than {length:,} tokens")

    def _row(self, text: str) -> list[Sample]:
        prompt, answer, unused = parse_prompt(text)
        self.report.add_unused(unused)
        answer = self._reward.short_answer(answer)
        if needed := self._reward.unmet_need(answer):
            unusable = Remark(SKIPPED, f"the answer is not {needed}")
            raise SkippedError(unusable if answer else _NO_ANSWER)
        tokens = self._prompt(prompt, self.length - 1)
        sample = Sample().add(tokens, [*answer.encode(errors="replace"), 0])
        if not self._fits(sample):
            raise SkippedError(self._too_long)
        return [sample]

    def _prompt(self, prompt: Conversation, limit: int) -> list[int]:
        """A text is a user's message, unless there is no template or it is applied already."""
        tokenizer = self.tokenizer
        text = "\n\n".join(message["content"] for message in prompt.messages)
        if prompt.is_instruction and (
            not tokenizer.converses or tokenizer.has_special_tokens(text)
        ):
            return self._plain_prompt(text, limit)
        return tokenizer.encode_rendered(self._replies.render(prompt, prompt.messages), limit)


def prompts_of(x: Array, y: Array) -> list[tuple[list[int], str]]:
    """Decodes padded samples to each one's prompt and answer."""
    found = []
    for inputs, targets in zip(x, y, strict=True):
        is_answer = targets != IGNORED
        answer = targets[is_answer][:-1].astype("u1").tobytes().decode(errors="replace")
        found.append((inputs[: is_answer.argmax() + 1].tolist(), answer))
    return found


def reply_text(tokenizer: Tokenizer, tokens: Sequence[int]) -> str:
    """The text that a reward scores: a reply without its end token."""
    decoder = tokenizer.decoder(begins=True)
    pieces = [decoder.feed(int(token)) for token in tokens if token not in tokenizer.ends]
    return "".join(pieces) + decoder.finish()
