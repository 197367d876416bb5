"""Data references: row and column selection, and glob patterns."""

from __future__ import annotations

import re
from pathlib import Path

import numpy as np
import pytest

from p2pnet.data import references
from p2pnet.data.column_selection import Selection
from p2pnet.data.datasets import is_local, open_samples
from p2pnet.data.mixtures import split_weight
from p2pnet.data.references import Reference, files_of, parse_reference, with_choice
from p2pnet.errors import UsageError

TABLE = "id,Rooms,area,price\n17,2,50,100\n4,3,75.5,150\n9,1,30,70\n"


@pytest.mark.parametrize(
    ("ref", "found"),
    [
        ("a.csv", Reference("a.csv")),
        ("a.csv[2:]", Reference("a.csv", slice(2, None))),
        ("a.csv#sha256=12ab[:5]", Reference("a.csv", slice(None, 5), "12ab")),
        ("a.csv#label=y", Reference("a.csv", choice=Selection("y"))),
        (
            "a.csv#sha256=1&label=a%2Cb&columns=x%20y,z",
            Reference("a.csv", None, "1", Selection("a,b", ("x y", "z"))),
        ),
        ("a#b.csv", Reference("a#b.csv")),
        ("http://host/a.csv?x=1#part", Reference("http://host/a.csv?x=1#part")),
    ],
)
def test_reference_is_parsed(ref: str, found: Reference) -> None:
    assert parse_reference(ref) == found


def test_options_become_a_part_of_the_reference() -> None:
    ref = with_choice("a.csv#sha256=12[3:9]", "to pay", ["a,b", "c"])
    choice = Selection("to pay", ("a,b", "c"))
    assert parse_reference(ref) == Reference("a.csv", slice(3, 9), "12", choice)
    assert with_choice("a.csv") == "a.csv"
    assert with_choice("a.csv#label=y[1:]", columns=["b"]) == "a.csv#label=y&columns=b[1:]"
    with pytest.raises(UsageError, match="names columns already"):
        with_choice("a.csv#label=y", "z")


@pytest.mark.parametrize("options", ["split=a&weight=2", "split=a#weight=2", "weight=2&split=a"])
def test_a_column_is_added_to_a_weight_and_a_share(options: str) -> None:
    ref, weight = split_weight(with_choice(f"d#{options}[:50%]", columns=["b"]))
    whole, share = references.share_of(ref)
    assert (weight, share) == (2, (0, 0.5))
    assert parse_reference(whole) == Reference("d", choice=Selection("", ("b",)), split="a")
    with pytest.raises(UsageError, match="names columns already"):
        with_choice(f"d#columns=c&{options}", columns=["b"])


