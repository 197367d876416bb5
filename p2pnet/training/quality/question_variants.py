"""Varies the questions that a job repeats, so that a reply is not tied to one wording. Sans-I/O.

A variant has a question's rare words in another order, with some common ones left out and others
added (as in Wei and Zou, "EDA", 2019, arXiv 1901.11196). It is not grammatical, but only replies
are trained on. Audits and resumed runs make a job's variants again, so these rules must not change.
"""

from __future__ import annotations

import random
import re
from collections.abc import Sequence
from functools import cache

import numpy as np

from p2pnet.base.tasks import check_cancelled
from p2pnet.data.token_samples import Sample, TokenSamples, TokenWriter
from p2pnet.language.text.tokenizer import Tokenizer
from p2pnet.language.text.words import folded
from p2pnet.training.quality.chat_format import ChatFormat, Example
from p2pnet.training.quality.subjects import FUNCTION_WORD_IDS

AS_WRITTEN_EVERY = 4  # of a sample's repetitions
# One sentence of 3 to 20 words. In anything longer, or in quotes, the order probably matters.
_SHORT_QUESTION = re.compile(r"¿?((?:[\w'\u2019,-]+ ){2,19}[\w'\u2019-]+) ?([?؟])")
_NEGATIONS = frozenset(("no", "not", "ne", "non"))  # others are rare words, and so are kept
_ADDED_WORD_IDS, _ADDED_WORDS_MAX = 3000, 2
_OPENING_WORDS_MAX = 3


class QuestionVariants:
    """Varies the questions of some pairs of question and reply."""

    def __init__(self, tokenizer: Tokenizer, pairs: Sequence[tuple[str, object]]) -> None:
        @cache
        def is_common(word: str) -> bool:
            (tokens,) = tokenizer.encode_plain([f" {word}"])
            is_plain = word.isalpha() and word.islower() and word not in _NEGATIONS
            return is_plain and len(tokens) == 1 and tokens[0] < FUNCTION_WORD_IDS

        self._is_common, self._replies = is_common, [reply for _, reply in pairs]
        self._pairs_with: dict[str, set[int]] = {}
        self._openings: list[list[str]] = []
        for number, (question, _) in enumerate(pairs):
            for word in _plain_words(question):
                self._pairs_with.setdefault(word, set()).add(number)
            if _SHORT_QUESTION.fullmatch(question):
                first, *rest = question.split()[:_OPENING_WORDS_MAX]
                self._openings.append([first, *filter(is_common, rest)])
        spelled = map(tokenizer.spell, range(min(tokenizer.size, _ADDED_WORD_IDS)))
        words = (each[1:].decode() for each in spelled if re.fullmatch(rb" [a-z]{2,}", each))
        self._added = [word for word in words if word not in _NEGATIONS]

    def draw(self, question: str, reply: object, rng: random.Random) -> str | None:
        """A variant; None if it might as well ask for another reply, or there are none."""
        if not (self._added and (match := _SHORT_QUESTION.fullmatch(question))):
            return None
        first, *rest = match[1].split()
        words = [w for w in (first.lower(), *rest) if not self._is_common(w) or rng.random() < 0.5]
        if not self._ask_only_for(reply, _plain_words(" ".join(words))):
            return None
        turn = rng.randrange(len(words))
        words = words[turn:] + words[:turn]
        for _ in range(rng.randint(0, _ADDED_WORDS_MAX)):
            words.insert(rng.randint(0, len(words)), rng.choice(self._added))
        start, *opening = rng.choice(self._openings)
        if rng.random() < 1 / 3:  # stands for a command, such as "Name the ..."
            return " ".join([rng.choice(self._added).title(), *opening[1:], *words]) + "."
        return " ".join([start, *opening, *words]) + match[2]

    def _ask_only_for(self, reply: object, words: Sequence[str]) -> bool:
        found = sorted((self._pairs_with.get(word, set()) for word in words), key=len)
        return bool(found) and all(self._replies[n] == reply for n in set.intersection(*found))


def _plain_words(text: str) -> list[str]:
    return re.findall(r"\w+", folded(text))


def varied_copies(
    chat: ChatFormat, samples: TokenSamples, counts: Sequence[int], max_length: int
) -> TokenSamples | None:
    """So many more copies of each sample, most with a varied question; None if none has one."""
    pairs = [(each.question, tuple(each.reply)) for each in chat.examples(samples)]
    variants, rng = QuestionVariants(chat.tokenizer, pairs), random.Random(0)
    writer, has_variant = TokenWriter(max(chat.tokenizer.size, samples.top + 1)), False
    for sample, count in zip(samples, counts, strict=True):
        check_cancelled()
        example = _only_example(chat, sample)
        for number in range(1, count + 1):
            copy = sample
            if example and number % AS_WRITTEN_EVERY:
                question = variants.draw(example.question, tuple(example.reply), rng)
                if (
                    question
                    and len((varied := _asking(chat, example, question)).tokens) <= max_length
                ):
                    copy, has_variant = varied, True
            writer.add(*copy)
    return writer.finish() if has_variant else None


def _only_example(chat: ChatFormat, sample: Sample) -> Example | None:
    """None unless a sample can be written again from its last question and reply."""
    example = chat.example_in(sample)
    if example is None or not _SHORT_QUESTION.fullmatch(example.question):
        return None
    again = _asking(chat, example, example.question)
    return example if all(map(np.array_equal, again, sample)) else None


def _asking(chat: ChatFormat, example: Example, question: str) -> Sample:
    before, _, after = chat.spelled(example.prompt).rpartition(example.question)
    return example._replace(
        prompt=chat.tokenizer.encode_rendered(before + question + after)
    ).sample()
