"""Slow replicas get fewer data-parallel shards."""

from __future__ import annotations

from collections.abc import Mapping

import pytest

from p2pnet.graph.data_parallel import ReplicaAssignment
from p2pnet.orchestrator.training.shard_balancing import BALANCE_STEPS, Pace, ShardBalance


def after(
    steps: int, speeds: Mapping[str, float], false_reports: Mapping[str, float] | None = None
) -> ReplicaAssignment:
    """The final assignment of 8 shards; `speeds` are seconds per shard, `false_reports` false
    extra.
    """
    assignment = ReplicaAssignment(8, {"fc1": tuple(speeds)})
    balance, now = ShardBalance(assignment), 0.0
    for _ in range(steps):
        done = {h: assignment.rows.count(at) * speeds[h] for at, h in enumerate(speeds)}
        for host in speeds:
            more = (false_reports or {}).get(host, 0.0)
            balance.late_reported(
                host, {o: done[o] - done[host] + more for o in speeds if o != host}
            )
        now += max(done.values()) + 0.01
        if (rows := balance.decided(now)) is not None:
            assignment = assignment.with_rows(rows, 1)
            balance = ShardBalance(assignment)
    return assignment


@pytest.mark.parametrize(
    ("speeds", "shares"),
    [
        ((0.1, 0.1), [4, 4]),
        ((0.1, 0.11), [4, 4]),  # not worth a move
        ((0.1, 0.3), [6, 2]),
        ((0.9, 0.1), [1, 7]),  # each keeps one
        ((0.1, 0.1, 0.4), [3, 4, 1]),
    ],
)
def test_shards_move_to_the_faster_replica(speeds: tuple[float, ...], shares: list[int]) -> None:
    assignment = after(10 * BALANCE_STEPS, {f"h{at}": speed for at, speed in enumerate(speeds)})
    assert [assignment.rows.count(row) for row in range(len(speeds))] == shares


def test_host_that_claims_others_are_late_only_gets_more_work() -> None:
    assignment = after(10_000, {"liar": 0.1, "honest": 0.1}, {"liar": 100.0})
    assert assignment.rows.count(0) >= 6
    assert assignment.number < 80


def test_reports_with_nan_or_unknown_hosts_are_ignored() -> None:
    balance = ShardBalance(ReplicaAssignment(4, {"fc1": ("a", "b")}))
    for step in range(3 * BALANCE_STEPS):
        balance.late_reported("a", {"b": float("nan"), "c": 5.0})
        balance.late_reported("c", {"b": 5.0})
        assert balance.decided(0.1 * step) is None


def test_pace_ignores_one_pause_of_the_feeder() -> None:
    pace, now = Pace(), 0.0
    for step in range(9):
        assert (pace.measured == (0.0, 0)) == (step < 5)
        now += 60.0 if step == 3 else 2.0
        pace.decided(now, 32)
    assert pace.measured == (2.0, 32)
