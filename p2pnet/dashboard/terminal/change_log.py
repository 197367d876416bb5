"""Decides which changes of a community's state `p2pnet join` prints as lines. Sans-I/O.

A machine may alternate between training, verifying and waiting in every round, for months. So only
what is new is printed at once. A return to an earlier state is printed after a delay, which doubles
up to an hour while such returns go on.
"""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

DELAY_S_MIN, DELAY_S_MAX = 30.0, 3600.0
TOPIC_STATES_MAX = 64  # states of one topic in one job; further ones count as returns
TRAFFIC_LOGGED_S = 86_400
PROGRESS_LINES = 10  # per job
OVER = {"left_out": "no longer"}  # what is printed when a topic disappears


@dataclass(slots=True)
class _Topic:
    last: object = None  # the state that was printed last
    known: list[object] = field(default_factory=list)
    printed_at: float = -math.inf
    delay_s: float = DELAY_S_MIN

    def is_due(self, state: object, now: float) -> bool:
        if state == self.last:
            return False
        if state not in self.known and len(self.known) < TOPIC_STATES_MAX:
            self.known.append(state)
        elif now < self.printed_at + self.delay_s:
            return False
        elif now < self.printed_at + 2 * self.delay_s:
            self.delay_s = min(2 * self.delay_s, DELAY_S_MAX)
        else:
            self.delay_s = DELAY_S_MIN
        self.last, self.printed_at = state, now
        return True


class ChangeLog:
    """Follows the results of `community_status.status_of`."""

    def __init__(self) -> None:
        self._topics: dict[str, _Topic] = {}
        self._jobs: list[tuple[str, int]] = []
        self._has_ended = False  # those jobs, or an outage has interrupted them

    def changes(self, status: Mapping[str, Any], now: float) -> dict[str, str]:
        """The sentences to print now, by topic."""
        jobs = [(job["network_id"], job["steps"]) for job in status["jobs"]]
        if jobs and (jobs != self._jobs or self._has_ended):
            self._jobs, self._has_ended = jobs, False
            for topic in self._topics.values():
                topic.known, topic.delay_s = [], DELAY_S_MIN
        self._has_ended |= status["state"] in ("idle", "offline")
        texts = {name: text for name, text in OVER.items() if name in self._topics} | status["text"]
        due: dict[str, str] = {}
        for name in sorted(texts, key=lambda name: (name != "cost", name != "job")):
            if name == "share" and "job" not in due:
                continue
            state = now // TRAFFIC_LOGGED_S if name == "traffic" else _state(name, texts, status)
            if self._topics.setdefault(name, _Topic()).is_due(state, now):
                due[name] = texts[name]
        return due


def _state(topic: str, texts: Mapping[str, str], status: Mapping[str, Any]) -> object:
    """What must differ for a topic to be printed again: mostly not its figures."""
    if topic == "job" and status["state"] == "training":
        return [
            (
                job["network_id"],
                PROGRESS_LINES * job["steps_done"] // max(1, job["steps"]),
                job["setback"],
            )
            for job in status["jobs"]
        ]
    if topic == "machine" and status["machine"]["activity"] == "downloading":
        return "downloading"
    if topic in ("machine", "left_out", "warning", "note"):
        return re.sub(r" \([^()]* left\)|\d+", "", texts[topic])
    return texts[topic]
