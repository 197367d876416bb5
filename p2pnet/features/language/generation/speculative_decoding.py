"""Guesses how a text goes on, so that hosts check several tokens in one journey. Pure.

Text repeats itself: code its names, an answer the words of the question. So a guess is what
followed the last words when they stood in the text before (Saxena, "Prompt Lookup Decoding", 2023).
Or a small model writes it (Leviathan et al., "Speculative Decoding", ICML 2023; `small_model.py`).
Whether it is right is decided by the large model alone, as without a guess.

A host that has the whole model needs no guess to save journeys: it writes several tokens itself.
"""

from __future__ import annotations

import math
from typing import Any, NamedTuple

import numpy as np

Array = np.ndarray[Any, np.dtype[Any]]

GUESS_MAX = 16  # tokens
_LIKE_MIN, _LIKE_MAX = 3, 32  # so many last tokens must have stood there before; are compared
_PAUSE = 24  # journeys, where guesses cost time
_TRIED = 2  # tokens, to see whether they still do
_WRITTEN_MAX = 256  # tokens that a host writes for one journey
_WRITING_S = 0.1  # for which it does at least: so often a reader sees more of the text
_BUSY = 4  # times as long as the rest of the journey takes, if that is longer


class Guess(NamedTuple):
    """Tokens that may follow; or how many a small model shall guess, or the host write."""

    tokens: Array = np.empty(0, np.int64)
    small: int = 0
    written: int = 0


class Source:
    """One that guesses: how often it is right, and how long its tokens take."""

    def __init__(self) -> None:
        self._right, self._checked = 3.0, 4.0  # tokens lately; after a wrong one nothing counts
        self._token_s = 0.0  # to guess and check one more, lately; 0: not known yet
        self._pauses = 0

    def size(self, alone_s: float, gain: float = 1.0) -> tuple[int, float]:
        """How many tokens to guess, and how many times faster that probably is than none.

        With a chance p for each token, n guessed ones give 1 + p + ... + p^n. None are guessed
        that promise no more than the `gain` that there is without them.
        """
        right, token_s = self._right / self._checked, self._token_s or alone_s / 10
        best, tokens = 0, 1.0
        for count in range(1, GUESS_MAX + 1):
            tokens += right**count
            faster = tokens * alone_s / (alone_s + count * token_s)
            if faster > gain:
                best, gain = count, faster
        if best:
            return best, gain
        self._pauses = (self._pauses + 1) % _PAUSE
        return (0 if self._pauses else _TRIED), gain

    def judge(self, guessed: int, right: int, more_s: float) -> None:
        """How many tokens of a guess were right, and how much longer it took than none."""
        self._right = 0.8 * self._right + right
        self._checked = 0.8 * self._checked + min(right + 1, guessed)
        self._token_s += (max(more_s, 0.0) / guessed - self._token_s) / (4 if self._token_s else 1)


class Host(Source):
    """One that has the whole model, and so is always right."""

    def size(self, alone_s: float, gain: float = 1.0) -> tuple[int, float]:
        """How many tokens it shall write after the first; now and then none, to time the line."""
        token_s = min(self._token_s or alone_s, alone_s)
        line_s = alone_s - token_s
        count = min(_WRITTEN_MAX - 1, math.ceil(max(_WRITING_S, _BUSY * line_s) / token_s))
        gain = (1 + count) * alone_s / (alone_s + count * token_s)
        self._pauses = (self._pauses + 1) % _PAUSE
        return (count if self._pauses else 0), gain


class Guesser:
    """Decides for one text after another who guesses, and how much."""

    def __init__(self) -> None:
        self._alone_s = 0.0  # for a token without a guess, lately; 0: not known yet
        self._repeated, self._small, self._host = Source(), Source(), Host()
        self._last = self._repeated  # who guessed last

    def guess(self, text: Array, room: int, *, small: bool = False, host: bool = False) -> Guess:
        """Guesses `room` tokens at most, unless a `small` model or the `host` can do better."""
        if not self._alone_s:
            return Guess()
        place = _place(text) if room else 0
        written, least = self._host.size(self._alone_s) if host else (0, 1.0)
        size, gain = self._repeated.size(self._alone_s, least) if place else (0, least)
        if small:
            other, better = self._small.size(self._alone_s, least)
            if other and (not size or better > gain):
                self._last = self._small
                return Guess(small=min(other, room))
        if not size:
            self._last = self._host
            return Guess(written=written)
        self._last = self._repeated
        # What is shorter than a guess goes on as it began: the text turns in circles.
        return Guess(np.resize(text[place:], min(size, room)))

    def judge(self, guessed: int, right: int, took_s: float) -> None:
        """How many tokens of a guess were right, and how long they took, with their check."""
        if guessed:
            self._alone_s = min(self._alone_s, took_s)  # if longer, it had to wait
            self._last.judge(guessed, right, took_s - self._alone_s)
        else:
            self._alone_s += (took_s - self._alone_s) / (4 if self._alone_s else 1)


def _place(text: Array) -> int:
    """Where a text went on from its last tokens before, as many as possible of them; 0: nowhere."""
    places, like = np.arange(1, len(text)), 0
    while like < _LIKE_MAX:
        longer = places[places > like]
        longer = longer[text[longer - 1 - like] == text[-1 - like]]
        if not len(longer):
            break
        places, like = longer, like + 1
    return int(places[-1]) if like >= _LIKE_MIN else 0
