"""Machines measure the fixed cost of their steps, and the planner uses it."""

import math
import random
from dataclasses import replace

import pytest

from p2pnet.rounds.algorithm.step_times import StepTimes
from p2pnet.rounds.planning.community_view import Machine
from p2pnet.rounds.planning.round_sizes import Conditions, Workload, choose
from p2pnet.rounds.planning.round_times import RoundTimes
from p2pnet.rounds.planning.speed_estimates import CORRECTION_MAX, in_steps_of
from p2pnet.rounds.planning.step_cost import StepCost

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
    [
        ([1, 2, 4], StepCost(2, 0.75)),
        ([0, 1, 3], StepCost(2, 0.75)),
        ([5.1], StepCost(4.5, 0.125)),
        ([0, 0, 2], None),
        ([math.nan, math.inf, 11, -1, 1, 1], None),
    ],
)
def test_most_trainers_must_have_a_possible_measurement(claims, wanted):
    times = RoundTimes()
    for fixed_s in claims:
        times.reported(8, 10.0, 11.0, StepCost.of(8, 2, 10.0, fixed_s))
    times.ended(1.0)
    assert times.conditions([None]).step_cost == wanted


def test_machines_whose_steps_are_mostly_fixed_cost_do_not_share_a_batch():
    work = Workload(1600, 16, 16, 16, 0, 2_400_000, step_cost=0.5)
    given = Conditions(8, 8, speed=16 / 4, overhead_s=3.0, overhead_trainers=1, has_aggregator=True)
    measured = replace(given, step_cost=StepCost(3.6, 0.025))
    assert (choose(work, given).trainers, choose(work, measured).trainers) == (8, 1)


def test_shares_follow_each_machines_costs_instead_of_its_last_batch():
    def timed(fixed_s, batch, claimed_sample_s=1.0):
        speed, cost = batch / (fixed_s + batch), StepCost(fixed_s, claimed_sample_s)
        return Machine(is_trusted=True, observed_speed=speed, claimed_speed=speed, step_cost=cost)

    machines = {
        "usual": timed(4, 4),
        "had a small share": timed(4, 1),
        "reads its weights from the disk": timed(6, 4),
        "has not measured": Machine(observed_speed=0.5, claimed_speed=0.5),
        "lies": timed(4, 4, claimed_sample_s=1e-9),
    }
    batches = [8 * speed for speed in in_steps_of(8.0, machines).values()]
    assert batches == pytest.approx([4, 4, 2, 4, 4 * CORRECTION_MAX])
