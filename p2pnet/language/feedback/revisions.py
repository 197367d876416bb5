"""Carries an edit of a conversation over to the examples that were made from it. Sans-I/O.

An example repeats the turns before its reply. Without this, text that its author has edited out of
a chat would stay in the examples of later replies, and be contributed.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import takewhile

REVISIONS_MAX = 1000  # in one request


@dataclass(frozen=True, slots=True)
class Revision:
    """The texts of a conversation's questions and replies, before and after an edit."""

    before: list[str]
    after: list[str]

    def __post_init__(self) -> None:
        if len(self.before) != len(self.after):
            raise ValueError("a revision must keep the number of turns")

    def shared_turns(self, texts: Sequence[str]) -> int:
        """How many turns a conversation shares with this one. A question alone does not count."""
        pairs = zip(texts, self.before, strict=False)
        count = len(list(takewhile(lambda pair: pair[0] == pair[1], pairs)))
        return count - count % 2


def revised(
    prompt: Sequence[Mapping[str, str]], reply: str, revisions: Iterable[Revision]
) -> list[dict[str, str]]:
    """An example's prompt after the revision with which it shares the most turns."""
    result = [dict(turn) for turn in prompt]
    turns = [turn for turn in result if turn["role"] != "system"]
    texts = [*(turn["content"] for turn in turns), reply]
    if best := max(revisions, key=lambda each: each.shared_turns(texts), default=None):
        for turn, text in zip(turns, best.after[: best.shared_turns(texts)], strict=False):
            turn["content"] = text
    return result
