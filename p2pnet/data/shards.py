"""Splits a dataset into shards that peers can store, and reassembles it."""

from __future__ import annotations

import asyncio
import json
import math
from collections.abc import Awaitable, Callable, Iterator, Sequence
from typing import Any

import numpy as np

from p2pnet.base.safetensors_header import parse_header
from p2pnet.base.tasks import all_of, for_each
from p2pnet.data import token_shards
from p2pnet.data.arrays import Array, Samples
from p2pnet.data.disk_arrays import check_space, on_disk
from p2pnet.data.labels import NAMELESS, Names, names_from_json
from p2pnet.data.token_samples import TokenSamples, TokenWriter
from p2pnet.errors import ForgedError, ResourceError, UsageError
from p2pnet.v1 import records_pb2

NAMES_BYTES_MAX = 1 << 20
FETCHED_AT_ONCE = 4
PART_BYTES = 4 << 20  # cheap to resend; larger only if there would be too many shards


def part_samples(x: Array, y: Array, parts_max: int, part_bytes_max: int) -> int:
    """Returns the number of samples per shard. Raises UsageError if the dataset is too large."""
    sample_bytes = max(1, sum(_stored_dtype(array).itemsize * array[:1].size for array in (x, y)))
    samples = max(PART_BYTES // sample_bytes, -(-len(x) // parts_max), 1)
    if samples * sample_bytes > part_bytes_max:
        limit = parts_max * part_bytes_max >> 30
        raise UsageError(f"peers store datasets of up to {limit} GiB: register it in pieces")
    return min(samples, len(x))


def encode_shards(x: Array, y: Array, samples: int, names: Names = NAMELESS) -> Iterator[bytes]:
    """Yields the shards in order: safetensors of x and y, with the class and column names.

    Raises:
        UsageError: there are too many names.
    """
    from safetensors.numpy import save

    dtypes = {"x": _stored_dtype(x), "y": _stored_dtype(y)}
    # One metadata key: safetensors writes several in random order, and equal data needs equal
    # bytes.
    about = None if names == NAMELESS else {"names": json.dumps(names.to_json())}
    if about and len(about["names"]) > NAMES_BYTES_MAX:
        raise UsageError(
            f"the labels are {len(names.classes)} different texts: is that the right column?"
        )
    for start in range(0, len(x), samples):
        part = {"x": x[start : start + samples], "y": y[start : start + samples]}
        yield save({name: np.ascontiguousarray(part[name], dtypes[name]) for name in part}, about)


def _stored_dtype(array: Array) -> np.dtype[Any]:
    """uint8 for integers that fit, so that tokens and labels take an eighth of the space."""
    is_small = array.dtype.kind == "i" and len(array) and array.min() >= 0 and array.max() < 256
    return np.dtype(np.uint8) if is_small else array.dtype


class DiskDataset:
    """Samples `x` and targets `y` in memory-mapped temporary files, so that they may exceed RAM.

    `names` has the class and column names as soon as one shard was added.

    Args:
        columns: dtype and shape of one sample, for `x` and `y`.
    """

    def __init__(self, samples: int, columns: Sequence[tuple[str, tuple[int, ...]]]) -> None:
        """Raises ResourceError if there is not enough space."""
        self.names = Names()
        try:
            sizes = (np.dtype(dtype).itemsize * math.prod(shape) for dtype, shape in columns)
            check_space(samples * sum(sizes))
            self.x, self.y = (on_disk(dtype, (samples, *shape)) for dtype, shape in columns)
        except (OSError, ValueError) as error:
            raise ResourceError(f"there is no space for the training data: {error}") from None

    def put(self, start: int, samples: int, part: bytes) -> None:
        """Adds the shard that starts at sample `start`. Raises ForgedError if it is invalid."""
        from safetensors import SafetensorError
        from safetensors.numpy import load

        try:
            found = load(part)
            for name, array in (("x", self.x), ("y", self.y)):
                if found[name].shape != (samples, *array.shape[1:]):
                    raise ValueError(f"{name} has the shape {found[name].shape}")
                array[start : start + samples] = found[name]
            self.names = names_from_json(json.loads(parse_header(part).metadata.get("names", "{}")))
        except (SafetensorError, KeyError, ValueError) as error:
            raise ForgedError(
                f"a shard does not match its dataset's description: {error}"
            ) from None


async def assemble(
    about: records_pb2.Dataset, shards: range, fetch: Callable[[int], Awaitable[bytes]]
) -> Samples:
    """Assembles consecutive shards of a dataset, which `fetch` returns by number, on disk.

    Tokenized samples are returned as views, and are in their original order if all are fetched.

    Raises:
        ForgedError: a shard does not match the dataset's description.
        ResourceError: there is not enough space on this disk.
    """
    if token_shards.holds_tokens(about):
        return await _assemble_tokens(about, shards, fetch)
    columns = [(column.dtype, tuple(map(int, column.shape))) for column in about.columns]
    in_shard = int(about.shard_samples)
    first, end = shards.start * in_shard, min(shards.stop * in_shard, int(about.samples))
    data = await asyncio.to_thread(DiskDataset, end - first, columns)

    async def add(number: int) -> None:
        start = number * in_shard
        shard = await fetch(number)
        await asyncio.to_thread(data.put, start - first, min(in_shard, end - start), shard)

    await for_each(shards, add, FETCHED_AT_ONCE)
    return Samples(data.x, data.y, data.names)


async def _assemble_tokens(
    about: records_pb2.Dataset, shards: range, fetch: Callable[[int], Awaitable[bytes]]
) -> Samples:
    writer = TokenWriter(about.tokens.top + 1)

    def write(number: int, shard: bytes) -> None:
        for sample in token_shards.decode_shard(about, number, shard):
            writer.add(*sample)

    async def get(number: int) -> bytes:
        return await fetch(number)

    for first in range(0, len(shards), FETCHED_AT_ONCE):
        numbers = shards[first : first + FETCHED_AT_ONCE]
        for number, shard in zip(numbers, await all_of(map(get, numbers)), strict=True):
            await asyncio.to_thread(write, number, shard)
    found: TokenSamples = await asyncio.to_thread(writer.finish)
    if len(shards) == len(about.shards):
        found = token_shards.in_original_order(found, len(shards))
    return Samples(found.x, found.y)
