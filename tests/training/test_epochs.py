"""The forms of data that `train` accepts, and its errors for others."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any, ClassVar
from unittest.mock import AsyncMock

import numpy as np
import pyarrow as pa
import pytest
import torch
from memory_client import InMemory
from memory_swarm import MemorySwarm
from pyarrow import parquet
from small_network import SMALL, batch
from torch.utils.data import DataLoader, Dataset, IterableDataset, TensorDataset

from p2pnet.data.batching import batching_of
from p2pnet.data.datasets import batches, sample_order
from p2pnet.errors import SpecError, UsageError
from p2pnet.graph.spec import load_spec
from p2pnet.training.data.intake import recognize
from p2pnet.training.data.network_data import NetworkData
from p2pnet.training.epochs import Epochs, epochs_of

X, Y = (np.concatenate(parts) for parts in zip(*map(batch, range(1, 12)), strict=True))
GRAPH = load_spec(SMALL)
SMALLEST = batching_of(GRAPH).smallest_batch(8)


class Stream(IterableDataset[Any]):
    """An iterable-style dataset."""

    def __iter__(self) -> Any:
        return iter(zip(X, Y, strict=True))


class Named(Dataset[Any]):
    """A dataset whose samples are dicts."""

    def __len__(self) -> int:
        return 3

    def __getitem__(self, place: int) -> Any:
        return {"x": X[place], "y": Y[place]}


async def by_epoch(given: Any, epochs: int, size: int | None = None) -> Epochs:
    network: Any = SimpleNamespace(graph=AsyncMock(return_value=GRAPH))
    return (await epochs_of(NetworkData(network), await recognize(given), epochs, size)).of


@pytest.mark.runs_on("asyncio")
async def test_samples_need_targets() -> None:
    for alone in (X, torch.from_numpy(X), None):
        with pytest.raises(UsageError, match=r"has no targets: pass samples and"):
            await by_epoch(alone, 1)


@pytest.mark.runs_on("asyncio")
async def test_a_dataset_is_divided_into_batches() -> None:
    dataset = TensorDataset(torch.from_numpy(X), torch.from_numpy(Y))
    of = await by_epoch(dataset, 2, 8)
    for epoch in (1, 2):
        expected = list(batches(X, Y, 8, 0, epoch, smallest=SMALLEST))
        found: Any = list(of(epoch))  # type: ignore[arg-type]
        assert len(found) == len(expected)
        for (x, y), (its_x, its_y) in zip(found, expected, strict=True):
            assert np.array_equal(x, its_x)
            assert np.array_equal(y, its_y)
    streamed: Any = list((await by_epoch(Stream(), 2, 8))(1))  # type: ignore[arg-type]
    whole = len(X) - len(X) % 8 if len(X) % 8 < SMALLEST else len(X)
    assert np.array_equal(np.concatenate([x for x, _ in streamed]), X[:whole])
    with pytest.raises(UsageError, match=r"is a dict, not a pair \(x, y\)"):
        list((await by_epoch(Named(), 1, 8))(1))  # type: ignore[arg-type]


class ClassLabel:
    """A stand-in for Hugging Face's class."""

    names = ("cat", "dog", "owl")


class Table:
    """A minimal stand-in for `datasets.Dataset`."""

    __module__ = "datasets.arrow_dataset"
    features: ClassVar[dict[str, Any]] = {"label": ClassLabel()}

    def to_parquet(self, file: Any) -> None:
        columns = {f"x{at}": X[:, at] for at in range(X.shape[1])}
        parquet.write_table(pa.table(columns | {"label": Y}), file)


@pytest.mark.runs_on("virtual asyncio")
async def test_hugging_face_dataset_trains_a_network(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "ab") as swarm, InMemory(swarm, tmp_path) as client:
        net = await client.submit(SMALL)
        await net.train(Table())
        assert await net.classes() == ClassLabel.names
        assert (await net.evaluate(Table()))["samples"] == len(X)
        other = await client.submit({**SMALL, "name": "other"})
        await other.train((X, Y))
        assert await net.digest() == await other.digest()


@pytest.mark.runs_on("asyncio")
async def test_one_shot_iterator_is_refused_for_several_epochs() -> None:
    once = (batch(step) for step in (1, 2))
    with pytest.raises(UsageError, match="a generator can be read only once, but there are 2"):
        await by_epoch(once, 2)
    assert len(list((await by_epoch(once, 1))(1))) == 2  # type: ignore[arg-type]
    loader = DataLoader(TensorDataset(torch.from_numpy(X), torch.from_numpy(Y)), 8)
    assert (await by_epoch(loader, 2))(2) is loader


