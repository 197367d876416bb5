"""A language model trains on one split of a dataset, and on any column of texts."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
import zstandard
from click.testing import CliRunner
from corpus_session import OWNER, PACKED, WINDOWED, samples
from corpus_session import session as session
from mock_hub import MockHub
from mock_hub import mock_hub as mock_hub
from pyarrow import parquet
from scripted_model import config, tokenizer_files

from p2pnet.cli import cli
from p2pnet.errors import NotFoundError, UsageError
from p2pnet.training.data.training_data import TrainingData


@pytest.fixture
def published(mock_hub: MockHub) -> MockHub:
    row = '{{"prompt": "Q", "completion": "{}"}}'
    mock_hub.push("ann/set", {f"{name}.jsonl": row.format(name) for name in ("train", "test")})
    return mock_hub


def targets(session: Any, ref: Any, graph: Any = PACKED, **options: Any) -> list[bytes]:
    rows = samples(session, ref, graph, **options)[1]
    return sorted(bytes(token for token in row if token >= 0) for row in rows)


@pytest.mark.usefixtures("published")
@pytest.mark.parametrize("ref", ["ann/set", "hf://datasets/ann/set[:100%]", ["ann/set#weight=1"]])
def test_training_and_validation_get_their_own_splits(session: Any, ref: Any) -> None:
    assert targets(session, ref) == [b"train"]
    assert targets(session, ref, held_out=True) == [b"test"]


def test_a_stored_dataset_keeps_a_name_that_the_hub_has_too(
    session: Any, published: MockHub
) -> None:
    dataset = asyncio.run(TrainingData("ann/set#split=test").register(session, OWNER, "ann/set"))
    assert dataset.about.sources[0].reference == "set#split=test"
    published.refusals = [(500, {}, b"")]
    assert targets(session, "ann/set") == [b"test"]
    assert published.refusals.pop()
    with pytest.raises(NotFoundError, match="no peer stores ann/sat, and there is no"):
        targets(session, "ann/sat")


@pytest.mark.usefixtures("published", "session")
def test_preview_needs_no_node() -> None:
    Path("model").mkdir()
    for name, text in {**tokenizer_files(), "config.json": json.dumps(config())}.items():
        Path("model", name).write_text(text)
    result = CliRunner().invoke(cli, ["data", "preview", "./model", "ann/set", "--data-dir", "no"])
    assert "hf://datasets/ann/set/train.jsonl:1:" in result.output
    assert "1 record, 1 sample" in result.output


@pytest.mark.parametrize("prefix", ["", "text:"])
@pytest.mark.parametrize("name", ["a.parquet", "a.jsonl.zstd", "a.json", "a.csv"])
def test_any_column_can_be_the_text(session: Any, prefix: str, name: str) -> None:
    row = {"text": "other", "content": "def f(): 1", "label": 1}
    parquet.write_table(pa.Table.from_pylist([row]), "a.parquet")
    Path("a.jsonl.zstd").write_bytes(zstandard.compress(json.dumps(row).encode()))
    Path("a.json").write_text(json.dumps([row]))
    Path("a.csv").write_text("text,content,label\nother,def f(): 1,1\n")
    assert targets(session, f"{prefix}{name}#columns=text") == [b"ther\n"]
    assert targets(session, f"{prefix}{name}#columns=content") == [b"ef f(): 1\n"]
    assert targets(session, f"{prefix}{name}#columns=content", WINDOWED) == [b"ef f(): "]


def test_a_text_column_may_begin_with_a_number(session: Any) -> None:
    Path("a.csv").write_text("id,body\n1,1984\n2,Emma\n3,Dune\n")
    assert targets(session, "a.csv#columns=body") == [b"984\n", b"mma\n", b"une\n"]


def test_a_table_needs_its_text_column_named(session: Any) -> None:
    Path("a.csv").write_text("text,label\nfine,1\n")
    with pytest.raises(UsageError, match=r"--columns text --label label.*plain text"):
        targets(session, "a.csv")
    with pytest.raises(UsageError, match="plain text has no columns"):
        targets(session, "text:corpus#columns=content")
