"""Data is found by any path, in the same order on every system, and can be mapped and cached."""

from __future__ import annotations

import asyncio
import os
import sys
from pathlib import Path

import numpy as np
import pytest

from p2pnet.data import corpus_files, token_cache
from p2pnet.data.datasets import open_data
from p2pnet.data.downloads import name_in
from p2pnet.data.shards import DiskDataset
from p2pnet.errors import UsageError
from p2pnet.net.object_store import path_of
from p2pnet.platforms.paths import is_checkpoint


def test_references_take_drives_spaces_and_any_letters(tmp_path: Path) -> None:
    (folder := tmp_path / "Zoë 王").mkdir()
    for name in ("a.csv", "_hidden.csv"):
        (folder / name).write_bytes(b"size,price\n1,0\n2,1\n3,0\n")
    file = folder / "a.csv"
    for place in (str(file), file.as_uri(), f"file://{file}", str(folder / "*.csv")):
        assert open_data(f"{place}#label=price[1:]")[0].tolist() == [[2], [3]]


@pytest.mark.skipif(sys.platform != "win32", reason="only Windows has paths that name a server")
@pytest.mark.parametrize("rest", ["nas/a", "//nas/a", "/%5Cnas/a", "/%3F%3F/UNC/nas/a"])
def test_url_cannot_name_a_server(rest: str) -> None:
    with pytest.raises(UsageError, match="not a URL of a local file"):
        path_of(f"file://{rest}")  # only parses


@pytest.mark.parametrize("name", ["12:30.csv", "what%3F.csv", "nul.csv"])
def test_download_gets_a_name_that_the_system_allows(name: str, tmp_path: Path) -> None:
    (tmp_path / name_in(f"s3://bucket/{name}")).write_bytes(b"")
    assert [path.suffix for path in tmp_path.iterdir()] == [".csv"]


def test_corpus_has_the_same_order_on_every_system(tmp_path: Path) -> None:
    files = [str(tmp_path / folder / "text") for folder in "abcdef"]
    assert "".join(Path(file).parent.name for file in corpus_files._shuffled(files)) == "edcabf"


def test_dataset_on_disk_outlives_its_files() -> None:
    data = DiskDataset(3, [("float32", (2,)), ("int64", ())])
    data.x[1], data.y[2] = 5, 7
    assert (data.x.sum(), data.y.sum()) == (10, 7)


def test_tokens_stay_readable_when_their_entry_is_evicted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def cached(key: int) -> token_cache.TokenFile:
        return asyncio.run(token_cache.cached(tmp_path, key, 99, lambda to: to.add([key] * 9), ""))

    written, reopened = cached(1), cached(1)
    assert [len(name) for name in os.listdir(tmp_path)] == [64]
    monkeypatch.setattr(token_cache, "CACHED_ENTRIES_MAX", 1)
    for tokens, key in ((cached(2), 2), (written, 1), (reopened, 1)):
        assert next(tokens.read(np.array([0]))).tokens.tolist() == [key] * 9


def test_a_path_is_not_taken_for_a_networks_name(tmp_path: Path) -> None:
    assert is_checkpoint(str(tmp_path / "model"))
    assert not is_checkpoint("model")
