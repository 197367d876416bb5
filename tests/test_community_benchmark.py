"""The community benchmark interpolates losses, and its simulated machines take the right time."""

from __future__ import annotations

import sys
from collections import defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest


@pytest.fixture(autouse=True)
def benchmarks(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Makes `benchmarks` importable, which is outside the package."""
    monkeypatch.syspath_prepend(str(Path(__file__).parents[1]))
    yield
    for name in [name for name in sys.modules if name.partition(".")[0] == "benchmarks"]:
        del sys.modules[name]


@pytest.mark.parametrize(("loss", "seconds"), [(4.0, 10), (2 * 2**0.5, 20), (2.0, 40), (1.0, 160)])
def test_time_to_a_loss_follows_a_power_law(loss: float, seconds: float) -> None:
    from benchmarks.community.time_to_loss import seconds_to

    assert seconds_to(loss, [(10.0, 4.0), (40.0, 2.0)]) == pytest.approx(seconds)


@pytest.mark.parametrize(("cores", "training_s", "other_s"), [(8, 10.25, 2), (0.5, 24, 8)])
def test_other_work_delays_training_by_its_share_of_the_cores(
    cores: float, training_s: float, other_s: float
) -> None:
    from benchmarks.community.costs import TRAINING, UPDATES, Cpu
    from p2pnet.testing.environment.world import World

    world, ended = World(), dict[str, float]()
    cpu = Cpu(world, cores)
    cpu.work(TRAINING, 10.0, lambda: ended.update(training=world.now))
    cpu.work(UPDATES, 2.0, lambda: ended.update(other=world.now))
    world.run_for(100.0)
    assert ended == pytest.approx({"training": training_s, "other": other_s})


@pytest.mark.more
def test_simulated_volunteers_shorten_a_job() -> None:
    from benchmarks.community.costs import Costs, graph_of
    from benchmarks.community.simulated import simulate
    from benchmarks.community.swarm import Computer, Setup
    from benchmarks.community.workload import llama

    costs = Costs(0.0, 0.1, defaultdict(float), 0.0)
    setup = Setup(graph_of(llama(16, 16, 1, 1)), [Computer()] * 5, 2, costs, 1, has_standing=True)
    span = simulate(setup, 3000, rounds=12)
    speedup = span.steps * setup.batch * costs.sample_s / span.seconds
    assert 2 < speedup <= (len(setup.computers) + 1) / 2


@pytest.mark.more
def test_volunteers_in_reserve_do_not_keep_rounds_from_overlapping() -> None:
    from benchmarks.community.costs import Costs, graph_of
    from benchmarks.community.simulated import simulate
    from benchmarks.community.swarm import Computer, Setup
    from benchmarks.community.workload import llama

    # So short a job has three trainers. If they waited for their verifiers, it would be 1.5.
    costs = Costs(0.0, 1.0, defaultdict(float), 0.0)
    setup = Setup(graph_of(llama(16, 16, 1, 1)), [Computer()] * 30, 3, costs, 1, has_standing=True)
    span = simulate(setup, 400, rounds=6, warmup=10)
    assert 2 < span.steps * setup.batch * costs.sample_s / span.seconds <= 3.2


@pytest.mark.parametrize(
    "rounds",
    [pytest.param(12, marks=pytest.mark.more), pytest.param(60, marks=pytest.mark.release)],
)
def test_twenty_cpus_do_not_slow_three_gpus_down(rounds: int) -> None:
    from benchmarks.community.costs import Costs, graph_of
    from benchmarks.community.simulated import simulate
    from benchmarks.community.swarm import Computer, Setup
    from benchmarks.community.workload import llama

    def speed(machines: int) -> float:
        computers = [Computer(speedup=30)] * 3 + [Computer()] * (machines - 3)
        graph, costs = graph_of(llama(16, 16, 1, 1)), Costs(0.0, 3.0, defaultdict(float), 0.0)
        span = simulate(Setup(graph, computers, 4, costs, 1, has_standing=True), 8000, rounds, 6)
        return span.steps / span.seconds

    # Verifiers are drawn at random, so each run may be a round ahead or behind.
    assert speed(23) >= speed(3) * (1 - 2 / rounds)


def adapter_setup(speedups: Sequence[float], link: tuple[float, ...] = (), **options: bool):
    """A community that trains SmolLM2-135M on short samples, with single cores.

    `link`: the volunteers' Mbit/s up and down; by default a home link's.
    """
    from benchmarks.community.costs import Costs, adapter_of
    from benchmarks.community.swarm import Computer, Setup
    from benchmarks.community.workload import llama

    config = llama(576, 1536, 30, 9) | {"vocab_size": 49152, "num_key_value_heads": 3}
    founder, *volunteers = speedups
    return Setup(
        adapter_of(config, "bfloat16"),
        [Computer(speedup=founder), *(Computer(*link, speedup=each) for each in volunteers)],
        8,
        Costs(0.4, 0.4, defaultdict(lambda: 15e-9), 2e-9),
        1,
        scale=256,
        coarseness=(1, 4),
        **options,
    )


def adapter_seconds(
    speedups: Sequence[float], steps: int, link: tuple[float, ...] = (), **options: bool
) -> float:
    from benchmarks.community.simulated import time_job

    return time_job(adapter_setup(speedups, link, has_standing=True, **options), steps).seconds


@pytest.mark.more
def test_newcomers_train_right_after_their_trials() -> None:
    from benchmarks.community.simulated import simulate

    events = simulate(adapter_setup([1, 1, 1]), 80).events
    _, admitted_at = (each["at"] for each in events if each["event"] == "standing_gained")
    shared = (each for each in events if each["event"] == "round_begun" and each["hosts"][1:])
    assert next(shared)["at"] - admitted_at < 1  # the founder's own round would take 36 s


@pytest.mark.more
@pytest.mark.parametrize("steps", [10, pytest.param(40, marks=pytest.mark.release)])
def test_volunteers_never_slow_their_founder_down(steps: int) -> None:
    alone_s = adapter_seconds([1], steps)
    for volunteers in ([1], [1, 1], [0.25, 0.25]):
        assert adapter_seconds([1, *volunteers], steps) <= 1.05 * alone_s, volunteers


@pytest.mark.more
def test_nor_do_volunteers_on_slow_links() -> None:
    assert adapter_seconds([1, 1, 1], 40, link=(0.3, 2)) <= 1.05 * adapter_seconds([1], 40)


@pytest.mark.more
@pytest.mark.parametrize(("is_registered", "trainers"), [(False, 4.5), (True, 7.3)])
def test_eight_machines_lose_little_of_a_short_job(is_registered: bool, trainers: float) -> None:
    # All of them share each of 50 batches. A sample takes 4 s, and so does a step's fixed cost.
    busy_s = 50 * 8 * (4 + 4) / trainers
    assert adapter_seconds([0.1] * 8, 50, is_registered=is_registered) < 1.2 * busy_s


@pytest.mark.more
def test_registered_machines_are_faster_than_verified_ones() -> None:
    machines = [0.1] * 8
    verified_s = adapter_seconds(machines, 100)
    assert adapter_seconds(machines, 100, is_registered=True) < 0.8 * verified_s
