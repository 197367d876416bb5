"""Finds the questions and replies in tokenized samples, by the model's chat template. Sans-I/O.

A job's data is stored as tokens, and the files that it came from may be on another machine. So
rehearsal and comparisons read it here. Which replies a job trains is decided on the messages.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from itertools import chain
from typing import NamedTuple

import numpy as np

from p2pnet.base.clock import wall_ms
from p2pnet.data.token_samples import Sample
from p2pnet.errors import UsageError
from p2pnet.language.data.records import Conversation
from p2pnet.language.data.whole_samples import RecordEncoder
from p2pnet.language.text.question_keys import question_key
from p2pnet.language.text.reasoning import with_reasoning_apart
from p2pnet.language.text.tokenizer import Tokenizer

REPLIES_READ_MAX = 8  # of a sample, since each one's example has all tokens before it
_CONVERTED_TOKENS_MAX = 1 << 20
_SYSTEM, _QUESTION, _REPLY = "SYSTEM7f3a", "QUESTION7f3a", "REPLY7f3a"  # in no template
_ROLES = {_SYSTEM: "system", _QUESTION: "user", _REPLY: "assistant"}
_DATE = r"(?:\d\d? [A-Z][a-z]+ \d{4}|[A-Z][a-z]+ \d\d?, \d{4}|\d{4}-\d\d-\d\d)"
_LABELLED_DATE = re.compile(rf"(\D{{0,16}}){_DATE}")


class Example(NamedTuple):
    """A reply in a conversation, and all tokens before it.

    Attributes:
        preamble: the template's text before the first question, with any system prompt.
        question: the user's last turn.
        key: is equal for the same turns, however they were typed.
        original: if it was converted from another model's tokens, that example and its format.
    """

    prompt: list[int]
    reply: list[int]
    preamble: str
    question: str
    key: str
    original: tuple[Example, ChatFormat] | None = None

    def sample(self) -> Sample:
        """The tokens, with those of the reply as targets."""
        tokens = np.array(self.prompt + self.reply)
        return Sample(tokens, np.arange(len(tokens)) >= len(self.prompt))


@dataclass(frozen=True, slots=True)
class ChatFormat:
    """The texts that a chat template puts around a user's turn.

    Attributes:
        preamble, ending: before and after the only question of a prompt.
        opening, closing: before and after any question.
        system_end: matches the end of a system prompt, if that is put into a user's turn.
        date_labels: before the dates that the template writes, such as today's.
        around_system, around_reply: before and after a system prompt, and an earlier reply.
    """

    tokenizer: Tokenizer
    preamble: str
    ending: str
    opening: str
    closing: str
    system_end: re.Pattern[str] | None
    date_labels: frozenset[str]
    around_system: tuple[str, str]
    around_reply: tuple[str, str]

    @classmethod
    def of(cls, tokenizer: Tokenizer) -> ChatFormat | None:
        """None unless the model has a chat template that marks a user's turns."""
        one, two = _probe(tokenizer, _QUESTION), _probe(tokenizer, _QUESTION, _REPLY, _QUESTION)
        if (one.count(_QUESTION), two.count(_QUESTION)) != (1, 2):
            return None
        (preamble, ending), between = one.split(_QUESTION), two.split(_QUESTION)[1]
        opening = _common_end(tokenizer, preamble, between)
        closing = os.path.commonprefix([ending, between]).rstrip()  # noqa: RUF071
        if not (opening and closing):
            return None

        instructed = _probe(tokenizer, _SYSTEM, _QUESTION).partition(_QUESTION)[0]
        (before_system, _, after_system), system_end = instructed.partition(_SYSTEM), None
        if (shared := _common_end(tokenizer, opening, after_system)).strip():
            opening = shared
        elif after_system:
            # A space alone ends every word, so it counts only after a sentence.
            system_end = re.compile(r"[.!?] " if after_system == " " else re.escape(after_system))
        labels = frozenset(_LABELLED_DATE.findall(preamble) + _LABELLED_DATE.findall(instructed))
        around = (before_system, after_system), between.partition(_REPLY)[::2]
        return cls(tokenizer, preamble, ending, opening, closing, system_end, labels, *around)

    def example(self, prompt: list[int], reply: list[int]) -> Example | None:
        """None unless the prompt has a user's turn."""
        before, opening, rest = self.spelled(prompt).partition(self.opening)
        rest, closing, _ = rest.rpartition(self.closing)
        if not closing:
            return None
        turns = [turn.split(self.closing) for turn in rest.split(self.opening)]
        system, question = self._split_system(turns[-1][0].strip())
        texts = [self.without_own_dates(before), *chain(*turns)]
        key = "\n".join(map(question_key, texts))
        return Example(prompt, reply, before + opening + system, question, key)

    def _split_system(self, turn: str) -> tuple[str, str]:
        """Like the model, this cannot tell such a system prompt from a question's first part."""
        found = self.system_end.finditer(turn) if self.system_end else ()
        end = max((match.end() for match in found), default=0)
        return turn[:end], turn[end:]

    def without_own_dates(self, preamble: str) -> str:
        """The same text on every day, although the template writes today's date."""
        return _LABELLED_DATE.sub(
            lambda date: date[1] if date[1] in self.date_labels else date[0], preamble
        )

    def example_in(self, sample: Sample) -> Example | None:
        """A sample's last reply; None unless it is a conversation."""
        start = np.flatnonzero(~sample.mask)[-1] + 1
        return self.example(sample.tokens[:start].tolist(), sample.tokens[start:].tolist())

    def examples(self, samples: Iterable[Sample]) -> list[Example]:
        """The replies that are trained on, in those samples that are conversations."""
        found = []
        for tokens, mask in samples:
            replies = np.flatnonzero(np.diff(mask, prepend=False, append=False)).reshape(-1, 2)
            for start, end in replies[-REPLIES_READ_MAX:]:
                found.append(self.example(tokens[:start].tolist(), tokens[start:end].tolist()))
        return list(filter(None, found))

    def messages(self, example: Example) -> list[dict[str, str]]:
        """An example as text: the conversation that the template has turned into its tokens."""
        decoder, ends = self.tokenizer.reply_decoder(example.prompt), self.tokenizer.ends
        pieces = [decoder.feed(token) for token in example.reply if token not in ends]
        reply = {"role": "assistant", "content": "".join(pieces) + decoder.finish()}
        if not (apart := with_reasoning_apart(reply)).get("reasoning_content", "").strip():
            reply["content"] = apart["content"]
        turns = self._turns(example.prompt) or [("user", example.question)]
        return [*({"role": role, "content": text} for role, text in turns), reply]

    def _turns(self, prompt: list[int]) -> list[tuple[str, str]]:
        """Roles and texts; none if the prompt begins unusually, as with a template's settings."""
        text = self.without_own_dates(self.spelled(prompt)).rpartition(self.closing)[0]
        preamble, before, after = map(self.without_own_dates, (self.preamble, *self.around_system))
        turns = []
        if text.startswith(preamble):
            text = text.removeprefix(preamble)
        elif after and text.startswith(before) and after in text.removeprefix(before):
            system, _, text = text.removeprefix(before).partition(after)
            turns.append(("system", system))
        else:
            return []
        before, after = self.around_reply
        *earlier, question = text.split(after) if after else [text]
        for exchange in earlier:
            turns += zip(("user", "assistant"), exchange.split(before, 1), strict=False)
        return [*turns, ("user", question)]

    def converted(self, example: Example, source: ChatFormat) -> Example | None:
        """Another model's example, as this one would be trained on it; None if it cannot be."""
        example, source = example.original or (example, source)
        if self._is_like(source):
            return example
        messages, today = source.messages(example), datetime.fromtimestamp(wall_ms() // 1000, UTC)
        encoder = RecordEncoder(self.tokenizer, _CONVERTED_TOKENS_MAX, today)
        try:
            samples = encoder.samples_of(Conversation(messages, [len(messages) - 1]))
        except UsageError:
            return None
        found = self.examples(
            Sample(np.array(each.tokens), np.array(each.mask)) for each in samples
        )
        return found[-1]._replace(original=(example, source)) if found else None

    def _is_like(self, other: ChatFormat) -> bool:
        mine, its = (
            (each.tokenizer.vocabulary_id, each.preamble, each.ending, each.around_reply)
            for each in (self, other)
        )
        return mine == its

    def prompt_for(self, question: str) -> list[int]:
        """The prompt of a single question, as a chat sends it."""
        return self.tokenizer.converse([{"role": "user", "content": question}])

    def spelled(self, tokens: Sequence[int]) -> str:
        """The text of some tokens, including the special ones."""
        return _spelled(self.tokenizer, tokens)

    def text(self, tokens: Sequence[int]) -> str:
        """What a model has written, without its end token."""
        decoder, ends = self.tokenizer.decoder(), self.tokenizer.ends
        pieces = [decoder.feed(token) for token in tokens if token not in ends]
        return "".join(pieces) + decoder.finish()


def _probe(tokenizer: Tokenizer, *placeholders: str) -> str:
    """The prompt for these messages; "" if there is no template, or it rejects them."""
    messages = [{"role": _ROLES[text], "content": text} for text in placeholders]
    try:
        return _spelled(tokenizer, tokenizer.converse(messages))
    except UsageError:
        return ""


def _common_end(tokenizer: Tokenizer, one: str, other: str) -> str:
    """The text that both end with, without any part of a special token."""
    end = os.path.commonprefix([one[::-1], other[::-1]])[::-1]  # noqa: RUF071
    whole = b""
    for piece in map(tokenizer.spell, reversed(tokenizer.encode_continuation(one))):
        if len(piece + whole) > len(end.encode()):
            is_special = tokenizer.has_special_tokens(piece.decode(errors="replace"))
            return whole.decode() if is_special else end
        whole = piece + whole
    return end


def _spelled(tokenizer: Tokenizer, tokens: Sequence[int]) -> str:
    return b"".join(map(tokenizer.spell, tokens)).decode(errors="replace")
