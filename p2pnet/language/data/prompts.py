"""Encodes rows of a prompt and its right answer, whose replies a reward scores. Sans-I/O.

A sample is the prompt's tokens, then as targets the answer's UTF-8 bytes and a 0. So prompts are
stored, mixed and sent like any other samples.
"""

from __future__ import annotations

import json
from datetime import datetime

from p2pnet.data.arrays import Array
from p2pnet.data.token_samples import IGNORED
from p2pnet.language.data.messages import SkippedError
from p2pnet.language.data.multiple_choice import shows_letters
from p2pnet.language.data.records import Conversation, Problem, parse_problem
from p2pnet.language.data.replies import Sample
from p2pnet.language.data.report import SKIPPED, Remark, longer_than
from p2pnet.language.data.whole_samples import RecordEncoder
from p2pnet.language.objectives.rewards import LETTER, NUMBER, parse_reward
from p2pnet.language.text.tokenizer import Tokenizer

_NO_ANSWER = Remark(SKIPPED, "there is no answer")
_SEVERAL_ANSWERS = Remark(SKIPPED, "the answer is a list or an object: give one text or number")
_AMBIGUOUS_NUMBER = Remark(
    SKIPPED,
    "the table may have decimal commas, so the answer is ambiguous: write numbers with a decimal "
    "point and no thousands separator, and separate the columns by commas",
)
_NO_OPTIONS = Remark(
    SKIPPED,
    "the answer is a letter, but the prompt shows no options: give them as `choices`, or remove "
    "the keys that are not read",
)


class PromptEncoder(RecordEncoder):
    """Encodes prompts with the answers that `reward` needs. Raises UsageError for a bad reward."""

    def __init__(self, tokenizer: Tokenizer, length: int, date: datetime, reward: str) -> None:
        super().__init__(tokenizer, length, date)
        self._reward = parse_reward(reward)
        self._too_long = Remark(SKIPPED, f"prompt and answer are {longer_than(length)}")

    def _row(self, text: str) -> list[Sample]:
        problem, unused = parse_problem(text)
        self.report.add_unused(unused)
        answer = self._reward.short_answer(self._answer(problem)) if self._reward.needs else ""
        if needed := self._reward.unmet_need(answer):
            unusable = Remark(SKIPPED, f"the answer is not {needed}")
            raise SkippedError(unusable if answer else _NO_ANSWER)
        if LETTER in self._reward.needs and unused:  # the options may be in one of those keys
            shown = "\n".join(message["content"] for message in problem.prompt.messages)
            if not shows_letters(shown):
                raise SkippedError(_NO_OPTIONS)
        tokens = self._prompt(problem.prompt, self.length - 1)
        sample = Sample().add(tokens, [*answer.encode(errors="replace"), 0])
        if not self._fits(sample):
            raise SkippedError(self._too_long)
        return [sample]

    def _answer(self, problem: Problem) -> str:
        """A row's answer as text."""
        answer, reward = problem.answer, self._reward
        if answer is None:
            return ""
        if problem.options:
            answer = problem.options.resolve(answer, as_letter=LETTER in reward.needs)
        if problem.is_ambiguous_number and NUMBER in reward.needs:
            raise SkippedError(_AMBIGUOUS_NUMBER)
        match answer:
            case str(text) | [str(text)] | [{"content": str(text)}]:
                return text
            case [int() | float() as number]:
                return json.dumps(number)
            case list() | dict():
                raise SkippedError(_SEVERAL_ANSWERS)
        return json.dumps(answer, ensure_ascii=False)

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
