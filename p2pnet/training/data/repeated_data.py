"""Writes a recipe's repetitions into a job's data, so that peers need not know of them."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from itertools import chain, islice, zip_longest
from typing import NamedTuple

import numpy as np

from p2pnet.client.session import Session
from p2pnet.data.arrays import Samples
from p2pnet.data.datasets import sample_order
from p2pnet.data.mixtures import weighted_rows
from p2pnet.data.references import public_source
from p2pnet.data.token_samples import TokenSamples, concatenate
from p2pnet.graph.catalogue.losses_and_optimizers import IGNORED
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.log.jobs import FACTS_ASKED_MAX
from p2pnet.training.data.new_examples import Changes
from p2pnet.training.data.training_data import TokenizedPart, TrainingData
from p2pnet.training.recipe import UNREPEATED_SAMPLES, Recipe
from p2pnet.training.task_recipe import held_out_rows

logger = logging.getLogger(__name__)


class JobData(NamedTuple):
    """What a job trains on, and how often.

    Attributes:
        held_out: the rows of its tasks that it only validates on.
        facts: the rows of `epoch` that it is asked at its end.
        new_facts: those of them that a continued adapter has yet to learn.
    """

    epoch: TrainingData
    epochs: int = 1
    held_out: TrainingData | None = None
    facts: Sequence[int] = ()
    new_facts: Sequence[int] = ()


class _Weighted(NamedTuple):
    part: TokenizedPart
    weight: float  # the recipe's
    are_facts: bool


async def data_by_recipe(
    session: Session, graph: CompiledGraph, data: TrainingData, recipe: Recipe, *, holds_out: bool
) -> JobData:
    """Repeats some data. If it `holds_out`, some rows of its tasks are set aside first."""
    if not (recipe.weights or holds_out):
        return JobData(data)
    parts, held_out = await data.tokenized_parts(session, graph), None
    weights = recipe.weights or [part.weight for part in parts]
    if holds_out and any(part.is_task for part in parts):
        parts, rows = await asyncio.to_thread(_set_aside, parts)
        held_out = _made_from(data, rows) if rows else None
    if not (recipe.weights or held_out):
        return JobData(data)
    weighted = [
        _Weighted(part, weight, are_facts=number in recipe.facts)
        for number, (part, weight) in enumerate(zip(parts, weights, strict=True))
        if part.samples
    ]
    is_needed = not recipe.epochs or bool(recipe.facts)
    if whole := await _as_one_epoch(session, graph, data, weighted, is_needed=is_needed):
        return whole._replace(held_out=held_out)
    if held_out:
        rest = [
            each.samples[weighted_rows(len(each.samples), each.weight)] for each, *_ in weighted
        ]
        data = _made_from(data, await asyncio.to_thread(_shuffled, concatenate(rest)))
    return JobData(data, recipe.epochs or 1, held_out)


async def data_to_continue(
    session: Session, graph: CompiledGraph, data: TrainingData, recipe: Recipe, changes: Changes
) -> JobData:
    """Repeats the new examples among the earlier ones, by a `continued_recipe`."""
    earlier = TokenizedPart("the earlier examples", 1.0, changes.earlier, are_corrections=False)
    parts = [*(part._replace(name=f"what is new in {part.name}") for part in changes.new), earlier]
    weighted = [
        _Weighted(part, weight, are_facts=True)
        for part, weight in zip(parts, recipe.weights, strict=True)
    ]
    job = await _as_one_epoch(session, graph, data, weighted, is_needed=True)
    assert job is not None
    unshuffled = sample_order(sum(len(part.samples) for part in parts), 0, 0)
    new_count = sum(len(part.samples) for part in changes.new)
    return job._replace(new_facts=[row for row in job.facts if unshuffled[row] < new_count])


def _set_aside(parts: Sequence[TokenizedPart]) -> tuple[list[TokenizedPart], TokenSamples]:
    masks = iter(held_out_rows([part.samples for part in parts if part.is_task]))
    kept, held_out = [], []
    for part in parts:
        if part.is_task:
            mask = next(masks)
            held_out.append(part.samples[np.flatnonzero(mask)])
            kept.append(part._replace(samples=part.samples[np.flatnonzero(~mask)]))
        else:
            kept.append(part)
    return kept, concatenate(held_out)


async def _as_one_epoch(
    session: Session,
    graph: CompiledGraph,
    data: TrainingData,
    parts: Sequence[_Weighted],
    *,
    is_needed: bool,
) -> JobData | None:
    """The samples of a whole job, with varied questions; None if plain epochs do the same.

    The repeated conversations come first, once and as written, for rehearsal and comparisons.
    """
    from p2pnet.training.data import language_samples

    repeated, others, copies, told = [], [], list[int](), []
    facts: list[range] = []  # of each dataset, among the `repeated` samples
    for part, weight, are_facts in parts:
        rows = await asyncio.to_thread(weighted_rows, len(part.samples), weight)
        told.append(f"{part.name} {'once' if weight == 1 else f'{weight:.3g} times'}")
        is_repeated = weight > 1 and len(part.samples) < UNREPEATED_SAMPLES and not part.is_task
        if is_repeated or are_facts:
            rows, counts = np.unique(rows, return_counts=True)
            if are_facts:
                facts.append(range(len(copies), len(copies) + len(rows)))
            repeated.append(part.samples[rows])
            copies += (counts - 1).tolist()
        else:
            others.append(part.samples[rows])

    originals = concatenate(repeated)
    varied = await language_samples.varied_copies(session, graph, originals, copies)
    if varied is None and not is_needed:
        return None
    others.append(varied or originals[np.repeat(np.arange(len(originals)), np.array(copies, int))])
    epoch = concatenate(
        [_shuffled(originals), await asyncio.to_thread(_shuffled, concatenate(others))]
    )
    logger.warning(
        "to learn the %s, one epoch has %s%s: --epochs trains the data as it is",
        "task" if all(part.is_task for part, *_ in parts) else "conversations",
        ", ".join(told), ", with varied questions" if varied else "",
    )  # fmt: skip
    whole = _made_from(data, epoch)
    if varied:
        whole.originals = len(originals)
    return JobData(whole, facts=await asyncio.to_thread(_rows_to_ask, originals, facts))


def _rows_to_ask(samples: TokenSamples, datasets: Sequence[range]) -> list[int]:
    """A sample of some datasets' facts, by their rows once `samples` are `_shuffled`.

    The datasets take turns, so a few corrections are all asked beside a large FAQ.
    """
    shuffled, new_rows = _shuffled(samples), np.argsort(sample_order(len(samples), 0, 0))
    turns = zip_longest(*(sorted(new_rows[each].tolist()) for each in datasets))
    rows = (row for row in chain.from_iterable(turns) if row is not None)
    with_prompts = (row for row in rows if (shuffled.y[row] == IGNORED).any())
    return list(islice(with_prompts, FACTS_ASKED_MAX))


def _made_from(data: TrainingData, samples: TokenSamples) -> TrainingData:
    made = TrainingData("", Samples(samples.x, samples.y))
    made.ref = public_source(data.ref)  # becomes the stored copy's source
    return made


def _shuffled(samples: TokenSamples) -> TokenSamples:
    return samples[sample_order(len(samples), 0, 0)]
