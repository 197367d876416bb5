"""Reads a program's torch Dataset, DataLoader or other batches into arrays on disk.

Only a batch at a time is in memory. Does not import torch.
"""

from __future__ import annotations

import hashlib
import sys
from collections.abc import AsyncIterable, Iterable, Iterator, Mapping
from contextlib import closing
from itertools import islice
from typing import Any

import numpy as np

from p2pnet.base.tasks import cancellable, check_cancelled
from p2pnet.base.units import format_size
from p2pnet.base.waits import working
from p2pnet.data.arrays import Array, as_numbers
from p2pnet.data.disk_arrays import SLICE_BYTES, ArrayWriter, check_space
from p2pnet.data.labels import labels_as_text
from p2pnet.errors import UsageError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.settings import TARGET
from p2pnet.records.datasets import PART_BYTES_MAX, PARTS_MAX
from p2pnet.training.batches import as_array, as_pair, inputs_by_name, joined
from p2pnet.training.program import PROGRAM

READ_BATCH_SIZE = 32
REREAD_SAMPLES = 256  # finds an augmentation that changes 2 % of the samples 99 times in 100
# Data without a length may never end.
STREAM_SAMPLES_MAX = 10_000_000
STREAM_BYTES_MAX = PARTS_MAX * PART_BYTES_MAX


def is_torch(given: object, class_name: str) -> bool:
    """Whether it is an instance of that class of `torch.utils.data`."""
    module = sys.modules.get("torch.utils.data")
    return module is not None and isinstance(given, getattr(module, class_name))


def length_of(given: Any) -> int:
    """Like `len`, but 0 for a stream, or a DataLoader over one."""
    try:
        return len(given)
    except TypeError:
        return 0


def dataset_batches(
    dataset: Any, size: int, order: Iterable[int] | None = None, smallest: int = 1
) -> Iterator[tuple[Any, Array]]:
    """Batches a Dataset's samples, in `order` if it has indices. See `data.datasets.batches`."""
    if is_torch(dataset, "IterableDataset") or not hasattr(dataset, "__len__"):
        samples = iter(dataset)
    else:
        samples = (dataset[place] for place in (range(len(dataset)) if order is None else order))
    while len(batch := list(islice(samples, size))) >= max(1, smallest):
        yield _stacked(batch)
        if len(batch) < size:
            return


def _stacked(samples: list[Any]) -> tuple[Any, Array]:
    for sample in samples:
        if not isinstance(sample, tuple | list) or len(sample) != 2:
            raise UsageError(
                f"a sample of the dataset is a {type(sample).__name__}, not a pair (x, y): with "
                "several inputs, x is a dict by name"
            )
    xs, ys = zip(*samples, strict=True)
    return joined(_stack, xs), joined(_stack, ys)


def _stack(arrays: list[Array]) -> Array:
    for array in arrays:
        _check_shape(arrays[0].shape, array.shape)
    return np.stack(arrays)


def _check_shape(first: tuple[int, ...], shape: tuple[int, ...]) -> None:
    if shape != first:
        raise UsageError(
            f"the samples differ in shape, {list(first)} and {list(shape)}: pad or resize all to "
            "one shape"
        )


def _in_order(loader: Any) -> Any:
    """A DataLoader with the same workers and `collate_fn`, which neither shuffles nor drops.

    So equal data is stored under one id, by which a job is resumed and audited.
    """
    torch_data, sampler = sys.modules["torch.utils.data"], loader.sampler
    if type(loader) is not torch_data.DataLoader or not loader.batch_size:
        return loader  # its batches are its own
    if is_torch(loader.dataset, "IterableDataset"):
        sampler = None
    elif type(sampler) is torch_data.SubsetRandomSampler:
        sampler = list(sampler.indices)
    elif type(sampler) is torch_data.RandomSampler and not sampler.replacement:
        sampler = None if len(sampler) == len(loader.dataset) else sampler
    kept = "num_workers collate_fn timeout worker_init_fn multiprocessing_context prefetch_factor"
    options = {name: getattr(loader, name) for name in kept.split()}
    return torch_data.DataLoader(loader.dataset, loader.batch_size, sampler=sampler, **options)


async def read_batches(
    given: Any, graph: CompiledGraph | None, *, must_repeat: bool = False
) -> tuple[Any, Array]:
    """Returns all samples and targets of a Dataset or of batches; several inputs as a dict.

    Args:
        graph: of the network that they are for, if that is known.
        must_repeat: peers will train on them in every epoch, instead of on `given`.

    Raises:
        UsageError: they are invalid or endless; or with `must_repeat`, a second pass differs.
        ResourceError: there is not enough space on this disk.
    """
    program, is_dataset = PROGRAM.get(), is_torch(given, "Dataset")
    given = _in_order(given) if is_torch(given, "DataLoader") else given

    def batches() -> Iterable[Any]:
        return dataset_batches(given, READ_BATCH_SIZE) if is_dataset else given

    def read() -> None:
        for batch in batches():
            check_cancelled()
            add(batch)

    def add(batch: Any) -> None:
        samples.add(batch)
        if length:
            work.count(samples.count if is_dataset else samples.batches, length)

    length = length_of(given)
    with (
        closing(_SampleWriter(graph, bool(length))) as samples,
        working("reading the data") as work,
    ):
        if isinstance(given, AsyncIterable):
            async for batch in program.iterate(batches):  # type: ignore[union-attr]
                add(batch)
        else:
            await program.run_blocking(read)
        columns = samples.finish()
        if must_repeat and not isinstance(given, AsyncIterable | list | tuple):
            again = await program.run_blocking(lambda: samples.first_digests(batches()))
            await cancellable(_check_contains, columns, again)
    y = columns.pop(TARGET)
    return columns if len(columns) > 1 else next(iter(columns.values())), y


