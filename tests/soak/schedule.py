"""The faults of a soak run, drawn from its seed and scaled to its duration. Sans-I/O.

A restart hides a leak, so the two full shutdowns are near the start and the end, and in between
only half of the nodes are killed or restarted. The others are only suspended and paused.
"""

from __future__ import annotations

import random
from dataclasses import dataclass
from typing import Literal

NODES = 6
USER = 0  # the node through which the user works, and which serves the API
MORTAL = (3, 4, 5)
SHUTDOWNS_AT = (0.06, 0.92)  # shares of the duration
FAULTS_MIN = 12
EVERY_S_MAX = 75.0

Kind = Literal["kill", "restart", "suspend", "pause", "shutdown", "power cut"]
_OF_ONE_NODE: tuple[Kind, ...] = ("kill", "restart", "suspend", "pause")


@dataclass(frozen=True, slots=True)
class Fault:
    """Begins `at_s` after the start, or when the previous one is over, and lasts `for_s`."""

    at_s: float
    kind: Kind
    nodes: tuple[int, ...]
    for_s: float


def schedule(seed: int, duration_s: float) -> list[Fault]:
    """The faults in order; every kind occurs."""
    rng = random.Random(seed)
    first_s, last_s = (share * duration_s for share in SHUTDOWNS_AT)
    count = max(FAULTS_MIN, round((last_s - first_s) / EVERY_S_MAX))
    every_s = (last_s - first_s) / (count + 1)
    faults = []
    kinds: list[Kind] = []
    for number in range(1, count + 1):
        kinds = kinds or rng.sample(_OF_ONE_NODE, len(_OF_ONE_NODE))
        kind = kinds.pop()
        victims = MORTAL if kind in ("kill", "restart") else range(USER + 1, NODES)
        for_s = rng.uniform(0.05, 0.5) * every_s
        faults.append(Fault(first_s + number * every_s, kind, (rng.choice(victims),), for_s))
    of_all: list[Kind] = ["shutdown", "power cut"]
    rng.shuffle(of_all)
    for at_s, kind in zip((first_s, last_s), of_all, strict=True):
        faults.append(Fault(at_s, kind, tuple(range(NODES)), rng.uniform(0.05, 0.2) * every_s))
    return sorted(faults, key=lambda fault: fault.at_s)
