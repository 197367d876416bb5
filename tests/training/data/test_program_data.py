"""A torch Dataset or DataLoader works wherever arrays do, in bounded memory."""

from __future__ import annotations

import itertools
import sqlite3
import tracemalloc
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from job_swarm import FedSwarm, ended
from memory_client import InMemory
from memory_swarm import MemorySwarm
from small_network import SMALL, batch
from torch.utils.data import (
    ConcatDataset,
    DataLoader,
    Dataset,
    IterableDataset,
    SubsetRandomSampler,
    TensorDataset,
    WeightedRandomSampler,
)

from p2pnet.api.portal import Portal
from p2pnet.base.asyncio_thread import AsyncioThread
from p2pnet.data.arrays import fit_inputs
from p2pnet.data.shards import encode_shards, part_samples
from p2pnet.errors import ResourceError, UsageError
from p2pnet.training.data import program_data
from p2pnet.training.data.intake import recognize, whole_dataset

pytestmark = pytest.mark.runs_on("virtual asyncio")

X, Y = (np.concatenate(parts)[:45] for parts in zip(*map(batch, range(1, 16)), strict=True))
PAIRS = TensorDataset(torch.from_numpy(X), torch.from_numpy(Y))


class Computed(Dataset[Any]):
    """Its samples are the values of a function."""

    def __init__(self, sample: Any, length: int = len(X)) -> None:
        self.sample, self.length = sample, length

    def __len__(self) -> int:
        return self.length

    def __getitem__(self, place: int) -> Any:
        return self.sample(place)


class Stream(IterableDataset[Any]):
    """Iterates over what a function returns."""

    def __init__(self, samples: Any = lambda: zip(X, Y, strict=True)) -> None:
        self.samples = samples

    def __iter__(self) -> Iterator[Any]:
        return iter(self.samples())


class SizedStream(Stream):
    def __len__(self) -> int:
        return len(X)


async def stored(given: Any) -> tuple[Any, Any]:
    """The arrays that peers would store."""
    arrays = (await whole_dataset(await recognize(given), "test")).arrays
    assert arrays is not None
    return arrays


FORMS = {
    "tensors": lambda: PAIRS,
    "python numbers": lambda: Computed(lambda at: (X[at].tolist(), int(Y[at]))),
    "stream": Stream,
    "stream with a length": SizedStream,
    "one-shot stream": lambda: Stream(lambda once=zip(X, Y, strict=True): once),  # noqa: B008
    "shuffling loader": lambda: DataLoader(PAIRS, 8, shuffle=True, drop_last=True),
    "loader of a stream": lambda: DataLoader(Stream(), 8, drop_last=True),
    "loader of a subset": lambda: DataLoader(
        ConcatDataset([PAIRS] * 2), 8, sampler=SubsetRandomSampler(range(len(X)))
    ),
}


@pytest.mark.parametrize("form", FORMS)
async def test_each_form_is_stored_as_its_arrays_are(form: str) -> None:
    x, y = await stored(FORMS[form]())
    assert (x.dtype, y.dtype) == (np.float32, np.int64)
    assert np.array_equal(x, X)
    assert np.array_equal(y, Y)


@pytest.mark.medium
@pytest.mark.parametrize("rounds", [{}, {"rounds": {"steps": 2}}], ids=["job", "rounds"])
async def test_jobs_and_rounds_train_as_on_arrays(tmp_path: Path, rounds: dict[str, Any]) -> None:
    labels = np.array(["ant", "bee", "cat"])[Y]
    named = Computed(lambda at: (X[at], str(labels[at])))
    given = {
        "arrays": ((X, labels), {"batch_size": 8}),
        "dataset": (named, {"batch_size": 8}),
        "loader": (DataLoader(named, 8, shuffle=True), {}),
    }
    spec = {key: value for key, value in SMALL.items() if key != "cut_every"}
    async with FedSwarm(tmp_path, "a") as swarm, InMemory(swarm, tmp_path) as client:
        results = []
        for name, (data, options) in given.items():
            net = await client.submit({**spec, **rounds, "name": name})
            if rounds:
                await net.train(data, validation=data, **options)
            else:
                await net.begin_job(data, validation=data, **options)
                assert (await ended(net))["state"] == "done"
            assert await net.classes() == ("ant", "bee", "cat")
            score = await net.evaluate(data)
            results.append((await net.digest(), score["step"], score["loss"]))
        assert results[0][1] > 0
        assert results == results[:1] * 3

        await client.register_data("pairs", PAIRS)
        assert all(map(np.array_equal, await client.samples("pairs"), (X, Y)))