def test_columns_are_chosen_by_name(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    path = tmp_path / "houses.csv"
    path.write_text(TABLE.replace("id", "House-ID"))
    every = open_samples(f"{path}#label=PRICE")
    assert every.names.columns == ("House-ID", "Rooms", "area")
    assert every.y.tolist() == [100, 150, 70]
    assert "the column House-ID is used as a feature" in caplog.text
    assert "--columns Rooms,area leaves it out" in caplog.text
    caplog.clear()
    some = open_samples(f"{path}#label=price&columns=area,rooms")
    assert some.x.tolist() == [[50, 2], [75.5, 3], [30, 1]]
    assert not caplog.text
    with pytest.raises(UsageError, match=r"has no column 'prize': it has House-ID, Rooms"):
        open_samples(f"{path}#label=prize")
    with pytest.raises(UsageError, match=r"has no column 'rum'"):
        open_samples(f"{path}#label=price&columns=rum")


def test_a_parquet_files_columns_are_chosen_by_name(tmp_path: Path) -> None:
    arrow = pytest.importorskip("pyarrow")
    from pyarrow import parquet

    path = tmp_path / "houses.parquet"
    rows = {"id": [17, 4], "name": ["a", "b"], "rooms": [2, 3], "area": [50.0, 75.5]}
    parquet.write_table(arrow.table(rows | {"price": [100, 150]}), path)
    some = open_samples(f"{path}#label=price&columns=area,rooms")
    assert (some.x.tolist(), some.y.tolist()) == ([[50, 2], [75.5, 3]], [100, 150])
    with pytest.raises(UsageError, match=r"name \(string\): --columns id,rooms,area selects"):
        open_samples(f"{path}#label=price")


@pytest.mark.parametrize(
    ("row", "words"),
    [
        ("12,4,120.5,$310", r"the label '\$100' is a number with a unit"),
        ("Total,10,277,630", r"line 5, is a total of the others"),
    ],
)
def test_spreadsheet_extras_are_not_data(tmp_path: Path, row: str, words: str) -> None:
    path = tmp_path / "houses.csv"
    text = re.sub(r",(\d+)$", r",$\1", TABLE, flags=re.MULTILINE) if "$" in row else TABLE
    path.write_text(f"{text}{row}\n")
    with pytest.raises(UsageError, match=words):
        open_samples(f"{path}#label=price&columns=rooms,area")


def test_two_columns_that_may_be_the_label(tmp_path: Path) -> None:
    path = tmp_path / "a.csv"
    path.write_text("a,y,label\n1,0,1\n2,1,0\n")
    with pytest.raises(UsageError, match="has the columns y and label: choose one with --label"):
        open_samples(str(path))
    assert open_samples(f"{path}#label=y&columns=a").y.tolist() == [0, 1]


def test_column_selection_needs_a_table(tmp_path: Path) -> None:
    np.savez(tmp_path / "a.npz", x=np.ones((2, 3)), y=np.arange(2))
    with pytest.raises(UsageError, match="is not a table"):
        open_samples(f"{tmp_path / 'a.npz'}#label=y")


def test_several_files_are_concatenated(tmp_path: Path) -> None:
    (tmp_path / "sub").mkdir()
    (tmp_path / "1.csv").write_text("a,b,label\n1,2,dog\n3,4,bee\n")
    (tmp_path / "2.csv").write_text("b,a,label\n6,5,cat\n")
    (tmp_path / "_note.csv").write_text("nothing")
    (tmp_path / "read.me").write_text("nothing")
    (tmp_path / "sub/3.csv").write_text("a,b,label\n7,8,bee\n")
    found = open_samples(f"{tmp_path}/*.csv")
    assert found.x.tolist() == [[1, 2], [3, 4], [5, 6]]
    assert found.names.classes == ("bee", "cat", "dog")
    assert found.y.tolist() == [2, 0, 1]
    assert open_samples(str(tmp_path)).x.tolist() == found.x.tolist()
    assert len(open_samples(f"{tmp_path}/**/*.csv").x) == 4
    assert open_samples(f"{tmp_path}/*.csv[1:]").y.tolist() == [0, 1]
    assert is_local(f"{tmp_path}/*.nothing")
    with pytest.raises(UsageError, match=r"no file .*\.nothing ends in .*: check the pattern"):
        open_samples(f"{tmp_path}/*.nothing")
    (tmp_path / "4.csv").write_text("a,c,label\n1,2,dog\n")
    with pytest.raises(UsageError, match="have different columns: only one of them has b, c"):
        open_samples(f"{tmp_path}/*.csv")


def test_a_pattern_in_a_bucket(monkeypatch: pytest.MonkeyPatch) -> None:
    keys = ["1/a.parquet", "1/_SUCCESS", "2/b.parquet", "c.parquet", "2/deep/d.parquet"]

    class Bucket:
        def __init__(self, url: str) -> None:
            assert url == "s3://b/year=2026"

        def list(self, prefix: str) -> list[str]:
            return keys

    monkeypatch.setattr(references, "open_bucket", Bucket)

    def found(pattern: str) -> list[str]:
        files = files_of(f"s3://b/year=2026/{pattern}", [".parquet"])
        return [file.removeprefix("s3://b/year=2026/") for file in files]

    assert found("*") == ["c.parquet"]
    assert found("*/*") == ["1/a.parquet", "2/b.parquet"]
    assert found("**") == ["1/a.parquet", "2/b.parquet", "2/deep/d.parquet", "c.parquet"]
    with pytest.raises(UsageError, match="has no bucket"):
        files_of("s3://*/a.csv", [".csv"])
