"""Text labels map to the same class indices in every file, run and program."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from memory_client import InMemory
from memory_swarm import MemorySwarm
from small_network import SMALL

from p2pnet.client import datasets
from p2pnet.errors import UsageError

pytestmark = pytest.mark.runs_on("virtual asyncio")

FLOWERS = np.array(["iris", "rose", "tulip"])
rng = np.random.default_rng(0)
X = rng.random((12, 6), dtype=np.float32)


def table(path: Path, name: str, labels: list[str]) -> str:
    rows = (",".join([*map(repr, x.tolist()), y]) for x, y in zip(X, labels, strict=False))
    (path / name).write_text("\n".join(["a,b,c,d,e,f,label", *rows]))
    return str(path / name)


class Another(InMemory):
    """Another user's client, on another machine."""

    def __init__(self, swarm: MemorySwarm, path: Path) -> None:
        super().__init__(swarm, path / "another")


async def test_first_training_fixes_the_class_names(tmp_path: Path) -> None:
    first = table(tmp_path, "train.csv", [*FLOWERS] * 4)
    few = table(tmp_path, "few.csv", ["tulip", "iris"])
    wrong = table(tmp_path, "wrong.csv", ["tulip", "daisy"])
    async with MemorySwarm(tmp_path, "abcd") as swarm, InMemory(swarm, tmp_path) as client:
        net = await client.submit(SMALL)
        assert (await net.samples(few))[1].tolist() == [1, 0]  # nothing is trained yet
        assert (await net.samples(first))[1].tolist() == [0, 1, 2] * 4
        await net.train(first)
        async with Another(swarm, tmp_path) as other:
            again = await other.network("small")
            assert await again.classes() == tuple(FLOWERS)
            assert await other.datasets() == []  # stored names are not listed as datasets
            assert (await again.samples(few))[1].tolist() == [2, 0]
            assert (await again.samples((X[:2], FLOWERS[[2, 1]])))[1].tolist() == [2, 1]
            with pytest.raises(UsageError, match="small does not know the label 'daisy'"):
                await again.samples(wrong)
        copy = await net.copy("second")
        assert await copy.classes() == tuple(FLOWERS)
        await net.cancel()
        assert await net.classes() == ()
        assert await copy.classes() == tuple(FLOWERS)


async def test_table_columns_may_be_reordered(tmp_path: Path) -> None:
    first, second, other = (tmp_path / f"{stem}.csv" for stem in ("first", "second", "other"))
    first.write_text("a,b,c,d,e,f,y\n1,2,3,4,5,6,0\n7,8,9,10,11,12,1\n")
    second.write_text("y,F,note,e,d,c,b,a\n0,6,99,5,4,3,2,1\n")
    other.write_text("u,v,w,x1,y1,z1,y\n1,2,3,4,5,6,0\n")
    async with MemorySwarm(tmp_path, "abcd") as swarm, InMemory(swarm, tmp_path) as client:
        net = await client.submit(SMALL)
        await net.train(str(first))
        async with Another(swarm, tmp_path) as program:
            again = await program.network("small")
            assert (await again.samples(str(second)))[0].tolist() == [[1, 2, 3, 4, 5, 6]]
            assert (await again.inputs(str(second))).tolist() == [[1, 2, 3, 4, 5, 6]]
            for read in (again.samples, again.inputs):
                with pytest.raises(UsageError, match="'f' missing"):
                    await read(str(other))
        await client.register_data("second", str(second))
        assert (await net.samples("second"))[0].tolist() == [[1, 2, 3, 4, 5, 6]]


async def test_jobs_and_registered_datasets_use_the_names(tmp_path: Path) -> None:
    first = table(tmp_path, "train.csv", [*FLOWERS] * 4)
    few = table(tmp_path, "few.csv", ["tulip", "iris"])
    async with MemorySwarm(tmp_path, "abcd") as swarm, InMemory(swarm, tmp_path) as client:
        net = await client.submit(SMALL)
        await client.register_data("few", few)
        assert (await client.samples("few"))[1].tolist() == [1, 0]
        await net.begin_job(first, validation="few")
        job = await net.job()
        assert job is not None
        dataset, _ = await datasets.fetch_rows(client.session, job["dataset"], slice(None))
        assert dataset.names.classes == tuple(FLOWERS)
        assert (await net.samples("few"))[1].tolist() == [2, 0]


