"""Guesses that let a peer which once was slow get work again. Sans-I/O.

A peer that seems too slow for a round gets no samples, and so is never timed again. One slow round
would exclude it for good, if its speed were not guessed a little higher each time.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping

from p2pnet.base.core import keep_latest
from p2pnet.rounds.orchestrator.participants import SPEEDS_MAX


class AssumedSpeeds(Mapping[str, float]):
    """Each timed peer's samples per second: its guess if it has one, or else as observed.

    Args:
        observed: is only read, and its later changes show here.
    """

    def __init__(self, observed: Mapping[str, float]) -> None:
        self.guesses: dict[str, float] = {}
        self._observed = observed
        self._passed_over: dict[str, int] = {}  # by peer, the rounds without a sample for it

    def __getitem__(self, peer: str) -> float:
        return self.guesses.get(peer, self._observed[peer])

    def __iter__(self) -> Iterator[str]:
        return iter(self._observed)

    def __len__(self) -> int:
        return len(self._observed)

    def raise_guess(self, peer: str, speed_max: float) -> None:
        """Notes that a peer was passed over.

        The guess grows with the root of the rounds missed, so a peer that really is slow delays a
        round ever more rarely.
        """
        if peer not in self._observed:
            return
        times = self._passed_over.get(peer, 0) + 1
        keep_latest(self._passed_over, peer, times, SPEEDS_MAX)
        if self[peer] < speed_max:
            guess = min(speed_max, self[peer] * math.sqrt((times + 1) / times))
            keep_latest(self.guesses, peer, guess, SPEEDS_MAX)

    def drop_guess(self, peer: str) -> None:
        """Notes that a peer has been timed again."""
        self.guesses.pop(peer, None)
