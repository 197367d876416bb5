"""Finds and loads the samples of an assignment in a packed network.

Each epoch shuffles the dataset's shards, and then the samples within each. So consecutive positions
are in few shards, and a peer fetches only those.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence

import numpy as np

from p2pnet.data.datasets import sample_order
from p2pnet.data.token_samples import concatenate, samples_of
from p2pnet.errors import MalformedError
from p2pnet.features.diloco.assignments import Positions
from p2pnet.features.diloco.shard_data import Data
from p2pnet.hops.tensors import Array
from p2pnet.v1 import log_pb2


class AssignedSamples:
    """Loads assigned samples of one dataset, and keeps the shards of the last assignment.

    Args:
        sizes: the number of samples in each shard.
    """

    def __init__(self, sizes: Sequence[int]) -> None:
        self._sizes = np.array(sizes, np.int64)
        self._kept: dict[int, Data] = {}

    async def load(
        self,
        job: log_pb2.JobBegin,
        positions: Positions,
        load_shard: Callable[[int], Awaitable[Data]],
    ) -> Data:
        """Returns the samples at these positions, in order. Raises MalformedError for others."""
        located = await asyncio.to_thread(list, locate(self._sizes, job, positions))
        shards: dict[int, Data] = {}
        for shard, _ in located:
            if shard not in shards:
                shards[shard] = self._kept.get(shard) or await load_shard(shard)
        self._kept = shards
        return _gathered([(shards[shard], rows) for shard, rows in located])


def locate(
    sizes: Array, job: log_pb2.JobBegin, positions: Positions
) -> Iterator[tuple[int, Array]]:
    """Yields the shards and rows at some positions. Raises MalformedError if the job has none.

    An epoch's last batch is filled up with its first samples.
    """
    total, in_epoch = int(sizes.sum()), int(job.steps // job.epochs * job.batch_size)
    if not total or any(each.stop > in_epoch * job.epochs for each in positions):
        raise MalformedError("an assignment has samples that are not in the job")
    for rest in positions:
        while rest:
            epoch, offset = divmod(rest.start, in_epoch)
            shards = sample_order(len(sizes), job.seed, epoch + 1)
            ends = np.cumsum(sizes[shards])
            at = int(np.searchsorted(ends, offset % total, side="right"))
            shard = int(shards[at])
            order = sample_order(int(sizes[shard]), job.seed, (epoch + 1) * len(sizes) + shard)
            rows = order[offset % total - int(ends[at]) :][: min(len(rest), in_epoch - offset)]
            yield shard, rows
            rest = rest[len(rows) :]


def _gathered(parts: Sequence[tuple[Data, Array]]) -> Data:
    """Joins some rows of each shard. Tokenized samples stay on disk."""
    tokenized = [found[rows] for data, rows in parts if (found := samples_of(*data)) is not None]
    if tokenized:
        samples = concatenate(tokenized)
        return samples.x, samples.y
    x, y = (np.concatenate([data[side][rows] for data, rows in parts]) for side in (0, 1))
    return x, y
