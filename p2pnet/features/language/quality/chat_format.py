"""Finds the questions and replies in tokenized samples, by the model's chat template. Sans-I/O.

A job's data is stored as tokens, and the files that it came from may be on another machine.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from p2pnet.data.token_samples import Sample
from p2pnet.errors import UsageError
from p2pnet.features.language.text.tokenizer import Tokenizer
from p2pnet.features.language.text.words import spaced_words

_QUESTION, _REPLY = "QUESTION7f3a", "REPLY7f3a"  # placeholders that no template contains
# Some templates write today's date into the system prompt.
_TEMPLATE_DATE = re.compile(r"\d\d? [A-Z][a-z]+ \d{4}|[A-Z][a-z]+ \d\d?, \d{4}|\d{4}-\d\d-\d\d")


class Example(NamedTuple):
    """The last reply of a conversation, and all tokens before it.

    Attributes:
        preamble: the template's text before the first question, with any system prompt.
        question: the user's last turn.
        key: is equal for the same turns, whatever their case and punctuation.
    """

    prompt: list[int]
    reply: list[int]
    preamble: str
    question: str
    key: str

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
    """

    tokenizer: Tokenizer
    preamble: str
    ending: str
    opening: str
    closing: str

    @classmethod
    def of(cls, tokenizer: Tokenizer) -> ChatFormat | None:
        """None unless the model has a chat template that marks a user's turns."""
        asked = {"role": "user", "content": _QUESTION}
        turns = [asked, {"role": "assistant", "content": _REPLY}, asked]
        try:
            one, two = (_spelled(tokenizer, tokenizer.converse(each)) for each in ([asked], turns))
        except UsageError:
            return None
        if (one.count(_QUESTION), two.count(_QUESTION)) != (1, 2):
            return None
        (preamble, ending), between = one.split(_QUESTION), two.split(_QUESTION)[1]
        opening = os.path.commonprefix([preamble[::-1], between[::-1]])[::-1]  # noqa: RUF071
        closing = os.path.commonprefix([ending, between]).rstrip()  # noqa: RUF071
        return cls(tokenizer, preamble, ending, opening, closing) if opening and closing else None

    def example(self, prompt: list[int], reply: list[int]) -> Example | None:
        """None unless the prompt has a user's turn."""
        before, opening, turns = _spelled(self.tokenizer, prompt).partition(self.opening)
        turns, closing, _ = turns.rpartition(self.closing)
        if not closing:
            return None
        question = turns.rpartition(self.opening)[2].partition(self.closing)[0].strip()
        key = spaced_words(_TEMPLATE_DATE.sub("", before) + opening + turns)
        return Example(prompt, reply, before + opening, question, key)

    def example_in(self, sample: Sample) -> Example | None:
        """None unless a sample is a conversation."""
        start = np.flatnonzero(~sample.mask)[-1] + 1
        return self.example(sample.tokens[:start].tolist(), sample.tokens[start:].tolist())

    def examples(self, samples: Iterable[Sample]) -> list[Example]:
        """Those of the samples that are conversations."""
        return list(filter(None, map(self.example_in, samples)))

    def prompt_for(self, question: str) -> list[int]:
        """The prompt of a single question, which a reasoning model answers at once."""
        settings = {"enable_thinking": False}
        if not self.tokenizer.accepts("enable_thinking", False):
            settings = {}
        return self.tokenizer.converse([{"role": "user", "content": question}], (), settings)

    def text(self, tokens: Sequence[int]) -> str:
        """What a model has written, without its end token."""
        decoder, ends = self.tokenizer.decoder(), self.tokenizer.ends
        pieces = [decoder.feed(token) for token in tokens if token not in ends]
        return "".join(pieces) + decoder.finish()


def _spelled(tokenizer: Tokenizer, tokens: Sequence[int]) -> str:
    """The text of some tokens, including the special ones."""
    return b"".join(map(tokenizer.spell, tokens)).decode(errors="replace")
