"""Datasets of the Hugging Face hub: only a split is downloaded, and only the hub gets the token."""

from __future__ import annotations

import shlex
from pathlib import Path

import pytest
from huggingface_hub import constants
from mock_hub import MockHub
from mock_hub import mock_hub as mock_hub

from p2pnet.data import hub, retries
from p2pnet.data.corpus_files import open_corpus
from p2pnet.data.references import parse_reference
from p2pnet.data.split_files import with_files
from p2pnet.errors import UsageError

CARD = """---
configs:
- {config_name: default, data_files: [{split: train, path: a/x*}, {split: test, path: a/y*}]}
- {config_name: b, data_dir: b}
---"""
NAMES = ("a/x1.jsonl", "a/x2.jsonl", "a/y.jsonl", "b/train.jsonl", "b/val.jsonl")
BUSY = 429, {"Retry-After": "0"}, b""


@pytest.fixture(autouse=True)
def commit(mock_hub: MockHub, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.chdir(tmp_path)
    mock_hub.push("ann/set", {"new.jsonl": '{"text": "new"}'}, "refs/pr/1")
    files = {name: f'{{"text": "{Path(name).stem}"}}' for name in NAMES}
    return mock_hub.push("ann/set", {"README.md": CARD, **files})


def texts(ref: str, **options: bool) -> str:
    return " ".join(sorted(map("".join, open_corpus(ref, **options).documents())))


@pytest.mark.parametrize(
    ("ref", "expected"),
    [
        ("ann/set", "x1 x2"),
        ("ann/set#split=test", "y"),
        ("hf://datasets/ann/set#config=b&split=validation", "val"),
        ("hf://datasets/ann/set/b/", "train"),
        ("hf://datasets/ann/set@main/a/y.jsonl", "y"),
        ("hf://datasets/ann/set/**/[vy]*", "val y"),
        ("ann/set@refs/pr/1", "new"),
        ("hf://datasets/ann/set@refs%2Fpr%2F1/new.jsonl", "new"),
        ("https://huggingface.co/datasets/ann/set/blob/main/a/y.jsonl", "y"),
    ],
)
def test_only_the_named_files_are_downloaded(mock_hub: MockHub, ref: str, expected: str) -> None:
    assert texts(ref) == expected
    came = {Path(name).stem for name, _ in mock_hub.downloads}
    assert came - {"README"} == set(expected.split())


def test_the_token_opens_a_private_dataset_and_goes_nowhere_else(
    mock_hub: MockHub, monkeypatch: pytest.MonkeyPatch, commit: str
) -> None:
    mock_hub.private.add("ann/set")
    assert texts("ann/set", held_out=True) == "y"
    assert texts(f"{mock_hub.url}/datasets/ann/set/resolve/main/a/x1.jsonl") == "x1"
    assert texts(f"{mock_hub.storage_url}/{commit}/a/x2.jsonl") == "x2"
    assert {token for _, token in mock_hub.downloads} == {None}
    monkeypatch.setenv("HF_TOKEN", "hf_other")
    monkeypatch.setenv("PATH", "")  # `uv tool install` links only p2pnet's own program
    with pytest.raises(UsageError, match="for a private one log in") as refused:
        texts("ann/set")
    program, *arguments = shlex.split(str(refused.value).split("`")[1])
    assert (Path(program).is_file(), arguments) == (True, ["auth", "login"])


def test_a_new_commit_is_read_and_an_old_one_can_be_pinned(
    mock_hub: MockHub, commit: str, caplog: pytest.LogCaptureFixture
) -> None:
    before = open_corpus("ann/set").identity()
    assert f"is 2 files of commit {commit[:12]}" in caplog.text
    assert open_corpus("ann/set").identity() == before
    mock_hub.push("ann/set", {"train.jsonl": '{"text": "later"}'})
    assert (texts("ann/set"), texts(f"ann/set@{commit}")) == ("later", "x1 x2")


def test_offline_a_split_is_read_whole_or_not_at_all(monkeypatch: pytest.MonkeyPatch) -> None:
    texts("ann/set#split=test")
    texts("hf://datasets/ann/set/a/x1.jsonl")
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    assert texts("ann/set#split=test") == "y"
    with pytest.raises(UsageError, match="could not be downloaded"):
        texts("ann/set")


@pytest.mark.parametrize(
    ("ref", "message"),
    [
        ("ann/other", "no dataset of that name"),
        ("ann/set@v9", "no such revision"),
        ("hf://datasets/ann/set/c.jsonl", "selects no files"),
        ("hf://datasets/ann/set/b#config=b", "names files already"),
        ("hf://datasets/ann/set#subset=b", "after # only config="),
        ("hf://ann/set", "write hf://datasets/OWNER/NAME"),
    ],
)
def test_a_wrong_name_is_explained(ref: str, message: str) -> None:
    with pytest.raises(UsageError, match=message):
        texts(ref)


def test_a_test_split_alone_is_trained_on_only_by_name(mock_hub: MockHub) -> None:
    mock_hub.push("ann/exam", {"test.jsonl": '{"text": "Q"}'})
    assert texts("ann/exam", held_out=True) == texts("ann/exam#split=test") == "Q"
    with pytest.raises(UsageError, match="has the split test: choose"):
        texts("ann/exam")


def test_too_much_is_refused_before_it_is_downloaded(
    mock_hub: MockHub, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(hub, "DOWNLOAD_BYTES_MAX", 20)
    with pytest.raises(UsageError, match=r"such as 'hf://datasets/ann/set/a/x1\.jsonl'"):
        texts("hf://datasets/ann/set/a")
    assert not mock_hub.downloads


def test_a_rate_limit_is_waited_for_unless_it_lasts(
    mock_hub: MockHub, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(retries, "DOWNLOAD_RETRY_S", 0.001)
    for refusals in (
        [BUSY] * retries.DOWNLOAD_TRIES,
        [(429, {"RateLimit": '"api";r=0;t=3600'}, b"")],
    ):
        mock_hub.refusals = refusals
        with pytest.raises(UsageError, match="limits your requests"):
            texts("ann/set")
    mock_hub.refusals = [BUSY] * 2
    assert texts("ann/set") == "x1 x2"


def test_local_names_never_reach_the_hub() -> None:
    Path("data").mkdir()
    assert not any(map(hub.is_name, ("data/trian", "notes/a.md", "./a/b", "a/b/c", "a/*", "~/a")))
    assert all(map(hub.is_name, ("teknium/OpenHermes-2.5", "a/b@v1.x")))


@pytest.mark.parametrize("by_commit", [False, True])
def test_the_hubs_conversion_has_configs_and_names_a_truncated_split(
    mock_hub: MockHub, caplog: pytest.LogCaptureFixture, by_commit: bool
) -> None:
    folders = ("de/train-part0", "de/train-part1", "en/partial-train", "en/test")
    revision = "refs/convert/parquet"
    commit = mock_hub.push("ann/set", {f"{name}/0000.parquet": name for name in folders}, revision)

    def chosen(options: str) -> list[str]:
        named = parse_reference(f"ann/set@{commit if by_commit else revision}{options}")
        return [path.read_text() for path in with_files(named).files.values()]

    with pytest.raises(UsageError, match=r"has the configs de.* en: choose one"):
        chosen("")
    assert chosen("#config=de") == ["de/train-part0", "de/train-part1"]
    assert chosen("#config=en&split=test") == ["en/test"]
    assert "only the beginning" not in caplog.text
    assert chosen("#config=en") == ["en/partial-train"]
    assert "only the beginning" in caplog.text
