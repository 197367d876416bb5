"""The ordinary questions by which two models are compared. No job rehearses them."""

from __future__ import annotations

from functools import cache
from importlib.resources import files
from itertools import chain, zip_longest
from typing import NamedTuple

from p2pnet.features.language.text.words import spaced_words


class Question(NamedTuple):
    """A question, and the phrases of which a right reply has one."""

    text: str
    answers: tuple[str, ...]

    def accepts(self, reply: str) -> bool:
        """Whether a reply has one of the answers, as whole words."""
        words = spaced_words(reply)
        return any(spaced_words(answer) in words for answer in self.answers)


@cache
def ordinary_questions() -> tuple[Question, ...]:
    """All questions. Their kinds alternate, so that the first few have every kind."""
    kinds = []
    for block in (files(__package__) / "ordinary_questions.txt").read_text("utf-8").split("\n\n"):
        rows = (line.split("|") for line in block.splitlines() if not line.startswith("#"))
        kinds.append([Question(text, tuple(answers)) for text, *answers in rows])
    return tuple(filter(None, chain(*zip_longest(*kinds))))


def is_ordinary(question: str) -> bool:
    """Whether a question is one of them, whatever its case and punctuation."""
    return spaced_words(question) in _normalized()


@cache
def _normalized() -> frozenset[str]:
    return frozenset(spaced_words(question.text) for question in ordinary_questions())
