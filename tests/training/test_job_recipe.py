"""A job's recipe has no cliffs, at any size of data."""

from __future__ import annotations

import math

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from scale import examples

from p2pnet.data.mixtures import weighted_count
from p2pnet.data.token_samples import Sample
from p2pnet.training.recipe import (
    SAMPLE_TOKENS_COUNTED_MAX,
    DatasetSize,
    Recipe,
    choose_recipe,
    continued_lr,
    continued_recipe,
    look_like_facts,
    unshared_tokens,
)
from p2pnet.training.task_recipe import task_epochs

BATCHES = st.sampled_from([1, 2, 8, 32, 1024])
LENGTHS = st.integers(2, SAMPLE_TOKENS_COUNTED_MAX)


@st.composite
def datasets(draw: st.DrawFn) -> DatasetSize:
    rows = draw(st.integers(1, 600) | st.integers(1, 20_000) | st.integers(1, 10**7))
    weight = draw(st.sampled_from([1, 1, 1, 0.25, 3]))
    return DatasetSize(rows, True, rows * draw(LENGTHS), weight)


def epoch_of(sizes: list[DatasetSize], recipe: Recipe) -> list[int]:
    weights = [each.weight for each in sizes] if recipe.epochs else recipe.weights
    return list(map(weighted_count, (each.samples for each in sizes), weights))


def steps_of(sizes: list[DatasetSize], batch: int = 8) -> int:
    recipe = choose_recipe(sizes, batch)
    return (recipe.epochs or 1) * math.ceil(sum(epoch_of(sizes, recipe)) / batch)


def fewest_steps(sizes: list[DatasetSize], batch: int) -> int:
    """The steps of a job with varied questions, which always has one epoch."""
    recipe = choose_recipe(sizes, batch)
    if not recipe.weights:
        return steps_of(sizes, batch)
    batch = min(batch, sum(epoch_of(sizes, Recipe())))
    return math.ceil(sum(epoch_of(sizes, recipe._replace(epochs=None))) / batch)


@examples(100, as_written=20_000)
@given(st.lists(datasets(), min_size=1, max_size=3), BATCHES, LENGTHS, st.booleans())
def test_one_more_row_lowers_the_steps_by_a_tenth_at_most(sizes, batch, length, is_chat) -> None:
    first, *others = sizes
    grown = DatasetSize(first.samples + 1, True, first.tokens + length, first.weight)
    for after in ([grown, *others], [*sizes, DatasetSize(1, is_chat, length)]):
        assert min(steps_of(after, batch), fewest_steps(after, batch)) >= 0.9 * steps_of(
            sizes, batch
        )


@pytest.mark.parametrize("length", [20, 700])
def test_a_growing_file_tapers_to_one_epoch_and_rehearses_until_then(length) -> None:
    steps_before, rehearsal_before = 0, 4
    for rows in range(1, 8002):
        sizes = [DatasetSize(rows, True, rows * length)]
        steps, recipe = steps_of(sizes), choose_recipe(sizes, 8)
        assert steps >= 0.9 * steps_before
        assert rehearsal_before - recipe.rehearsal in (0, 1)
        assert recipe.rehearsal or recipe == Recipe()
        steps_before, rehearsal_before = steps, recipe.rehearsal
    assert recipe == Recipe()


@examples(100, as_written=20_000)
@given(datasets(), st.integers(1, 2000), BATCHES)
def test_corrections_keep_their_repetitions_beside_any_data(other, count, batch) -> None:
    saved = DatasetSize(count, True, 200 * count, are_corrections=True)
    for corrections in (saved, DatasetSize(20, True, 600)):
        sizes = [corrections, other]
        recipe = choose_recipe(sizes, batch)
        epoch = epoch_of(sizes, recipe)
        trained = steps_of(sizes, batch) * min(batch, sum(epoch))
        assert trained * epoch[0] >= 16 * corrections.samples * sum(epoch)
        assert recipe.rehearsal >= 4


