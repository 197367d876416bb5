"""Tells a list of facts from a task, where the replies alone cannot. Sans-I/O.

Prices and room numbers look like a task's labels. But a task's reply follows from the text of its
input, whereas a fact's input only names what is looked up.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Sequence
from enum import Enum, auto

from p2pnet.language.data.reply_kinds import MOST_ROWS, ReplyCounts, is_number

JUDGED_ROWS = 1000
_FEW_QUESTIONS = 200  # rows
_KEY_WORDS_MAX, _KEY_BYTES_MAX = 3, 48  # some scripts have no spaces
_SHORT_WORDS_MAX = 12
_QUESTION_ENDS = tuple("?\uff1f؟")
_AMOUNT = re.compile(r"[$€£¥]?\s?\d.*")


class TableKind(Enum):
    """What a table teaches."""

    FACTS = auto()
    TASK = auto()
    UNCLEAR = auto()  # only its author knows


def kind_of(rows: Sequence[tuple[str, str]], counts: ReplyCounts) -> TableKind:
    """Judges a table by up to `JUDGED_ROWS` complete rows, and by the counts of its replies."""
    if not (counts.is_task or counts.has_few_labels):
        return TableKind.FACTS
    if counts.are_extracted:
        return TableKind.TASK
    inputs, replies = zip(*rows, strict=True)
    are_questions = _most(text.endswith(_QUESTION_ENDS) for text in inputs)
    if not counts.is_task:  # a few sentences or names: a FAQ's answers, or labels
        return TableKind.FACTS if are_questions else TableKind.UNCLEAR

    are_keys, are_amounts = _are_keys(inputs), _most(map(_is_amount, replies))
    have_units = are_amounts and not _most(map(_is_bare_number, replies))
    if are_questions and are_keys and have_units and len(rows) < JUDGED_ROWS:
        return TableKind.FACTS
    are_short = _most(len(text.split()) <= _SHORT_WORDS_MAX for text in inputs)
    is_small_faq = are_questions and len(rows) <= _FEW_QUESTIONS
    may_be_facts = are_keys or (are_short and (are_amounts or is_small_faq))
    return TableKind.UNCLEAR if may_be_facts else TableKind.TASK


def _are_keys(inputs: Sequence[str]) -> bool:
    """Whether most inputs have only a few words, besides those that most of them share."""
    words = [set(re.findall(r"\w+", text.casefold())) for text in inputs]
    uses = Counter(word for each in words for word in each)
    own = ([word for word in each if uses[word] <= max(1, len(inputs) / 2)] for each in words)
    return _most(
        len(each) <= _KEY_WORDS_MAX and len("".join(each).encode()) <= _KEY_BYTES_MAX
        for each in own
    )


def _is_amount(reply: str) -> bool:
    return _AMOUNT.fullmatch(reply) is not None


def _is_bare_number(reply: str) -> bool:
    return is_number(reply) and not set("$€£").intersection(reply)


def _most(answers: Iterable[bool]) -> bool:
    counts = Counter(answers)
    return counts[True] >= MOST_ROWS * counts.total()
