"""How good other hosts' results were, as this node has seen them: so how often to check. Pure."""

from __future__ import annotations

import math

from p2pnet.base.core import keep_latest
from p2pnet.graph.draft import REPEATED_MIN

HALVED_AFTER = 2  # valid results in a row halve the rate so often
# Registered hosts begin as if so many results had been valid.
REGISTERED_RATE_MIN, REGISTERED_VALID = 0.005, 12
CONTRADICTED_KEPT = 8
HOSTS_MAX = 10_000
# Who contradicts hosts of so many IP groups must be the one who lies.
CONTRADICTED_MAX = 4


class Reputation:
    """What this node has seen of other hosts' results, in all networks."""

    def __init__(self) -> None:
        self._valid: dict[str, int] = {}  # in a row
        self._liars: dict[str, None] = {}
        self._contradicted: dict[str, tuple[str, ...]] = {}  # the others

    def rate(self, host: str, *, registered: bool = False) -> float:
        """The share of a host's steps that are checked."""
        least = REGISTERED_RATE_MIN if registered else REPEATED_MIN
        valid = self._valid.get(host, 0)
        if registered and host not in self._liars:
            valid += REGISTERED_VALID
        return max(least, math.exp2(-(valid / HALVED_AFTER)))

    def valid(self, host: str) -> None:
        """Others got the same result."""
        keep_latest(self._valid, host, self._valid.get(host, 0) + 1, HOSTS_MAX)

    def doubt(self, host: str) -> None:
        """Others got another result, whoever is to blame: it is checked like a newcomer again."""
        self._valid.pop(host, None)

    def invalid(self, host: str) -> None:
        """It has lied: everything is checked again."""
        self.doubt(host)
        keep_latest(self._liars, host, None, HOSTS_MAX)

    def contradicts(self, host: str, *others: str) -> tuple[str, ...]:
        """A host and others contradict each other; returns all with whom it has done so."""
        known = tuple(dict.fromkeys((*self._contradicted.get(host, ()), *others)))
        known = known[-CONTRADICTED_KEPT:]
        keep_latest(self._contradicted, host, known, HOSTS_MAX)
        return known
