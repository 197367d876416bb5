"""Direct Preference Optimization (Rafailov et al., 2023, arXiv 2305.18290). Sans-I/O.

A pair's margin is beta times the growth of the chosen answer's log odds since the job's start. The
loss is the mean of -log sigmoid(margin).
"""

from __future__ import annotations

from collections.abc import Generator, Mapping
from typing import TYPE_CHECKING

import numpy as np

from p2pnet.compute.token_weights import TokenWeights
from p2pnet.data.token_samples import Array
from p2pnet.language.data.preferences import pairs_of
from p2pnet.language.objectives.packs import Pack, pack_items
from p2pnet.vnode.training.objective import Objective, WeightedBatch
from p2pnet.vnode.training.step_events import Metrics

if TYPE_CHECKING:
    from p2pnet.vnode.training.local_trainer import LocalTrainer


class Dpo(Objective):
    """The reference model is the adapter at the job's start, on the same frozen weights."""

    def __init__(self, beta: float, reference: Mapping[str, bytes]) -> None:
        self._beta, self.reference = beta, reference

    def batch(
        self, fixed: LocalTrainer, data: tuple[Array, Array], rows: Array, seed: str
    ) -> Generator[None, None, WeightedBatch]:
        packs = pack_items(fixed.runner.graph, pairs_of(data[0][rows], data[1][rows]))
        micro_batches = [pack.arrays for pack in packs]
        references = yield from fixed.logprobs(micro_batches)
        scale = sum(sum(pack.reply_lengths) for pack in packs) / len(rows)
        weights = [
            _PairWeights(pack, reference, self._beta, scale)
            for pack, reference in zip(packs, references, strict=True)
        ]

        def metrics() -> Metrics:
            return metrics_of(np.concatenate([each.margins for each in weights]))

        return WeightedBatch(micro_batches, weights, metrics)


def metrics_of(margins: Array) -> Metrics:
    """The loss of some pairs. One is correct if its margin is positive."""
    return Metrics(float(np.logaddexp(0, -margins).mean()), int((margins > 0).sum()), len(margins))


class _PairWeights(TokenWeights):
    """`scale` turns the mean over the batch's targets into one over its pairs."""

    margins: Array

    def __init__(self, pack: Pack, reference: Array, beta: float, scale: float) -> None:
        self._lengths, self._reference = pack.reply_lengths, reference
        self._beta, self._scale = beta, scale

    def of(self, logprobs: Array) -> Array:
        starts = np.cumsum([0, *self._lengths[:-1]])
        gains = np.add.reduceat(logprobs.astype(np.float64) - self._reference, starts)
        self.margins = self._beta * (gains[::2] - gains[1::2])
        slopes = self._scale * self._beta * np.exp(-np.logaddexp(0, self.margins))
        return np.repeat(np.outer(slopes, (1, -1)).ravel(), self._lengths)