async def test_labels_that_do_not_fit_the_outputs_are_rejected(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abc") as swarm, InMemory(swarm, tmp_path) as client:
        net = await client.submit(SMALL)
        with pytest.raises(
            UsageError, match="a label 3, but small has 3 outputs, for the labels 0"
        ):
            await net.samples((X, np.arange(12) % 4))
        with pytest.raises(UsageError, match="a label 3, but small has 3 outputs"):
            await net.train((X, np.array(["a", "b", "c", "d"] * 3)))
        numbers = {**SMALL, "name": "numbers", "loss": {"id": "loss", "type": "MSELoss"}}
        net = await client.submit(numbers)
        with pytest.raises(UsageError, match="numbers predicts numbers, but the labels are text"):
            await net.samples((X, FLOWERS[np.arange(12) % 3]))


class Frame:
    """The parts of a pandas DataFrame that the client uses."""

    def __init__(self, **columns: Any) -> None:
        self.columns = list(columns)
        self._values = [[*row] for row in zip(*columns.values(), strict=True)]

    def __array__(self, dtype: Any = None, copy: Any = None) -> Any:
        is_mixed = len({type(value) for value in self._values[0]}) > 1
        return np.array(self._values, object if is_mixed else dtype)


async def test_dataframe_columns_are_matched_by_name(tmp_path: Path) -> None:
    columns = {name: X[:, at].tolist() for at, name in enumerate("abcdef")}
    columns["f"] = [value > 0.5 for value in columns["f"]]
    turned = dict(reversed(columns.items()))
    labels = np.array([*FLOWERS] * 4, object)
    async with MemorySwarm(tmp_path, "abc") as swarm, InMemory(swarm, tmp_path) as client:
        net = await client.submit(SMALL)
        await net.train((Frame(**columns), labels))
        one, other = [await net.samples((Frame(**given), labels)) for given in (columns, turned)]
        assert np.array_equal(one[0], other[0])
        assert one[0][:, :5].tolist() == X[:, :5].tolist()
        assert np.array_equal(await net(Frame(**columns)), await net(Frame(**turned)))
        for wrong, message in (
            ((Frame(**columns | {"b": ["red"] * 12}), labels), "no numbers in the columns 'b'"),
            ((Frame(**columns), np.append(labels[1:], np.nan)), "label 12 is empty"),
            ((X, labels[1:]), "there are 12 samples, but 11 targets"),
        ):
            with pytest.raises(UsageError, match=message):
                await net.samples(wrong)


async def test_held_out_data_may_have_one_class_and_sets_no_names(tmp_path: Path) -> None:
    first = table(tmp_path, "train.csv", [*FLOWERS] * 4)
    tulips = table(tmp_path, "tulips.csv", ["tulip"] * 3)
    other = table(tmp_path, "other.csv", ["tulip", "daisy"])
    async with MemorySwarm(tmp_path, "a") as swarm, InMemory(swarm, tmp_path) as client:
        net = await client.submit(SMALL)
        with pytest.raises(UsageError, match="by number only, so 'tulip' may be any of them"):
            await net.evaluate(tulips)
        await client.register_data("tulips", tulips)
        for train, ref in ((net.train, tulips), (net.begin_job, tulips), (net.begin_job, "tulips")):
            with pytest.raises(UsageError, match="all 3 labels are of one class"):
                await train(ref)
        with pytest.raises(UsageError, match="does not know the label 'daisy'"):
            await net.train(first, validation=other)
        assert await net.classes() == tuple(FLOWERS)
        [row] = await net.train(first, validation=tulips)
        found = await net.evaluate(tulips)
        assert found["loss"] == row["val_loss"]
        assert [sum(counts) for counts in found["confusion"]] == [0, 0, 3]
