"""A node beside programs of other terminals, whose group the kernel weighs like its own."""

from __future__ import annotations

import pytest

from p2pnet.node.cpu_budget import REST_MAX_S, CpuBudget

STEP_S, LAYER_S = 0.01, 0.05


def used_cpus(cpus: int, workers: int, wanted_cpus: float) -> tuple[float, float]:
    """The CPUs that the node and the other programs get on average, after a few seconds."""
    budget, ours_s, others_s = CpuBudget(cpus, 0.0, 0.0), 0.0, 0.0
    rest_until, used_s = [0.0] * workers, [0.0] * workers
    for step in range(3000):
        now = step * STEP_S
        if step == 1000:
            before = ours_s, others_s
        running = [worker for worker in range(workers) if rest_until[worker] <= now]
        theirs = min(wanted_cpus, max(cpus / 2, cpus - len(running)))
        ours = min(len(running), cpus - theirs)
        ours_s, others_s = ours_s + ours * STEP_S, others_s + theirs * STEP_S
        for worker in running:
            used_s[worker] += ours / len(running) * STEP_S
            if used_s[worker] >= LAYER_S:
                if budget.is_stale(now):
                    budget.observe(others_s, now)
                rest_until[worker] = now + budget.spend(used_s[worker], now)
                used_s[worker] = 0.0
    return (ours_s - before[0]) / 20, (others_s - before[1]) / 20


@pytest.mark.parametrize(
    ("cpus", "workers", "wanted", "ours", "theirs"),
    [
        (1, 1, 1, 0.1, 0.9),
        (8, 8, 8, 0.8, 7.2),
        (8, 8, 0.05, 7.95, 0.05),
        (8, 8, 2, 5, 2),
        (8, 1, 4, 1, 4),
    ],
    ids=["one core", "all wanted", "nearly idle", "some wanted", "room for both"],
)
def test_node_takes_what_other_programs_leave(
    cpus: int, workers: int, wanted: float, ours: float, theirs: float
) -> None:
    assert used_cpus(cpus, workers, wanted) == pytest.approx((ours, theirs), rel=0.1)


def test_estimate_survives_a_layer_but_not_the_end_of_the_load() -> None:
    budget = CpuBudget(1, 0.0, 0.0)
    budget.observe(0.9, 1.0)
    budget.spend(0.1, 1.0)
    budget.observe(1.2, 1.6)  # a worker has run meanwhile, and taken half of the core
    assert budget.spend(0.3, 1.6) == pytest.approx(2.4)
    budget.observe(1.2, 20.0)
    assert budget.spend(1.0, 20.0) == 0


def test_node_does_not_rest_where_its_nice_value_has_had_effect() -> None:
    budget = CpuBudget(1, 0.0, 0.0)
    budget.observe(0.9, 1.0)
    assert budget.spend(0.09, 1.0) == 0
    assert budget.spend(60.0, 1.0) == REST_MAX_S
