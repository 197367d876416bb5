"""Conversations as `--data`: in files, stored on peers, mixed, and previewed."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest
from click.testing import CliRunner
from corpus_session import OWNER, PACKED, WINDOWED, samples
from corpus_session import session as session
from local_data import language_model, open_data
from record_samples import CHATML, turns, user, written
from scripted_model import config, tokenizer_files
from small_network import small_graph

from p2pnet.cli import cli
from p2pnet.client import datasets
from p2pnet.data.dataset_json import dataset_json
from p2pnet.data.labels import NAMELESS
from p2pnet.data.token_shards import holds_tokens
from p2pnet.errors import UsageError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.language.data.whole_samples import RecordEncoder
from p2pnet.training import jobs
from p2pnet.training.data.intake import recognize
from p2pnet.training.data.network_data import NetworkData
from p2pnet.training.data.training_data import TrainingData
from p2pnet.training.epochs import all_samples


def test_conversations_need_a_language_model(tmp_path: Path) -> None:
    path = tmp_path / "a.jsonl"
    path.write_text('{"prompt": "2+2=", "completion": "4"}\n{"prompt": "1+2=", "completion": "3"}')
    x, y = open_data(str(path), language_model(8))
    assert (x.shape, y.shape) == ((2, 8), (2, 8))
    assert y[0].tolist() == [-100, -100, -100, ord("4"), *[-100] * 4]
    assert len(open_data(f"{path}[1:]", language_model(8))[0]) == 1
    assert len(open_data(f"{tmp_path}/*.jsonl", language_model(8))[0]) == 2
    with pytest.raises(UsageError, match="small is not a language model"):
        open_data(str(path), small_graph())
    assert (TrainingData(str(path)).about() or {})["records"] == 2


@pytest.fixture
def chats(session: Any) -> str:
    """Three records, one of which is skipped. The directory also has the corpus of `session`."""
    rows = [{"prompt": "0123456789", "completion": "ab"}, {"text": "xyz"}]
    written(Path("a.jsonl"), rows[0], rows[0] | {"label": False}, rows[1])
    return "a.jsonl"


def test_remarks_are_repeated_when_the_tokens_are_cached(
    session: Any, chats: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = samples(session, chats)
    monkeypatch.delattr(RecordEncoder, "encode")
    assert samples(session, chats) == first
    assert first[1] == [[-100] * 9 + [*b"ab"], [*b"yz\n", *[-100] * 8]]
    assert caplog.text.count("a.jsonl: skipped 1 record (line 2): label is false") == 2


def test_stored_conversations_give_the_samples_and_lines_of_their_file(
    session: Any, chats: str, caplog: pytest.LogCaptureFixture
) -> None:
    dataset = asyncio.run(TrainingData(chats).register(session, OWNER, "chats"))
    row = dataset_json(dataset, [])
    assert (row["samples"], row["records"], row["source"]) == (3, 3, chats)
    for graph in (PACKED, WINDOWED):
        assert samples(session, "chats", graph) == samples(session, chats, graph)
    assert "chats: skipped 1 record (line 2 of a.jsonl)" in caplog.text
    tokens, _ = asyncio.run(TrainingData("chats").upload(session, OWNER, PACKED))
    again, _ = asyncio.run(TrainingData(chats).upload(session, OWNER, PACKED))
    assert asyncio.run(jobs._as_listed(session, again, [tokens])) == tokens
    with pytest.raises(UsageError, match="it lists chats as conversations"):
        asyncio.run(jobs._as_listed(session, tokens, ["chats"]))


@pytest.mark.parametrize("graph", [PACKED, WINDOWED], ids=["packed", "windowed"])
def test_conversations_and_texts_are_mixed(session: Any, chats: str, graph: CompiledGraph) -> None:
    refs = [f"{chats}#weight=3", "text:corpus[:2]"]
    assert len(samples(session, refs, graph)[1]) == 3 * len(samples(session, chats, graph)[1]) + 2
    with pytest.raises(UsageError, match="only a language model's data can be mixed"):
        samples(session, ["digits:train", "digits:test"], small_graph())


def test_held_out_data_is_whole_unless_it_is_a_range_of_windows(session: Any, chats: str) -> None:
    for ref, width in ((chats, 11), (f"{chats}[:1]", 8)):
        graph = TrainingData(ref).for_held_out(WINDOWED)
        assert len(samples(session, ref, graph)[1][0]) == width


def data_of(session: Any, graph: CompiledGraph) -> NetworkData:
    async def get_graph() -> CompiledGraph:
        return graph

    network: Any = SimpleNamespace(session=session, graph=get_graph, owner=lambda: OWNER)
    data: Any = NetworkData(network)
    data.names = AsyncMock(return_value=NAMELESS)
    return data


def test_a_jobs_validation_data_is_in_windows_without_max_length(session: Any, chats: str) -> None:
    name, _ = asyncio.run(data_of(session, WINDOWED).upload(TrainingData(chats), held_out=True))
    dataset, _ = asyncio.run(datasets.existing(session, name))
    assert not holds_tokens(dataset.about)
    assert samples(session, name, WINDOWED) == samples(session, chats, WINDOWED)


async def samples_of_program(network: NetworkData, given: Any) -> tuple[Any, Any]:
    return await all_samples(network, await recognize(given, network), held_out=False)


class Stream:
    """A stand-in for `datasets.IterableDataset`."""

    __module__ = "datasets.iterable_dataset"

    def __init__(self, rows: list[Any]) -> None:
        self.rows = rows

    def __iter__(self) -> Any:
        return iter(self.rows)


class Table(Stream):
    """A stand-in for `datasets.Dataset`."""

    __module__ = "datasets.arrow_dataset"

    def __len__(self) -> int:
        return len(self.rows)


@pytest.mark.parametrize("kind", [list, Table])
@pytest.mark.parametrize("graph", [PACKED, WINDOWED], ids=["packed", "windowed"])
def test_a_programs_records_give_the_samples_of_their_file(
    session: Any, kind: Any, graph: CompiledGraph
) -> None:
    for answers in ("ab", "ac", "abc"):
        rows = [{"prompt": "Q", "completion": answer} for answer in answers]
        x, y = asyncio.run(samples_of_program(data_of(session, graph), kind(rows)))
        expected = samples(session, str(written(Path("a.jsonl"), *rows)), graph)
        assert (x[:].tolist(), y[:].tolist()) == expected


@pytest.mark.parametrize(
    ("given", "words"),
    [
        ([turns(1), turns(1)], "the data, row 1: the model has no chat template"),
        ([{"text": "a"}, {"text": {"a"}}], "the data, row 2: give only what JSON can hold"),
        ([{"input_ids": [1]}], "row 1: it has input_ids, but needs messages"),
        (Stream([{"text": "a"}]), "a streaming dataset may never end"),
    ],
)
def test_a_programs_unusable_records_are_refused(session: Any, given: Any, words: str) -> None:
    with pytest.raises(UsageError, match=words):
        asyncio.run(samples_of_program(data_of(session, PACKED), given))


def test_preview_needs_no_node(chats: str, tmp_path: Path) -> None:
    (tmp_path / "model").mkdir()
    files = tokenizer_files() | {"config.json": json.dumps(config()), "chat_template.jinja": CHATML}
    for name, text in files.items():
        (tmp_path / "model" / name).write_text(text)
    written(Path(chats), {"messages": [user("Q")]}, {"instruction": "\x1b[2J", "output": "A\nB"})

    def preview(*more: str) -> str:
        done = CliRunner().invoke(cli, ["data", "preview", "model", chats, *more])
        assert done.exit_code == 0, done.exception
        return done.output

    assert preview("--max-length", "30").splitlines() == [
        "a.jsonl:2: 26 tokens, 4 learned",
        r"  reads  | <|im_start|>user\n",
        r"  reads  | \x1b[2J<|im_end|>\n",
        r"  reads  | <|im_start|>assistant\n",
        r"  learns | A\n",
        "  learns | B<|im_end|>",
        "",
        "2 records, 1 sample, 26 tokens, 4 learned",
        "tokens per sample: min 26, median 26, p95 26, max 26; the limit is 30",
        "skipped 1 record (line 1): there is no reply to train on",
    ]
    found = json.loads(preview("--json", "--max-length", "25"))
    assert (found["samples"], found["skipped"], found["shown"]) == (0, 2, [])
    assert [remark["lines"] for remark in found["remarks"]] == [{chats: [1]}, {chats: [2]}]
    assert json.loads(preview("--json", "--line", "1"))["shown"] == []
