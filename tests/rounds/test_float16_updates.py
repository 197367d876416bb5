"""Honest float16 updates are within a community's tolerance, and a cheater gains no room."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from objective_jobs import write_model
from virtual_time import InlineCompute

from benchmarks.cheaters import STRATEGIES, norm, room
from benchmarks.float16_tolerance import load, raw_update
from p2pnet.compute.backends.gpu.backend import GpuBackend
from p2pnet.compute.state import encode_state, view_state
from p2pnet.graph.attestations import is_coarse
from p2pnet.language.checkpoints.checkpoint import open_checkpoint
from p2pnet.rounds.algorithm.assignments import Assignment
from p2pnet.rounds.algorithm.inner_loop import Data, InnerLoop, Progress, RoundStart
from p2pnet.rounds.algorithm.precision import FLOAT16_STEPS_MIN, MIXED_STEPS_MAX
from p2pnet.rounds.algorithm.update_comparison import (
    COMMUNITY_DISTANCE_MAX,
    STABLE_DISTANCE_MAX,
    is_near,
    perturbed,
    stability_tolerance,
)

pytestmark = [pytest.mark.runs_on("virtual asyncio"), pytest.mark.medium]

BATCH = 2


async def machine(path: Path, optimizer: str = "AdamW") -> tuple[InnerLoop, RoundStart]:
    compute = InlineCompute()
    await compute.ensure_fingerprint()
    return await load(compute, open_checkpoint(write_model(path / "model")), optimizer)


def work(steps: int, *, is_gradient: bool = False) -> tuple[Data, Assignment]:
    tokens = np.random.default_rng(0).integers(256, size=(steps * BATCH, 13))
    assignment = Assignment.of((range(len(tokens)),), steps, span=steps)
    assignment = replace(assignment, is_gradient=is_gradient, has_8_bits=True)
    return (tokens[:, :-1], tokens[:, 1:]), assignment


@pytest.mark.parametrize(
    ("optimizer", "steps", "is_gradient"),
    [
        ("AdamW", 1, True),
        ("AdamW", 1, False),
        ("AdamW", 2, False),
        ("AdamW", FLOAT16_STEPS_MIN, False),
        ("AdamW", MIXED_STEPS_MAX, False),
        ("Muon", FLOAT16_STEPS_MIN, False),
        ("Muon", MIXED_STEPS_MAX, False),
    ],
)
async def test_a_cpu_accepts_a_cards_update(
    tmp_path: Path, optimizer: str, steps: int, is_gradient: bool
) -> None:
    loop, start = await machine(tmp_path, optimizer)
    replay, on_cpu = await loop.train(start, "a", *work(steps, is_gradient=is_gradient))
    loop.backend = GpuBackend()
    update, on_card = await loop.train(start, "a", *work(steps, is_gradient=is_gradient))
    assert is_near(start.graph, start.states, replay, update, COMMUNITY_DISTANCE_MAX)
    assert (is_coarse(on_cpu.fingerprint), is_coarse(on_card.fingerprint)) == (False, True)


async def test_a_card_changes_its_precision_with_each_loop(tmp_path: Path) -> None:
    loop, start = await machine(tmp_path)
    loops = [work(steps) for steps in (FLOAT16_STEPS_MIN - 1, FLOAT16_STEPS_MIN, 1)]
    on_cpu = [(await raw_update(loop, start, *each))[0].values for each in loops]
    loop.backend = GpuBackend()
    on_card = [(await raw_update(loop, start, *each))[0].values for each in loops]
    apart = [norm(one - other) / norm(one) for one, other in zip(on_cpu, on_card, strict=True)]
    assert 10 * max(apart[0], apart[2]) < apart[1]


async def test_a_float16_loop_ends_only_where_its_replay_uses_float16_too(tmp_path: Path) -> None:
    loop, start = await machine(tmp_path)
    _, on_cpu = await loop.train(start, "a", *work(12), Progress(wraps_up=True))
    loop.backend = GpuBackend()
    update, on_card = await loop.train(start, "a", *work(12), Progress(wraps_up=True))
    assert (on_cpu.steps, on_card.steps) == (1, FLOAT16_STEPS_MIN)
    replay, _ = await loop.train(start, "a", *work(12), Progress(steps_max=on_card.steps))
    assert replay == update


async def test_a_card_replays_a_loop_that_was_cut_short_in_float32(tmp_path: Path) -> None:
    loop, start = await machine(tmp_path)
    update, report = await loop.train(start, "a", *work(12), Progress(wraps_up=True))
    loop.backend = GpuBackend()
    replay, _ = await loop.train(start, "a", *work(12), Progress(steps_max=report.steps))
    assert is_near(start.graph, start.states, replay, update, COMMUNITY_DISTANCE_MAX / 100)


@pytest.mark.parametrize("is_gradient", [True, False], ids=["gradient", "inner loop"])
async def test_8_bits_give_a_cheater_no_more_room(tmp_path: Path, is_gradient: bool) -> None:
    loop, start = await machine(tmp_path)
    given = work(1 if is_gradient else FLOAT16_STEPS_MIN, is_gradient=is_gradient)
    honest, _ = await raw_update(loop, start, *given)
    before, after = (max(room(honest, bits, each) for each in STRATEGIES) for bits in (4, 8))
    assert COMMUNITY_DISTANCE_MAX < after <= before < 1.1 * COMMUNITY_DISTANCE_MAX


async def test_float16_alone_does_not_make_a_job_unstable(tmp_path: Path) -> None:
    loop, start = await machine(tmp_path)
    _, on_cpu = await loop.train(start, "a", *work(FLOAT16_STEPS_MIN))
    loop.backend = GpuBackend()
    _, short = await loop.train(start, "a", *work(1))
    _, long = await loop.train(start, "a", *work(FLOAT16_STEPS_MIN))
    assert stability_tolerance(on_cpu) == stability_tolerance(short) == STABLE_DISTANCE_MAX
    assert stability_tolerance(long) == COMMUNITY_DISTANCE_MAX


@pytest.mark.parametrize(("in_float16", "dtype"), [(False, np.float32), (True, np.float16)])
async def test_a_stability_test_moves_weights_by_their_last_bit(
    in_float16: bool, dtype: type[np.floating]
) -> None:
    weights = np.array([0.3, -5.0, 1e-3], np.float32)
    state = perturbed({"v": encode_state({"param.weight": weights}, 0)}, in_float16)["v"]
    moved = view_state(state)[0]["param.weight"] - weights
    assert np.array_equal(np.abs(moved), np.abs(np.spacing(weights.astype(dtype))))
