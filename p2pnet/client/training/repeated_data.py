"""Writes a recipe's repetitions into a job's data, so that peers need not know of them."""

from __future__ import annotations

import asyncio
import logging

import numpy as np

from p2pnet.client.session import Session
from p2pnet.client.training.data_sources import TrainingData
from p2pnet.client.training.language_data import LANGUAGE_DATA
from p2pnet.client.training.recipe import UNREPEATED_SAMPLES, Recipe
from p2pnet.data.arrays import Samples
from p2pnet.data.datasets import sample_order
from p2pnet.data.mixtures import weighted_rows
from p2pnet.data.references import public_source
from p2pnet.data.token_samples import TokenSamples, concatenate
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.records.dataset_sources import with_originals

logger = logging.getLogger(__name__)


async def as_one_epoch(
    session: Session, graph: CompiledGraph, data: TrainingData, recipe: Recipe
) -> TrainingData | None:
    """The samples of a whole job, with varied questions; None if plain epochs do the same.

    The repeated datasets come first, once and as written, for rehearsal and comparisons to read.
    """
    repeated, others, copies, told = [], [], [], []
    for part, weight in zip(
        await data.tokenized_parts(session, graph), recipe.weights, strict=True
    ):
        rows = await asyncio.to_thread(weighted_rows, len(part.samples), weight)
        told.append(f"{part.name} {'once' if weight == 1 else f'{weight:.3g} times'}")
        if weight > 1 and len(part.samples) < UNREPEATED_SAMPLES:
            repeated.append(part.samples)
            copies += (np.bincount(rows) - 1).tolist()
        else:
            others.append(part.samples[rows])

    originals = concatenate(repeated)
    varied = await LANGUAGE_DATA.load().varied_copies(session, graph, originals, copies)
    if varied is None and recipe.epochs:
        return None
    others.append(varied or originals[np.repeat(np.arange(len(originals)), np.array(copies, int))])
    epoch = concatenate(
        [_shuffled(originals), await asyncio.to_thread(_shuffled, concatenate(others))]
    )
    logger.warning(
        "to learn the conversations, one epoch has %s%s: --epochs trains the data as it is",
        ", ".join(told), ", with varied questions" if varied else "",
    )  # fmt: skip
    whole = TrainingData("", Samples(epoch.x, epoch.y))
    whole.ref = public_source(data.ref)  # becomes the stored copy's source
    if varied:
        whole.ref = with_originals(whole.ref, len(originals))
    return whole


def _shuffled(samples: TokenSamples) -> TokenSamples:
    return samples[sample_order(len(samples), 0, 0)]
