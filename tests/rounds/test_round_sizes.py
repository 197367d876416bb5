"""The choice of trainers, batch and inner steps, for models and communities of real sizes."""

from __future__ import annotations

import math
from dataclasses import replace

import pytest
from tiny_language import CONTEXT, language_graph

from p2pnet.rounds.planning.round_sizes import (
    ROUNDS_MIN,
    SEQUENTIAL_STEPS_MIN,
    Choice,
    Conditions,
    Workload,
    choose,
    size_advice,
)

AUTO = language_graph(max_length=CONTEXT, rounds={"steps": "auto"})
BATCH = 8
# Trained values, a step's fixed cost in samples, and samples per second on one machine.
SMALL, MEDIUM, ADAPTER = (
    (260_000, 2.9, 16.0),
    (10**8, 0.0, 404 / 1024),
    (21 * 10**6, 0.0, 6.4 / 512),
)


def chosen(model: tuple[int, float, float], samples: int, machines: int, **seen: float) -> Choice:
    """The choice for a community that verifies everything once, at 20 Mbit/s up and 100 down."""
    values, step_cost, speed = model
    work = replace(
        Workload.of(AUTO, BATCH, samples),
        values=values,
        step_cost=step_cost,
        step_cost_s_max=math.inf,
    )
    given = Conditions(machines, max(1, machines / 2 + 0.25), speed, has_aggregator=True)
    return choose(work, replace(given, **seen))  # type: ignore[arg-type]


def test_100m_model_scales_to_the_trainer_slots() -> None:
    some, many = chosen(MEDIUM, 2_000_000, 64), chosen(MEDIUM, 2_000_000, 1000)
    assert 24 < some.speedup < many.speedup
    assert (some.machines, some.limit) == (64, "verification")
    assert (many.machines, many.limit) == (128, "slots")
    for each in (some, many):
        assert each.overhead_s < 0.16 * (each.train_s + each.overhead_s) < 0.16 * 3600


def test_small_model_gains_on_eight_machines_if_the_job_is_long() -> None:
    assert chosen(SMALL, 100_000, 8).speedup > 3.8
    short = chosen(SMALL, 800, 8, overhead_s=5.0)
    assert (
        short.outlook(8) == "rounds are no faster than one machine; the limit is the job's length"
    )


@pytest.mark.parametrize("machines", [1, 8, 1000])
@pytest.mark.parametrize("samples", [8000, 512_000])
def test_8b_adapter_shrinks_its_batch_to_keep_rounds_short(samples: int, machines: int) -> None:
    choice = chosen(ADAPTER, samples, machines)
    assert choice.train_s + choice.overhead_s < 3600
    assert choice.batch < BATCH
    assert choice.steps >= 10


@pytest.mark.parametrize("model", [SMALL, MEDIUM, ADAPTER])
@pytest.mark.parametrize("samples", [10_000, 300_000])
def test_more_machines_never_slow_a_job_nor_take_its_steps(
    model: tuple[int, float, float], samples: int
) -> None:
    choices = [chosen(model, samples, machines) for machines in (1, 2, 3, 8, 20, 64, 200, 1000)]
    seconds = [each.seconds for each in choices]
    assert seconds == sorted(seconds, reverse=True)
    for each in choices:
        sequential = samples / each.trainers / each.batch
        assert round(sequential) >= SEQUENTIAL_STEPS_MIN
        assert round(sequential / each.steps) >= ROUNDS_MIN


def test_observed_overhead_replaces_the_assumed_links() -> None:
    assumed = chosen(MEDIUM, 2_000_000, 64)
    for factor in (0.1, 3.0):
        seen = {"overhead_s": factor * assumed.overhead_s, "overhead_trainers": assumed.trainers}
        choice = chosen(MEDIUM, 2_000_000, 64, **seen)
        assert choice.overhead_s == pytest.approx(seen["overhead_s"])
        assert (choice.steps > assumed.steps) == (factor > 1)


def test_slow_aggregator_trains_alone() -> None:
    choice = chosen(MEDIUM, 10_000, 64, up_bytes_per_s=1e4, down_bytes_per_s=1e4)
    assert (choice.trainers, choice.machines, choice.limit) == (1, 1, "bandwidth")


@pytest.mark.parametrize(
    ("samples", "machines", "advice"),
    [
        (4000, 8, ""),
        (4000, 40, "--batch-size 32 would use 40, in 125 steps instead of 500"),
        (200, 40, "only more data would use them all"),
    ],
)
def test_a_small_job_names_the_batch_that_would_use_all_machines(samples, machines, advice):
    work = replace(Workload.of(AUTO, BATCH, samples), step_cost=0.0)
    given = Conditions(machines, machines / 2, speed=0.25, has_aggregator=True)
    assert size_advice(work, given).partition(": ")[2] == advice


@pytest.mark.parametrize(("step_s", "steps"), [(0.02, 200), (0.5, 100), (2.0, 25), (20.0, 10)])
def test_a_lone_gpu_hardly_waits_for_outer_steps(step_s: float, steps: int) -> None:
    work = replace(Workload.of(AUTO, BATCH, 200 * BATCH), has_gradients=False)
    given = Conditions(speed=BATCH / step_s, overhead_s=1.5, has_aggregator=True)
    assert choose(work, given).steps == steps
    assert choose(work, replace(given, overhead_s=0.1)).steps == 200 // ROUNDS_MIN