def test_the_table_of_the_manual() -> None:
    for rows, expected in {
        10: (60, 4), 30: (60, 4), 100: (200, 4), 500: (1000, 4), 2000: (1000, 4), 4000: (1000, 2),
        8000: (1000, 0),
    }.items():  # fmt: skip
        sizes = [DatasetSize(rows, True, 30 * rows)]
        assert (fewest_steps(sizes, 8), choose_recipe(sizes, 8).rehearsal) == expected


def test_a_task_has_no_rehearsal_and_no_cliffs() -> None:
    before = 0
    for rows in (*range(1, 3000), *range(3000, 100_000, 97)):
        sizes = [DatasetSize(rows, is_task=True)]
        assert choose_recipe(sizes, 16).rehearsal == 0
        steps = steps_of(sizes, 16)
        assert steps >= 0.9 * before
        before = steps


def test_a_task_keeps_its_epochs_beside_conversations() -> None:
    recipe = choose_recipe([DatasetSize(2000, is_task=True), DatasetSize(20, True, 600)], 8)
    assert (recipe.weights, recipe.rehearsal) == (pytest.approx((task_epochs(2000), 16)), 4)


@pytest.mark.parametrize("rows", [10, 4000, 20_000])
def test_any_number_of_facts_is_checked_and_rehearses_fully(rows: int) -> None:
    recipe = choose_recipe([DatasetSize(9), DatasetSize(rows, True, rows, are_facts=True)], 8)
    assert (recipe.facts, recipe.rehearsal) == ((1,), 4)


def test_many_long_replies_are_no_facts() -> None:
    for rows, reply_tokens in (20, 400), (600, 20), (7000, 4):
        assert look_like_facts(rows, rows * reply_tokens)
    for rows, reply_tokens in (100, 400), (2000, 60):
        assert not look_like_facts(rows, rows * reply_tokens)


def test_weights_keep_their_meaning_and_texts_are_trained_once() -> None:
    sizes = [DatasetSize(40, True, 800), DatasetSize(40, True, 800, weight=2), DatasetSize(5000)]
    assert choose_recipe(sizes, 8).weights == (16, 32, 1)


@examples(20, as_written=1000)
@given(st.integers(0, 1000), st.integers(1, 50))
def test_a_shared_preamble_counts_once(preamble: int, rows: int) -> None:
    def sample(*tokens: int) -> Sample:
        return Sample(np.array(tokens), np.arange(len(tokens)) >= len(tokens) - 2)

    samples = [sample(*[300] * preamble, row, 7, 8) for row in range(rows)]
    assert unshared_tokens(samples) == preamble + 2 * rows
    samples.insert(rows // 2, sample(999, 7, 8))
    assert unshared_tokens(samples) == preamble + 2 * rows + 2


@pytest.mark.parametrize(
    ("new", "earlier", "steps"),
    [(1, 4, 15), (2, 20, 15), (4, 100, 37), (10, 100, 60), (25, 100, None), (500, 3000, None)],
)
def test_a_continued_job_costs_what_is_new(new: int, earlier: int, steps: int | None) -> None:
    whole = choose_recipe([DatasetSize(new + earlier, True, are_facts=True)], 8)
    found = continued_recipe([DatasetSize(new)], earlier, 8, whole, [new + earlier])
    if found is None:
        assert steps is None
        return
    samples = weighted_count(new, found.weights[0]) + weighted_count(earlier, found.weights[1])
    assert math.ceil(samples / min(8, new + earlier)) == steps
    assert found.weights[0] == 24 > found.weights[1] >= 2
    assert (found.rehearsal, found.facts) == (whole.rehearsal, (0, 1))


@pytest.mark.parametrize(("lr", "continued"), [(1e-3, 4e-4), (3e-4, 2e-4), (1e-4, 1e-4)])
def test_a_continued_adapters_rate_is_lower_unless_it_is_low_already(
    lr: float, continued: float
) -> None:
    assert continued_lr(lr) == pytest.approx(continued)
