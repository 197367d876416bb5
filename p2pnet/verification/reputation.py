"""Hosts' reputations, which set how often they are verified (adaptive replication).

Each orchestrator keeps its own, from the results that it has seen. Sans-I/O.
"""

from __future__ import annotations

import math

from p2pnet.base.core import keep_latest
from p2pnet.graph.settings import REPEATED_MIN

HALVED_AFTER = 2  # this many consecutive valid results halve the sampling rate
# Registered hosts have a lower minimum rate, and start with credit for this many valid results.
REGISTERED_RATE_MIN, REGISTERED_VALID = 0.005, 12
CONTRADICTED_KEPT = 8
HOSTS_MAX = 10_000
# A host that has contradicted hosts in this many IP groups is considered faulty.
CONTRADICTED_MAX = 4


class Reputation:
    """The verification history of hosts, across all networks."""

    def __init__(self) -> None:
        self._valid: dict[str, int] = {}  # consecutive valid results
        self._faulty: dict[str, None] = {}
        self._contradicted: dict[str, tuple[str, ...]] = {}  # host -> the hosts it has contradicted

    def rate(self, host: str, *, registered: bool = False) -> float:
        """The share of a host's results that are verified."""
        least = REGISTERED_RATE_MIN if registered else REPEATED_MIN
        valid = self._valid.get(host, 0)
        if registered and host not in self._faulty:
            valid += REGISTERED_VALID
        return max(least, math.exp2(-(valid / HALVED_AFTER)))

    def valid(self, host: str) -> None:
        """Records a result that others confirmed."""
        keep_latest(self._valid, host, self._valid.get(host, 0) + 1, HOSTS_MAX)

    def doubt(self, host: str) -> None:
        """Records a disputed result, whoever is at fault: the host counts as new again."""
        self._valid.pop(host, None)

    def invalid(self, host: str) -> None:
        """Records a proven wrong result, which also cancels a registered host's credit."""
        self.doubt(host)
        keep_latest(self._faulty, host, None, HOSTS_MAX)

    def contradicts(self, host: str, *others: str) -> tuple[str, ...]:
        """Records a contradiction; returns the hosts that this one has recently contradicted."""
        known = tuple(dict.fromkeys((*self._contradicted.get(host, ()), *others)))
        known = known[-CONTRADICTED_KEPT:]
        keep_latest(self._contradicted, host, known, HOSTS_MAX)
        return known