async def test_random_augmentation_is_stored_only_if_the_user_draws_it(tmp_path: Path) -> None:
    rng = np.random.default_rng(0)
    flipped = Computed(lambda at: (-X[at] if rng.random() < 0.2 else X[at], Y[at]))
    drawn = torch.Generator().manual_seed(0)
    weighted = DataLoader(PAIRS, 8, sampler=WeightedRandomSampler([1] * 45, 45, generator=drawn))
    async with MemorySwarm(tmp_path, "a") as swarm, InMemory(swarm, tmp_path) as client:
        net = await client.submit(SMALL)
        for data in (flipped, DataLoader(flipped, 8), weighted):
            with pytest.raises(UsageError, match=r"random augmentation.*client\.samples\(data\)"):
                await net.begin_job(data)
            with pytest.raises(UsageError, match="random augmentation"):
                await client.register_data("flipped", data)
        draws = await client.samples(ConcatDataset([flipped] * 3))
        assert (await client.register_data("flipped", draws))["samples"] == 3 * len(X)
        assert await net.train(flipped, validation=flipped)
        assert await net.train(SizedStream())


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (Computed(lambda at: X[at]), r"is a ndarray, not a pair \(x, y\)"),
        (Computed(lambda at: (X[0, : 6 - (at == 3)], 0)), r"differ in shape, \[6\] and \[5\]"),
        (Computed(lambda at: (X[0, : 6 - at // 32], 0)), r"differ in shape, \[6\] and \[5\]"),
        (Computed(lambda at: (X[0], 0.5 if at > 40 else 1)), "int64 in the first .* float32"),
        (Computed(lambda at: (X[0] * (np.nan if at == 40 else 1), 0)), "first in sample 40"),
        (Computed(lambda at: ("a text", 0)), "but needs numbers"),
        (Computed(lambda at: ({"a": X[at], "b": X[at]}, 0)), "a stored dataset has one input"),
        (DataLoader(Computed(lambda at: ((X[at], X[at]), 0)), 2), "a stored dataset has one input"),
        (Computed(None, 0), "has no samples"),
        (Stream(lambda: itertools.repeat((X[0], 0))), "has not ended after 992 samples"),
    ],
)
async def test_invalid_data_is_refused_with_the_cause(
    data: Any, message: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(program_data, "STREAM_SAMPLES_MAX", 1000)
    with pytest.raises(UsageError, match=message):
        await stored(data)


async def test_reading_stops_before_the_disk_is_full(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(free=1 << 20))
    with pytest.raises(ResourceError, match="make room"):
        await stored(Computed(lambda at: (np.zeros(1 << 16, np.float32), at)))


@pytest.mark.medium
@pytest.mark.parametrize("dtype", ["float32", "int64"])
async def test_memory_does_not_grow_with_the_dataset(dtype: str) -> None:
    async def peak_bytes(samples: int) -> int:
        tracemalloc.start()
        try:
            x, y = await stored(Computed(lambda at: (np.full(4096, at % 200, dtype), at), samples))
            assert fit_inputs(x, (4096,), "float32")[-1, 0] == (samples - 1) % 200
            assert all(encode_shards(x, y, part_samples(x, y, 256, 64 << 20)))
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    assert await peak_bytes(6400) < await peak_bytes(3200) + (1 << 20)  # of 50 MiB or more


def test_a_blocking_program_reads_its_dataset_in_its_own_thread() -> None:
    with closing(sqlite3.connect(":memory:")) as database, AsyncioThread() as thread:
        rows = Computed(lambda at: ([*database.execute("select ?", [at]).fetchone()], at), 5)
        assert Portal(thread).run(stored, rows)[0].tolist() == [[0], [1], [2], [3], [4]]
