"""The output and files of `p2pnet infer`, with a fake network."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock

import numpy as np
import pyarrow as pa
import pytest
from click.testing import CliRunner
from pyarrow import parquet
from safetensors.numpy import save_file

from p2pnet.cli import options
from p2pnet.cli.infer import infer
from p2pnet.client.inference.batched import Chunk, Missing
from p2pnet.errors import UnreachableError, UsageError


class FakeNetwork:
    """Doubles its input, but fails for rows 3 and 4."""

    def __init__(self) -> None:
        spec = SimpleNamespace(shape=(2,), dtype="float32")
        self.graph = SimpleNamespace(
            output="out",
            inputs={"x": spec},
            tensor=lambda ref: spec,
            taken_dtype=lambda name: spec.dtype,
            dtypes_of=lambda name: (),
            class_dim=1,
            name="net",
            tokenizer="",
        )
        self.names = ("cat", "=dog")
        self.lose = True
        self.asked: Any = None

    def who_answers(self) -> str:
        return ""

    def infer(self, x: Any) -> Iterator[Chunk | Missing]:
        self.asked = x
        x = x["x"] if isinstance(x, dict) else x
        yield Chunk(0, 2 * x[:3])
        if self.lose:
            yield Missing(3, 4, "the dog ate it", "fc1", "12D3Koo")
            yield Chunk(5, 2 * x[5:])
        else:
            yield Chunk(3, 2 * x[3:])

    def inputs(self, data: Any, name: str) -> Any:
        nobody: Any = None
        return asyncio.run(data.inputs(nobody, self.graph))

    def classes(self) -> tuple[str, ...]:
        return self.names


@pytest.fixture
def network(monkeypatch: pytest.MonkeyPatch) -> FakeNetwork:
    made = FakeNetwork()

    @contextmanager
    def connect(*where: Any) -> Iterator[Any]:
        yield SimpleNamespace(network=lambda name: made)

    monkeypatch.setattr(options.CommonOptions, "connect", connect)
    return made


def write(path: Path) -> np.ndarray[Any, Any]:
    x = np.arange(12, dtype=np.float32).reshape(6, 2)
    np.save(path, x)
    return x


def run(command: Any, *arguments: str) -> Any:
    return CliRunner().invoke(command, arguments)


def test_available_outputs_are_written_and_missing_ones_listed(
    network: FakeNetwork, tmp_path: Path
) -> None:
    x = write(tmp_path / "x.npy")
    given = ["net", "--input", str(tmp_path / "x.npy"), "--output", str(tmp_path / "y.npy")]
    done = run(infer, *given, "--json")
    assert isinstance(done.exception, UnreachableError)
    assert str(done.exception).startswith("2 of 6 samples have no output")
    output = json.loads(done.stdout)
    assert output["shape"] == [6, 2]
    assert output["missing"] == [
        {"first": 3, "last": 4, "reason": "the dog ate it", "vnode": "fc1", "host": "12D3Koo"}
    ]
    y = np.load(tmp_path / "y.npy")
    assert np.isnan(y[3:5]).all()
    np.testing.assert_array_equal(y[[0, 1, 2, 5]], 2 * x[[0, 1, 2, 5]])
    shown = run(infer, *given, "--overwrite")
    assert "samples 3 to 4 are missing: the dog ate it" in shown.stderr
    assert "4 samples in" in shown.stdout


def test_no_warning_if_nothing_is_missing(network: FakeNetwork, tmp_path: Path) -> None:
    network.lose = False
    x = write(tmp_path / "x.npy")
    files = ["--output", str(tmp_path / "y.npy"), "--input", f"x={tmp_path / 'x.npy'}"]
    done = run(infer, "net", *files, "--json")
    assert done.exit_code == 0, done.exception
    assert sorted(json.loads(done.stdout)) == ["missing", "seconds", "shape"]
    np.testing.assert_array_equal(network.asked["x"], x)
    np.testing.assert_array_equal(np.load(tmp_path / "y.npy"), 2 * x)


def test_input_may_be_a_slice_of_training_data(network: FakeNetwork, tmp_path: Path) -> None:
    network.lose = False
    x = write(tmp_path / "x.npy")
    np.savez(tmp_path / "data.npz", x=x, y=np.arange(len(x)))
    ref, out = f"{tmp_path}/data.npz[2:5]", f"{tmp_path}/y.npy"
    done = run(infer, "net", "--input", ref, "--output", out, "--json")
    assert done.exit_code == 0, done.exception
    np.testing.assert_array_equal(np.load(out), 2 * x[2:5])


@pytest.mark.parametrize("labels", [False, True])
@pytest.mark.parametrize("suffix", ["csv", "npz", "npy", "parquet", "safetensors"])
@pytest.mark.more
def test_every_input_file_format_is_accepted(
    network: FakeNetwork, tmp_path: Path, suffix: str, labels: bool
) -> None:
    network.lose = False
    path = tmp_path / f"data.{suffix}"
    x = write(tmp_path / "data.npy")
    y = np.arange(len(x)) if labels else None
    if suffix == "csv":
        names, rows = (["a", "b"], x) if y is None else (["a", "b", "y"], np.column_stack([x, y]))
        np.savetxt(path, rows, delimiter=",", header=",".join(names), comments="")
    elif suffix == "parquet":
        columns = {"a": x[:, 0], "b": x[:, 1]} | ({} if y is None else {"y": y})
        parquet.write_table(pa.table(columns), path)
    elif suffix == "npz":
        np.savez(path, **({"x": x} if y is None else {"x": x, "y": y}))
    elif suffix == "safetensors":
        save_file({"x": x} if y is None else {"x": x, "y": y}, path)
    out = str(tmp_path / "out.npy")
    done = run(infer, "net", "--input", str(path), "--output", out, "--json")
    assert done.exit_code == 0, done.exception
    np.testing.assert_array_equal(np.load(out), 2 * x)


def test_classes_are_written_by_name(network: FakeNetwork, tmp_path: Path) -> None:
    np.save(tmp_path / "x.npy", np.array([[0, 1], [1, 0], [0, 0], [9, 9], [9, 9]], np.float32))
    given = ["net", "--input", str(tmp_path / "x.npy"), "--output", str(tmp_path / "y.csv")]
    assert isinstance(run(infer, *given).exception, UnreachableError)
    assert "exists already" in str(run(infer, *given).exception)
    given.append("--overwrite")
    assert (tmp_path / "y.csv").read_text().splitlines() == [
        "label,probability", "'=dog,0.8808", "cat,0.8808", "cat,0.5000", ",", ",",
    ]  # fmt: skip
    network.names = ()
    run(infer, *given)
    assert (tmp_path / "y.csv").read_text().splitlines()[1:3] == ["1,0.8808", "0,0.8808"]
    network.graph.class_dim = 0
    run(infer, *given)
    assert (tmp_path / "y.csv").read_text().splitlines()[:3] == ["y0,y1", "0.0,2.0", "2.0,0.0"]
    network.graph.tensor = lambda ref: SimpleNamespace(shape=(2, 2), dtype="float32")
    done = run(infer, *given)
    assert "the outputs of net do not fit in table rows: write them to" in str(done.exception)


def test_output_may_be_a_table(network: FakeNetwork, tmp_path: Path) -> None:
    write(tmp_path / "x.npy")
    given = ["net", "--input", str(tmp_path / "x.npy"), "--output", str(tmp_path / "y.parquet")]
    run(infer, *given)
    rows = parquet.read_table(tmp_path / "y.parquet").to_pylist()
    assert rows[3] == {"label": None, "probability": None}
    assert {row["label"] for row in rows if row["label"]} <= {"cat", "=dog"}


@pytest.mark.parametrize("spelling", ["{}/x.npy", "x={}/x.npy", "{}/./x.npy"])
def test_an_input_is_never_replaced(network: FakeNetwork, tmp_path: Path, spelling: str) -> None:
    x = write(path := tmp_path / "x.npy")
    source = spelling.format(tmp_path)
    done = run(infer, "net", "--input", source, "--output", str(path), "--overwrite")
    assert "is the input" in str(done.exception)
    np.testing.assert_array_equal(np.load(path), x)


@pytest.mark.parametrize("name", ["x.csv", "x.csv[:1]", "x.csv#columns=a,b", "*.csv"])
def test_an_input_table_is_never_replaced(network: FakeNetwork, tmp_path: Path, name: str) -> None:
    (path := tmp_path / "x.csv").write_text("a,b\n1,2\n")
    done = run(infer, "net", "--input", f"{tmp_path}/{name}", "--output", str(path), "--overwrite")
    assert "is the input" in str(done.exception)
    assert path.read_text() == "a,b\n1,2\n"


def test_several_inputs_need_their_names(network: FakeNetwork, tmp_path: Path) -> None:
    write(tmp_path / "x.npy")
    file = str(tmp_path / "x.npy")
    done = run(infer, "net", "--input", file, "--input", file, "--output", f"{tmp_path}/y.npy")
    assert isinstance(done.exception, UsageError)
    assert "NAME=FILE.npy" in str(done.exception)


def test_a_table_goes_to_the_model_that_chat_would_use(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    client = MagicMock()
    client.__enter__.return_value = client
    monkeypatch.setattr(options.CommonOptions, "connect", lambda _: client)
    model = client.chat_model.return_value
    model.who_answers.return_value = "It runs here."
    model.infer_table.return_value = {
        "rows": 3, "seconds": 1.0, "added": ["reply"], "resumed": 0, "empty": 0, "cut_off": 1,
        "too_long": 1, "missing": [{"place": "a.csv, line 3"}],
    }  # fmt: skip
    done = run(infer, "club", "--input", "a.csv", "--output", str(tmp_path / "b.xlsx"), "--local")
    client.chat_model.assert_called_once_with("club", local=True)
    assert "It runs here." in done.stderr
    assert "cut off in 1 row: raise --reply-length" in done.stdout
    assert "shorten a.csv, line 3." in str(done.exception)