class _SampleWriter:
    """Appends batches to a file for each input, and one for the targets."""

    def __init__(self, graph: CompiledGraph | None, has_length: bool) -> None:
        self.count = self.batches = 0
        self._graph, self._has_length = graph, has_length
        self._writers: dict[str, ArrayWriter] = {}
        self._labels: list[str] = []  # if the targets are text
        self._size_bytes = self._checked_bytes = 0

    def add(self, batch: Any) -> None:
        columns = self._columns(batch, self.count)
        size = len(columns[TARGET])
        self._check_limits(size, sum(array.nbytes for array in columns.values()))
        if self._labels or (not self.count and columns[TARGET].dtype.kind == "U"):
            self._labels += map(sys.intern, map(str, columns.pop(TARGET)))
        for name, array in columns.items():
            if name not in self._writers:
                self._writers[name] = ArrayWriter(array.dtype, array.shape[1:])
            _check_shape((writer := self._writers[name]).shape, array.shape[1:])
            if not np.can_cast(array.dtype, writer.dtype):
                raise UsageError(
                    f"{name} is {writer.dtype} in the first samples, but {array.dtype} in later "
                    "ones: give all samples one dtype"
                )
            writer.append(array)
        self.count, self.batches = self.count + size, self.batches + 1

    def _columns(self, batch: Any, first: int) -> dict[str, Array]:
        """A batch's arrays by name, as they are stored."""
        x, y = as_pair(batch)
        has_arrays = isinstance(x, tuple | list) and all(hasattr(part, "shape") for part in x)
        if self._graph is not None:
            columns = inputs_by_name(self._graph, x)
        elif has_arrays or isinstance(x, Mapping):
            raise UsageError(
                "a stored dataset has one input: train a network with several inputs by `train`, "
                "while this program runs"
            )
        else:
            columns = {"x": as_array(x)}
        columns[TARGET] = y = as_array(y)
        for name, array in columns.items():
            if not array.ndim or array.shape[:1] != y.shape[:1]:
                raise UsageError(
                    f"a batch has {name} of {list(array.shape)} and targets of {list(y.shape)}: "
                    "both need the samples first, and equally many"
                )
            if name == TARGET and y.dtype.kind in "OUS" and y.ndim == 1:
                columns[name] = np.asarray(labels_as_text(y), str)
            elif array.dtype.kind not in "iub":  # integers keep their width
                columns[name] = as_numbers("the data", name, array, first)
        return columns

    def _check_limits(self, count: int, size_bytes: int) -> None:
        self._size_bytes += size_bytes
        is_long = self.count + count > STREAM_SAMPLES_MAX or self._size_bytes > STREAM_BYTES_MAX
        if is_long and not self._has_length:
            raise UsageError(
                f"the data has not ended after {self.count:,} samples "
                f"({format_size(self._size_bytes)}), but all of it is read before it is used: "
                "make it end, or if it does, give it a __len__"
            )
        if self._size_bytes > self._checked_bytes + SLICE_BYTES:
            check_space(size_bytes + 16 * SLICE_BYTES)  # other programs need the disk too
            self._checked_bytes = self._size_bytes

    def finish(self) -> dict[str, Array]:
        """Returns the arrays by name."""
        if not self.count:
            raise UsageError("the data has no samples")
        columns = {name: writer.finish() for name, writer in self._writers.items()}
        return columns | ({TARGET: np.array(self._labels, object)} if self._labels else {})

    def first_digests(self, batches: Iterable[Any]) -> set[bytes]:
        """The digests of the first samples of another pass over the data."""
        return set(islice(self._digests(batches), REREAD_SAMPLES))

    def _digests(self, batches: Iterable[Any]) -> Iterator[bytes]:
        for batch in batches:
            columns = self._columns(batch, 0)
            for name, writer in self._writers.items():
                columns[name] = columns[name].astype(writer.dtype, copy=False)
            yield from _row_digests(columns)

    def close(self) -> None:
        for writer in self._writers.values():
            writer.close()


def _row_digests(columns: Mapping[str, Array]) -> Iterator[bytes]:
    for row in zip(*(columns[name] for name in sorted(columns)), strict=True):
        parts = (each.encode() if isinstance(each, str) else each.tobytes() for each in row)
        yield hashlib.blake2b(b"".join(parts), digest_size=16).digest()


def _check_contains(columns: Mapping[str, Array], digests: set[bytes]) -> None:
    """Raises UsageError unless these samples are among the stored ones, in any order."""
    for digest in _row_digests(columns):
        digests.discard(digest)
        if not digests:
            return
        check_cancelled()
    raise UsageError(
        "the data gives other samples each time it is read, as with random augmentation, but peers "
        "store it once, and would train on that one draw in every epoch: pass "
        "`client.samples(data)` to accept that, or `client.samples(ConcatDataset([dataset] * 10))` "
        "for ten draws; only `train` without a job or rounds draws anew"
    )
