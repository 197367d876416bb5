"""Machines measure the fixed cost of their steps, and the planner uses it."""

import math
import random
from dataclasses import replace

import pytest

from p2pnet.features.diloco.algorithm.step_times import StepTimes
from p2pnet.features.diloco.planning.round_sizes import Conditions, Workload, choose
from p2pnet.features.diloco.planning.round_times import RoundTimes

TOKEN_S = 0.005


def measured(fixed_s, tokens, *, steps=40, noise=0.03, speed=1.0):
    """The first step compiles the kernels, and the machine pauses in every tenth."""
    times, rng = StepTimes(), random.Random(0)
    for step in range(steps):
        size = rng.choice(tokens)
        seconds = (fixed_s + TOKEN_S * size) * rng.gauss(1, noise) + 5 * (step % 10 == 0)
        times.add(1, size, seconds / speed)
    return times.fixed_s()


@pytest.mark.parametrize("fixed_s", [0.0, 0.5, 3.0])
def test_a_machine_finds_its_fixed_cost_in_spite_of_pauses(fixed_s):
    found = measured(fixed_s, range(50, 120))
    assert found > 0
    assert found == pytest.approx(fixed_s, rel=0.1, abs=0.05)


@pytest.mark.parametrize(
    "why",
    [
        {"tokens": [128]},
        {"tokens": [127, 128]},
        {"tokens": range(50, 120), "steps": 7},
        {"tokens": range(50, 120), "speed": 100},
    ],
    ids=["equal packs", "nearly equal packs", "few steps", "fast steps"],
)
def test_it_stays_unknown_if_the_steps_do_not_show_it(why):
    assert measured(0.5, **why) == 0


@pytest.mark.parametrize(
    ("claims", "wanted"),
    [([1, 2, 9], 2), ([0, 0, 9], 0), ([0, 1, 2], 1.5), ([math.nan, math.inf, 11, -1, 1], 0)],
)
def test_most_trainers_must_have_a_possible_measurement(claims, wanted):
    times = RoundTimes()
    for fixed_s in claims:
        times.reported(8, 10.0, 11.0, fixed_s)
    times.ended(1.0)
    assert times.conditions([None]).fixed_s == wanted


def test_machines_whose_steps_are_mostly_fixed_cost_do_not_share_a_batch():
    work = Workload(1600, 16, 16, 16, 0, 2_400_000, step_cost=0.5)
    given = Conditions(8, 8, speed=16 / 4, overhead_s=3.0, overhead_trainers=1, has_aggregator=True)
    estimated, fixed = choose(work, given), choose(work, replace(given, fixed_s=3.6))
    assert estimated.speedup > 3
    assert (estimated.trainers, fixed.trainers) == (8, 1)
