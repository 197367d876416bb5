"""Tells whether a question is about the same thing as a training example. Sans-I/O.

Rehearsing the old answer to such a question would work against the correction. Questions are
compared by their words, and rare words count most. A vocabulary lists frequent tokens first, so a
word is rare if it has high token ids, or many, in any language.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import cache

from p2pnet.language.text.tokenizer import Tokenizer
from p2pnet.language.text.words import spaced_words

SHARED_WEIGHT_MAX = 0.7  # of an example's question, in one about something else
FUNCTION_WORD_IDS = 1000  # lower token ids are characters, and words such as "the" or "what"
_STEM_CHARS = 6
_BEGINNING_WORDS_MAX = 5


class Subjects:
    """The subjects of some questions."""

    def __init__(self, tokenizer: Tokenizer, questions: Sequence[str]) -> None:
        @cache
        def rarity(word: str) -> float:
            (tokens,) = tokenizer.encode_plain([f" {word}"])
            ranks = (math.log1p(token / FUNCTION_WORD_IDS) for token in tokens)
            return (sum(ranks) + len(tokens) - 1) ** 2

        self._weights = [
            {word[:_STEM_CHARS]: rarity(word) for word in spaced_words(question).split()}
            for question in dict.fromkeys(questions)
        ]

    def include(self, question: str) -> bool:
        """Whether a question has most of the rare words of one of them, in any order."""
        stems = {word[:_STEM_CHARS] for word in spaced_words(question).split()}
        for weights in self._weights:
            shared = math.fsum(weights.get(stem, 0.0) for stem in stems)
            if shared > SHARED_WEIGHT_MAX * math.fsum(weights.values()):
                return True
        return False

    def beginnings(self, question: str) -> list[str]:
        """Ways to begin like a question, with up to half of it, that leave the subject open."""
        space = " " if " " in question else ""  # Chinese and Japanese have none
        words = question.split() if space else list(question)
        longest = min(_BEGINNING_WORDS_MAX, (len(words) + 1) // 2)
        found = (space.join(words[: count + 1]) for count in range(longest))
        return [text for text in found if not self.include(text)] or [""]
