"""A tracker's window follows what its link carries, however many downloaders wait."""

from __future__ import annotations

import random

import pytest

from p2pnet.storage.tracker import WINDOW_MIN, Key, Tracker, Urgency

ALL = (1 << 1000) - 1


def window_after(rounds: int, chunk_s: float, *, fetched: bool = True) -> int:
    """The chunks on their way, if those of each window share the link and arrive together."""
    tracker, now = Tracker(random.Random(0)), 0.0
    asking: list[Key] = [(str(number), b"blob") for number in range(1000)]
    for _ in range(rounds):
        for key in asking:
            tracker.join(key, True, now)
            tracker.wait(key, ALL, Urgency.NEW)
        asking = [key for key, _ in tracker.grant(now)]
        for key in asking if fetched else ():
            tracker.sending(key)
        now += chunk_s * len(asking)
    return len(asking)


def test_window_grows_on_a_fast_link() -> None:
    assert window_after(10, 0.01) >= 10 * WINDOW_MIN


@pytest.mark.parametrize("rounds", [10, 11, 12])
def test_window_stays_small_on_a_full_link(rounds: int) -> None:
    assert window_after(rounds, 0.2) <= 3 * WINDOW_MIN


def test_grants_that_are_not_fetched_do_not_widen_the_window() -> None:
    assert window_after(10, 0.01, fetched=False) == WINDOW_MIN