@pytest.mark.runs_on("virtual asyncio")
@pytest.mark.more
async def test_samples_and_targets_train_a_network(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abc") as swarm, InMemory(swarm, tmp_path) as client:
        digests = []
        for number, given in enumerate(
            [
                lambda epoch: batches(X, Y, 32, 0, epoch),
                (X, Y),
                (X.astype(np.float64), Y.tolist()),
                TensorDataset(torch.from_numpy(X), torch.from_numpy(Y)),
            ]
        ):
            net = await client.submit({**SMALL, "name": f"net{number}"})
            rows = await net.train(given, epochs=2)  # type: ignore[arg-type]
            assert [row["epoch"] for row in rows] == [1, 2]
            digests.append(await net.digest())
        assert len(set(digests)) == 1


TWO = {
    **SMALL,
    "name": "two",
    "inputs": {"words": {"shape": [4], "dtype": "int64"}, "facts": {"shape": [2]}},
    "nodes": [
        {"id": "known", "type": "Embedding", "inputs": ["words"],
         "config": {"num_embeddings": 9, "embedding_dim": 3}},
        {"id": "mean", "type": "Mean", "config": {"dim": 1}},
        {"id": "both", "type": "Concat", "inputs": ["mean", "facts"]},
        {"id": "out", "type": "Linear", "config": {"in_features": 5, "out_features": 3}},
    ],
}  # fmt: skip


class Pairs(Dataset[Any]):
    """A torch dataset with two inputs."""

    def __init__(self, words: Any, facts: Any, y: Any, *, by_name: bool) -> None:
        self.parts, self.by_name = (words, facts, y), by_name

    def __len__(self) -> int:
        return len(self.parts[2])

    def __getitem__(self, place: int) -> Any:
        words, facts, y = (torch.from_numpy(array)[place] for array in self.parts)
        return ({"words": words, "facts": facts} if self.by_name else (facts, words)), y


@pytest.mark.runs_on("virtual asyncio")
@pytest.mark.more
async def test_all_forms_of_data_may_have_several_inputs(tmp_path: Path) -> None:
    rng = np.random.default_rng(0)
    words, facts = rng.integers(0, 9, (24, 4)), rng.normal(size=(24, 2)).astype(np.float32)
    y = rng.integers(0, 3, 24)
    whole = ({"words": words, "facts": facts}, y)
    by_name, in_order = (Pairs(words, facts, y, by_name=flag) for flag in (True, False))
    given: dict[str, Any] = {
        "whole": whole,
        "tuple": ((facts, words), y),
        "dataset": by_name,
        "tuples": in_order,
        "text": (whole[0], np.array(["a", "b", "c"])[y]),
        "loader": lambda epoch: DataLoader(in_order, 8, sampler=sample_order(24, 0, epoch)),
    }
    async with MemorySwarm(tmp_path, "abc") as swarm, InMemory(swarm, tmp_path) as client:
        digests = set()
        for name, data in given.items():
            net = await client.submit(TWO | {"name": name})
            size = {} if name == "loader" else {"batch_size": 8}
            rows = await net.train(data, validation=by_name, **size)
            score = await net.evaluate(whole)
            assert rows[-1]["val_loss"] == pytest.approx(score["loss"])
            digests.add((await net.state_dict())["out.weight"].numpy().tobytes())
        assert len(digests) == 1
        with pytest.raises(UsageError, match=r"24 targets, but other numbers of .*'facts'"):
            await net.train(({"words": words, "facts": facts[1:]}, y))
        with pytest.raises(UsageError, match=r"a pair \(x, y\), not a tuple of 3: with several"):
            await net.train([(words, facts, y)])
        with pytest.raises(UsageError, match="a stored dataset has one input"):
            await net.begin_job(whole)  # type: ignore[arg-type]
        with pytest.raises(UsageError, match="training has no option 'amp': it has epochs, lr, "):
            await net.train(whole, amp=True)  # type: ignore[call-arg]
        with pytest.raises(SpecError, match="not a Pairs: for others train an epoch at a time"):
            await net.train(whole, schedule=by_name)  # type: ignore[arg-type]
