"""Next-token prediction with rehearsal, against catastrophic forgetting. Sans-I/O.

Beside the job's samples, a step has conversations that the starting model wrote. On their replies
the loss is the KL divergence from that model (Li and Hoiem, "Learning without Forgetting", 2016,
arXiv 1606.09282). Cross-entropy on those replies keeps less of what the model knew.
"""

from __future__ import annotations

import math
from collections.abc import Generator, Mapping, Sequence
from dataclasses import dataclass, replace
from fractions import Fraction
from itertools import chain
from typing import TYPE_CHECKING

import numpy as np

from p2pnet.data.packing import pack_sharing
from p2pnet.data.token_samples import Array
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.hops.targets import batch_samples
from p2pnet.vnode.token_weights import GradientRecorder, TokenWeights
from p2pnet.vnode.training.objective import Objective, WeightedBatch

if TYPE_CHECKING:
    from p2pnet.vnode.training.local_trainer import LocalTrainer

KL_WEIGHT = 6.0  # of a rehearsed token, if one of the job's has 1; a rule of the training version


@dataclass
class Rehearsal(Objective):
    """Both losses are summed, and divided by the job's own targets, which the metrics cover.

    A sample's position in the job decides which conversations go with it. So a step rehearses the
    same ones, however peers share it.

    Attributes:
        share: rehearsed conversations per sample.
        positions: of the inner loop's samples.
    """

    conversations: tuple[Array, Array]
    share: Fraction
    reference: Mapping[str, bytes] | None
    positions: Sequence[int] = ()

    def at(self, positions: Sequence[range]) -> Rehearsal:
        return replace(self, positions=list(chain(*positions)))

    def batch(
        self, fixed: LocalTrainer, data: tuple[Array, Array], rows: Array, seed: str
    ) -> Generator[None, None, WeightedBatch]:
        graph = fixed.runner.graph
        taught = _packs(graph, data, rows)
        rehearsed = _packs(graph, self.conversations, self._rehearsed_with(rows))
        recorders = [GradientRecorder() for _ in rehearsed]
        yield from fixed.record(rehearsed, recorders)
        scale = batch_samples(graph, taught + rehearsed) / batch_samples(graph, taught)
        weights = [_EqualWeights(scale) for _ in taught]
        weights += [_EqualWeights(scale * KL_WEIGHT, each.gradient) for each in recorders]
        return WeightedBatch(taught + rehearsed, weights, reported=len(taught))

    def _rehearsed_with(self, rows: Array) -> Array:
        numbers: list[int] = []
        for row in rows:
            start = self.positions[row] * self.share
            numbers += range(math.floor(start), math.floor(start + self.share))
        return np.array(numbers, np.int64) % len(self.conversations[1])


def _packs(graph: CompiledGraph, data: tuple[Array, Array], rows: Array) -> list[dict[str, Array]]:
    return pack_sharing(graph, data[0][rows], data[1][rows]) if len(rows) else []


class _EqualWeights(TokenWeights):
    def __init__(self, weight: float, baseline: Array | None = None) -> None:
        self._weight, self.baseline = weight, baseline

    def of(self, logprobs: Array) -> Array:
        return np.full_like(logprobs, self._weight)
