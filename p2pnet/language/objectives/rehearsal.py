"""Next-token prediction with rehearsal, against catastrophic forgetting. Sans-I/O.

Beside the job's samples, a step has conversations that the starting model wrote. On their replies
the loss is the KL divergence from that model (Li and Hoiem, "Learning without Forgetting", 2016,
arXiv 1606.09282). Cross-entropy on those replies keeps less of what the model knew.
"""

from __future__ import annotations

import math
from collections.abc import Generator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from fractions import Fraction
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING

import numpy as np

from p2pnet.base.keys import sha256
from p2pnet.compute.token_weights import GradientRecorder, TokenWeights
from p2pnet.data.packing import pack_numbered, sample_lengths
from p2pnet.data.token_samples import IGNORED, Array
from p2pnet.hops.targets import trained_tokens
from p2pnet.vnode.training.objective import Objective, WeightedBatch
from p2pnet.vnode.training.step_events import Metrics, combined

if TYPE_CHECKING:
    from p2pnet.vnode.training.local_trainer import LocalTrainer

KL_WEIGHT = 6.0  # of a rehearsed token, if one of the job's has 1
_PASSES = 1.5  # over a rehearsed token: the reference's forward pass is half of training it
BASELINES_BYTES_MAX = 32 << 20  # a job on SmolLM2-135M has 12 MiB

Samples = tuple[Array, Array]  # inputs and targets


@dataclass
class Rehearsal(Objective):
    """Both losses are summed, and divided by the job's own targets, which the metrics cover.

    A sample's position in the job decides which conversations go with it. So a step rehearses the
    same ones, however peers share it.

    Attributes:
        share: rehearsed conversations per sample.
        positions: of the inner loop's samples.
        known: the reference's results by a pack's digest, since a job repeats its packs. A
            conversation's bits depend on its pack, so a replay could not repeat any other reuse.
    """

    conversations: Samples
    share: Fraction
    reference: Mapping[str, bytes] | None
    positions: Sequence[int] = ()
    known: dict[bytes, Array] = field(default_factory=dict)

    def at(self, positions: Sequence[range]) -> Rehearsal:
        return replace(self, positions=list(chain(*positions)))

    def added_tokens(self, position: int) -> int:
        _, targets = _rows_of(self.conversations, self._rehearsed_with([position]))
        return round(_PASSES * int(sample_lengths(targets).sum()))

    def batch(
        self, fixed: LocalTrainer, data: Samples, rows: Array, seed: str
    ) -> Generator[None, None, WeightedBatch]:
        graph = fixed.runner.graph
        rehearsed_rows = self._rehearsed_with([self.positions[row] for row in rows])
        x, y = _stacked(_rows_of(data, rows), _rows_of(self.conversations, rehearsed_rows))
        taught, rehearsed = slice(len(rows)), slice(len(rows), None)

        rehearsed_packs = pack_numbered(graph, x, y, rehearsed)
        results = yield from self._by_reference(fixed, [pack for pack, _ in rehearsed_packs])
        baselines: dict[int, Array] = {}  # by a rehearsed target's number
        for (_, numbers), result in zip(rehearsed_packs, results, strict=True):
            baselines |= zip(numbers.tolist(), result, strict=True)

        packs = pack_numbered(graph, x, y, slice(None))
        scale = max(1, trained_tokens(y)) / max(1, trained_tokens(y[taught]))
        weights = [_Weights(scale, [*map(baselines.get, numbers.tolist())]) for _, numbers in packs]
        return WeightedBatch([pack for pack, _ in packs], weights, partial(_metrics, weights))

    def _by_reference(
        self, fixed: LocalTrainer, packs: Sequence[Mapping[str, Array]]
    ) -> Generator[None, None, list[Array]]:
        """The baselines of each pack's targets."""
        keys = [sha256(b"".join(array.tobytes() for array in pack.values())) for pack in packs]
        new = {key: pack for key, pack in zip(keys, packs, strict=True) if key not in self.known}
        recorders = {key: GradientRecorder() for key in new}
        yield from fixed.record([*new.values()], [*recorders.values()])
        found = self.known | {key: each.gradient for key, each in recorders.items()}
        if sum(each.nbytes for each in found.values()) <= BASELINES_BYTES_MAX:
            self.known.update(found)
        return [found[key] for key in keys]

    def _rehearsed_with(self, positions: Sequence[int]) -> Array:
        numbers: list[int] = []
        for position in positions:
            start = position * self.share
            numbers += range(math.floor(start), math.floor(start + self.share))
        return np.array(numbers, np.int64) % len(self.conversations[1])


def _rows_of(samples: Samples, rows: Array) -> Samples:
    if not len(rows):
        return np.empty((0, 1), np.int64), np.empty((0, 1), np.int64)
    return samples[0][rows], samples[1][rows]


def _stacked(first: Samples, second: Samples) -> Samples:
    """Concatenates samples, and pads the shorter ones."""
    width = max(first[0].shape[1], second[0].shape[1])

    def padded(array: Array) -> Array:
        padding = (0, 0), (0, width - array.shape[1])
        return np.pad(array.astype(np.int64), padding, constant_values=IGNORED)

    x, y = (np.concatenate([*map(padded, both)]) for both in zip(first, second, strict=True))
    return x, y


class _Weights(TokenWeights):
    """Weights a pack. The targets that have a baseline are rehearsed, and the others taught.

    Attributes:
        metrics: of the taught ones, after the pack's forward pass.
    """

    def __init__(self, scale: float, baselines: Sequence[Array | None]) -> None:
        self._scale, self._is_taught = scale, np.array([each is None for each in baselines], bool)
        self.metrics = Metrics(0.0, 0, 0)
        if rehearsed := [each for each in baselines if each is not None]:
            self.baseline = np.zeros((len(baselines), len(rehearsed[0])), np.float32)
            self.baseline[~self._is_taught] = rehearsed

    def of(self, logprobs: Array) -> Array:
        if count := int(self._is_taught.sum()):
            correct = int(self.is_likeliest[self._is_taught].sum())
            self.metrics = Metrics(-float(logprobs[self._is_taught].mean()), correct, count)
        weights = np.where(self._is_taught, self._scale, self._scale * KL_WEIGHT)
        return weights.astype(logprobs.dtype)


def _metrics(weights: Sequence[_Weights]) -> Metrics:
    return combined([each.metrics for each in weights])
