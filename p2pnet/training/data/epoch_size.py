"""Counts the samples and tokens of an epoch, for estimates of its time and memory."""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np

from p2pnet.client import datasets
from p2pnet.client.session import Session
from p2pnet.data.packing import sample_lengths, trained_tokens
from p2pnet.data.token_samples import Array, samples_of
from p2pnet.data.token_shards import holds_tokens
from p2pnet.graph.compiled import CompiledGraph


class EpochSize(NamedTuple):
    """The "epoch" of `p2pnet plan --json`. The counts of tokens are 0 if they are unknown."""

    samples: int
    tokens: int = 0
    trained_tokens: int = 0
    longest: int = 0

    @property
    def sample_tokens(self) -> int:
        """The mean length of a sample."""
        return round(self.tokens / self.samples)

    def for_plan(self) -> dict[str, Any]:
        """The arguments of `auto_settings.plan` that describe the samples."""
        return {
            "sample_tokens": self.sample_tokens,
            "longest_tokens": self.longest,
            "trained_share": self.trained_tokens / max(1, self.tokens),
        }


def loaded_size(graph: CompiledGraph, x: Any, y: Array) -> EpochSize:
    """Counts samples that were converted for a network."""
    if (samples := samples_of(x, y)) is not None:
        return EpochSize(len(y), *samples.totals)
    if not graph.is_packed:
        return EpochSize(len(y), int(np.size(y)), int(np.size(y)))
    lengths = sample_lengths(y)
    return EpochSize(len(y), int(lengths.sum()), trained_tokens(y), int(lengths.max(initial=0)))


async def stored_size(session: Session, dataset_id: str) -> EpochSize:
    """Reads the counts from a dataset's descriptor. Raises NotFoundError."""
    about = (await datasets.existing(session, dataset_id))[0].about
    if holds_tokens(about):
        tokens = about.tokens
        return EpochSize(about.samples, tokens.count, tokens.trained, tokens.longest)
    return EpochSize(about.samples)
