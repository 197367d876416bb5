"""The retry schedule for bootstrap peers: immediate, a few at a time, with backoff, unending."""

from __future__ import annotations

import itertools
import random
from collections import Counter

import pytest

from p2pnet.base import backoff
from p2pnet.base.backoff import RETRY_MAX_S, TRIED_AT_ONCE, RetrySchedule

NAMES = [f"peer {n}" for n in range(40)]


def never(name: str) -> bool:
    """No peer may be skipped."""
    return False


def live(
    them: RetrySchedule,
    until: float,
    *,
    reached: bool = False,
    alone: bool = False,
    now: float = 0.0,
) -> list[tuple[float, str]]:
    """Runs due attempts, one second each, until a given time; returns when each peer was tried."""
    tried: list[tuple[float, str]] = []
    while now < until:
        for name in them.due(now, never):
            tried.append((now, name))
            them.ended(name, now + 1.0, reached=reached, alone=alone)
        deadline = them.deadline()
        assert deadline is not None
        now = max(now + 0.001, deadline)
    return tried


def test_all_peers_are_tried_promptly_with_bounded_concurrency() -> None:
    them = RetrySchedule(NAMES, random.Random(1), 0.0)
    first = them.due(0.0, never)
    assert len(first) == TRIED_AT_ONCE
    assert them.due(100.0, never) == []
    assert them.deadline() is None, "a running attempt must end first"
    assert not them.all_tried
    for name in first:
        them.ended(name, 0.0, reached=False, alone=True)
    second = them.due(0.0, never)
    assert len(second) == TRIED_AT_ONCE
    assert not set(first) & set(second)


def test_order_depends_on_the_seed() -> None:
    orders = [RetrySchedule(NAMES, random.Random(n), 0.0).due(0.0, never) for n in (1, 1, 2)]
    assert orders[0] == orders[1] != orders[2]


@pytest.mark.parametrize(("alone", "cap_s"), [(True, backoff.ALONE_MAX_S), (False, RETRY_MAX_S)])
def test_unresponsive_peer_is_retried_with_backoff_forever(alone: bool, cap_s: float) -> None:
    day_s = 24 * 3600.0
    tried = live(RetrySchedule(["a"], random.Random(3), 0.0), day_s, alone=alone)
    waits = [b - a - 1.0 for (a, _), (b, _) in itertools.pairwise(tried)]
    assert waits[0] < 1.0
    assert 0.75 * cap_s <= max(waits) <= 1.25 * cap_s
    assert tried[-1][0] > day_s - 2 * cap_s
    assert len(tried) <= 20 + day_s / (0.75 * cap_s)
    assert len(set(waits[-20:])) == 20, "jittered"


def test_reachable_non_member_is_retried_rarely() -> None:
    tried = live(RetrySchedule(["a"], random.Random(3), 0.0), 3600.0, reached=True)
    assert len(tried) < 30


def test_member_is_skipped_until_it_stops_being_one() -> None:
    them = RetrySchedule(["a", "b"], random.Random(0), 0.0)
    members = {"a": True, "b": True}
    assert them.due(0.0, members.__getitem__) == []
    assert them.all_tried
    deadline = them.deadline()
    assert deadline is not None
    assert 0 < deadline <= 1.25 * backoff.WATCH_S
    members["a"] = False
    assert them.due(100.0, members.__getitem__) == ["a"]
    them.ended("a", 101.0, reached=False, alone=False)
    deadline = them.deadline()
    assert deadline is not None
    assert deadline < 102.0


def test_backoff_resets_for_a_former_member() -> None:
    them = RetrySchedule(["a"], random.Random(0), 0.0)
    live(them, 5000.0)
    assert them.due(10_000.0, lambda name: True) == []
    assert them.due(20_000.0, never) == ["a"]
    them.ended("a", 20_001.0, reached=False, alone=False)
    assert them.due(20_002.0, never) == ["a"]


def test_no_peer_starves() -> None:
    counts = Counter(name for _, name in live(RetrySchedule(NAMES, random.Random(4), 0.0), 3600.0))
    assert set(counts) == set(NAMES)
    assert max(counts.values()) - min(counts.values()) <= 5


def test_untried_peers_come_first() -> None:
    them, tried = RetrySchedule(NAMES, random.Random(5), 0.0), Counter[str]()
    for step in range(6):
        for name in them.due(100.0 + step, never):
            tried[name] += 1
            them.ended(name, 100.0 + step, reached=False, alone=True)
        if step < 2:
            assert max(tried.values()) == 1
    assert set(tried) == set(NAMES)


def test_empty_schedule() -> None:
    them = RetrySchedule([], random.Random(0), 0.0)
    assert them.due(0.0, never) == []
    assert them.all_tried
    assert them.deadline() is None


def test_removed_peers_are_forgotten() -> None:
    them = RetrySchedule([], random.Random(0), 0.0)
    them.keep(["a", "b"], 0.0)
    assert set(them.due(0.0, lambda name: name == "b")) == {"a"}
    them.keep(["c"], 1.0)
    assert them.due(1.0, never) == ["c"]
    them.ended("a", 2.0, reached=False, alone=False)  # its attempt was still running
    them.keep(["c"], 2.0)
    them.ended("c", 2.0, reached=False, alone=False)
    assert set(them.due(1e9, never)) == {"c"}
