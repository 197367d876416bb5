"""Counts the targets of a batch, by which feeders and hosts weight its micro-batches. Sans-I/O."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import numpy as np

from p2pnet.graph.catalogue.losses_and_optimizers import IGNORED
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.default_split import has_fillers
from p2pnet.graph.settings import TARGET
from p2pnet.graph.training_mode import mode_of
from p2pnet.hops.tensors import Array


def trained_tokens(y: Array) -> int:
    """The number of targets that the loss averages over."""
    return int(np.count_nonzero(y != IGNORED))


def batch_samples(graph: CompiledGraph, micro_batches: Sequence[Mapping[str, Array]]) -> int:
    """What a step's micro-batches count their shares of the loss in."""
    targets = [each[TARGET] for each in micro_batches]
    if mode_of(graph).counts_tokens:
        return max(1, sum(map(trained_tokens, targets)))
    if has_fillers(graph):  # which do not count
        targets = [y for y in targets if trained_tokens(y)] or targets
    return sum(map(len, targets))
