"""The ordinary questions by which two models are compared. No job rehearses them."""

from __future__ import annotations

import re
from functools import cache
from importlib.resources import files
from itertools import chain, zip_longest
from typing import NamedTuple

from p2pnet.language.text.words import folded, spaced_words

_CLAUSE_END = re.compile(r"[.,;!?]\s|[\n。，；！？(]|\bbut\b")
_NUMERAL = (
    "(?:one|two|three|four|five|six|seven|eight|nine|ten|twenty|thirty|forty|fifty|sixty|seventy"
    "|eighty|ninety|hundred|thousand|million|billion)"
)
_NUMBER = re.compile(
    rf"(?:(?<![\w)])[-\u2212]|\bnegative )?(?:\d+(?:[.,/]\d+)*|\b{_NUMERAL}\b)(?:[ -]{_NUMERAL}\b)*"
)
# In the questions' languages. "No" alone is also Portuguese for "in the".
_NEGATION = re.compile(
    r"\b(?:not|cannot|never|neither|nor|no (?:es|está|fue|longer)|pas|nicht|kein\w*|non(?!-)|não"
    r"|niet|nie|не|ليست?|değil\w*|bukan|sio?)\b|n['\u2019]t\b|नहीं|不是|没有|ではな|ではありません"
)


class Question(NamedTuple):
    """A question, and the phrases of which a right reply has one."""

    text: str
    answers: tuple[str, ...]

    def accepts(self, reply: str, *, is_complete: bool = True) -> bool:
        """Whether a clause has an answer as whole words and numbers, and does not negate it.

        Args:
            is_complete: False if the reply may go on, which could change its last clause.
        """
        asked, reply = folded(self.text), folded(reply).lstrip()
        if not is_complete and asked.startswith(reply):
            return False
        clauses = _CLAUSE_END.split(reply.replace(asked, ""))  # a question may contain its answer
        return any(
            _words(answer) in _words(clause)
            for clause in (clauses if is_complete else clauses[:-1])
            if not self._is_negated(clause)
            for answer in self.answers
        )

    def _is_negated(self, clause: str) -> bool:
        """An answer such as "never", or the question's own "Not Found", is no negation."""
        for negation in _NEGATION.finditer(clause):
            phrase = " ".join(spaced_words(clause[negation.start() :]).split()[:2])
            if negation[0] not in self.answers and f" {phrase} " not in spaced_words(self.text):
                return True
        return False


def _words(text: str) -> str:
    """Like `spaced_words`, but a number is one word, with its sign and its decimals."""
    return spaced_words(_NUMBER.sub(lambda number: re.sub(r"\W", "_", number[0]), folded(text)))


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
