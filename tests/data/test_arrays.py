"""Reading arrays and tables as users save them. Unambiguous data is converted."""

from __future__ import annotations

import logging
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest
from pyarrow import parquet
from safetensors.numpy import save_file

from p2pnet.data.arrays import fit_inputs, fit_targets, read_samples
from p2pnet.data.datasets import open_data, open_samples
from p2pnet.data.labels import places, reorder_columns
from p2pnet.errors import UsageError

rng = np.random.default_rng(0)
X = rng.random((12, 6), dtype=np.float32)
Y = np.arange(12) % 3


def fitted(path: Path, **arrays: object) -> tuple[np.ndarray, np.ndarray]:
    np.savez(path / "a.npz", **arrays)  # type: ignore[arg-type]
    x, y = open_data(str(path / "a.npz"))
    return fit_inputs(x, (6,), "float32"), fit_targets(y, (), "int64")


@pytest.mark.parametrize(
    "arrays",
    [
        {"x": X, "y": Y},
        {"X": X, "Y": Y},
        {"features": X, "labels": Y},
        {"images": X, "target": Y, "names": np.array(["a"])},
        {"x": X, "y": Y, "labels": Y + 1},  # x and y take precedence
        {"x": X, "y": Y[:, None]},
        {"x": X, "y": Y.astype(np.float32)},
        {"x": X, "y": Y.astype(np.uint8)},
        {"x": X, "y": Y.astype(str)},
        {"x": X, "y": Y.astype("S")},
        {"x": X, "y": np.array(["bee", "cat", "dog"])[Y]},
        {"x": X, "y": np.eye(3)[Y]},
        {"x": X.astype(np.float64), "y": Y},
        {"x": X.reshape(12, 2, 3), "y": Y},
    ],
    ids=lambda arrays: " ".join(f"{k}:{v.dtype}{list(v.shape)}" for k, v in arrays.items()),
)
def test_equivalent_forms_give_the_same_samples(
    tmp_path: Path, arrays: dict[str, np.ndarray]
) -> None:
    x, y = fitted(tmp_path, **arrays)
    assert np.array_equal(x, X)
    assert x.dtype == np.float32
    assert np.array_equal(y, Y)
    assert y.dtype == np.int64


def test_non_obvious_conversions_are_logged(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    fitted(tmp_path, x=X.reshape(12, 2, 3), y=np.array(["bee", "cat", "dog"])[Y])
    assert [record.levelno for record in caplog.records] == [logging.WARNING] * 2
    assert "are text: bee = 0, cat = 1, dog = 2" in caplog.messages[0]
    assert caplog.messages[1] == "samples of [2, 3] are taken as [6]"


def test_targets_of_a_regression() -> None:
    y = fit_targets(Y, (1,), "float32")
    assert (y.shape, y.dtype) == ((12, 1), np.float32)
    assert fit_targets(Y[:, None], (), "float32").shape == (12,)


@pytest.mark.parametrize(
    ("arrays", "message"),
    [
        ({"x": X, "y": Y[:5]}, "12 samples in x and 5 in y"),
        ({"x": X[:0], "y": Y[:0]}, "at least one"),
        ({"x": np.where(X > 0.9, np.nan, X), "y": Y}, "x in .* is not a number .* in sample"),
        ({"inputs": X, "data": X, "y": Y}, "needs the arrays x"),
    ],
)
def test_ambiguous_data_is_refused(
    tmp_path: Path, arrays: dict[str, np.ndarray], message: str
) -> None:
    with pytest.raises(UsageError, match=message):
        fitted(tmp_path, **arrays)


@pytest.mark.parametrize(("encoding", "between"), [("utf-8-sig", ","), ("utf-16", "\t")])
def test_tables(tmp_path: Path, encoding: str, between: str) -> None:
    rows = [["a", "Label", "b"], ["1", "ü", "2.5"], ["3", "é", "4"], []]
    path = tmp_path / "t.csv"
    path.write_text("\r\n".join(between.join(row) for row in rows), encoding)
    x, y = open_data(str(path))
    assert x.tolist() == [[1, 2.5], [3, 4]]
    assert y.tolist() == [1, 0]


@pytest.mark.parametrize(
    "text",
    [
        "a,b,y\r1,2,0\r3,4,1\r",
        "sep=;\na;b;y\n1,0;2;0\n3;4;1\n",
        "Measured in May\n\na,b,y\n1,2,0\n  \n3,4,1\n,,\n",
        "a,b,y,\n1,2,0,\n3,4,1,\n",
    ],
)
def test_tables_of_spreadsheets(tmp_path: Path, text: str) -> None:
    (tmp_path / "t.csv").write_text(text, newline="")
    x, y = open_data(str(tmp_path / "t.csv"))
    assert x.tolist() == [[1, 2], [3, 4]]
    assert y.tolist() == [0, 1]


TARGETS = [0.5, 12.25, 3.75, -1.5]


@pytest.mark.parametrize(
    "text",
    [
        "a,b,y\n1,2,0.5\n2,3,12.25\n3,4,3.75\n4,5,-1.5\n",
        "a;b;y\n1;2;0,5\n2;3;12,25\n3;4;3,75\n4;5;-1,5\n",
        'a,b,y\n1,2,"0,5"\n2,3,"12,25"\n3,4,"3,75"\n4,5,"-1,5"\n',
        "a\tb\ty\n1\t2\t.5\n2\t3\t1.225e1\n3\t4\t3.75\n4\t5\t\u22121.5\n",
        ",a,b,y\n0,1,2,0.5\n1,2,3,12.25\n2,3,4,3.75\n3,4,5,-1.5\n",  # as pandas numbers rows
        "# a,b,y\n1,2,0.5\n2,3,12.25\n3,4,3.75\n4,5,-1.5\n",  # as numpy.savetxt
    ],
)
def test_numeric_targets_stay_numbers(tmp_path: Path, text: str) -> None:
    (tmp_path / "t.csv").write_text(text)
    np.savez(tmp_path / "t.npz", x=[[1, 2], [2, 3], [3, 4], [4, 5]], y=TARGETS)
    parquet.write_table(pa.table({"a": [1, 2, 3, 4], "y": TARGETS}), tmp_path / "t.parquet")
    for suffix in ("csv", "npz", "parquet"):
        x, y = open_data(str(tmp_path / f"t.{suffix}"))
        assert y.tolist() == TARGETS
        assert suffix == "parquet" or x.tolist() == [[1, 2], [2, 3], [3, 4], [4, 5]]


@pytest.mark.parametrize(
    ("numbers", "meant"),
    [
        (["1.0", "10.0", "2.0"], [1, 10, 2]),
        (["1.234,5", "2", "0,25"], [1234.5, 2, 0.25]),
        (["12 345,5", "2", "0,25"], [12345.5, 2, 0.25]),
        (["1,234.5", "2,000", "0.25"], [1234.5, 2000, 0.25]),
        (["TRUE", "FALSE", "1"], [1, 0, 1]),
        (["WAHR", "FALSCH", "FAUX"], [1, 0, 0]),
        (["５．５", "2", "3"], [5.5, 2, 3]),
    ],
)
def test_localized_number_formats(tmp_path: Path, numbers: list[str], meant: list[float]) -> None:
    (tmp_path / "t.csv").write_text("a;y\n" + "".join(f"{number};{number}\n" for number in numbers))
    x, y = open_data(str(tmp_path / "t.csv"))
    assert x.ravel().tolist() == y.tolist() == meant


@pytest.mark.parametrize(
    ("arrays", "message"),
    [
        ({"x": [[1.0], [1e39]], "y": [0, 1]}, r"x in .* has 1e\+39 in sample 1, but float32"),
        ({"x": np.array([[2**63 + 5], [1]], np.uint64), "y": [0, 1]}, "sample 0, but int64"),
        ({"x": [[1.0], [2.0]], "y": ["0.5", "NA"]}, "label 2 is 'NA', but others are numbers"),
        ({"x": [[1.0], [2.0]], "y": ["7", "nan"]}, "label 2 is 'nan', but others are numbers"),
        ({"x": [[1.0], [2.0]], "y": ["a", ""]}, "label 2 is empty"),
    ],
)
def test_lossy_conversions_are_refused(
    tmp_path: Path, arrays: dict[str, Any], message: str
) -> None:
    np.savez(tmp_path / "t.npz", **arrays)
    with pytest.raises(UsageError, match=message):
        open_data(str(tmp_path / "t.npz"))


def test_names_are_normalized(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    names = [
        "Ro\u0308ssli",
        "Rössli",
        " Rote\u00a0 Tulpe",
        "Rote\nTulpe",
        "rote tulpe",
        "rote-tulpe",
    ]
    np.savez(tmp_path / "t.npz", x=X[:6], y=names)
    assert open_data(f"{tmp_path}/t.npz#spellings=merge")[1].tolist() == [1, 1, 0, 0, 0, 2]
    assert "'Rote Tulpe' and 'rote-tulpe' are counted as separate classes" in caplog.messages[0]


def test_inference_data_needs_no_labels(tmp_path: Path) -> None:
    np.savez(tmp_path / "t.npz", samples=X)
    np.save(tmp_path / "t.npy", X)
    parquet.write_table(pa.table({"a": [1, 3], "b": [2.5, 4.0]}), tmp_path / "t.parquet")
    (tmp_path / "t.csv").write_text("Measured in May, 2026\n\na,b\n1,2.5\n3,4\n")
    (tmp_path / "one.csv").write_text("sep=;\na\n1,5\n3\n")
    assert open_samples(str(tmp_path / "one.csv"), needs_labels=False).x.tolist() == [[1.5], [3]]
    (tmp_path / "labels.csv").write_text("a,b,y\n1,2.5,?\n3,4,\n")
    for bad in ("n/a,3", "about 1,3", "n/a,n/a"):  # not taken for a header
        (tmp_path / "bad.csv").write_text(f"a,b\n{bad}\n1,2\n")
        with pytest.raises(UsageError, match=r"line 2, column a: '(n/a|about 1)' is not a number"):
            open_samples(str(tmp_path / "bad.csv"), needs_labels=False)
    for name in ("t.npz", "t.npy"):
        assert np.array_equal(open_samples(str(tmp_path / name), needs_labels=False).x, X)
    for name in ("t.parquet", "t.csv", "labels.csv"):
        found = open_samples(str(tmp_path / name), needs_labels=False)
        assert found.x.tolist() == [[1, 2.5], [3, 4]]
        assert found.y.shape == (2, 0)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("a;y\n1.234;1\n", "line 2: 1.234 may be a fraction or thousands"),
        ('a,y\n"1,234",1\n', "line 2: 1,234 may be a fraction or thousands"),
        ("a;y\n0,5;1\n1.5;2\n", "line 2, column a: '0,5' is not a number"),
        ("a,y\n", "has no rows"),
        ("1,2\n3,4\n", "needs a first line with the columns' names"),
        ("a,y\n1\n", "line 2, has 1 columns, not 2"),
        ("a,y\n1,1\nred,1\n", "line 3, column a: 'red' is not a number"),
        ("a,y\n1,\n", "line 2, column y: the cell is empty"),
    ],
)
def test_tables_that_cannot_be_read(tmp_path: Path, text: str, message: str) -> None:
    (tmp_path / "t.csv").write_text(text)
    with pytest.raises(UsageError, match=message):
        open_data(str(tmp_path / "t.csv"))


@pytest.mark.parametrize(
    ("content", "message"),
    [("Übung,Note\n1,2\n".encode("cp1252"), "UTF-8"), (b"PK\3\4\0\xff\n", "it is not text")],
)
def test_tables_that_are_not_unicode(tmp_path: Path, content: bytes, message: str) -> None:
    (tmp_path / "t.csv").write_bytes(content)
    with pytest.raises(UsageError, match=message):
        open_data(str(tmp_path / "t.csv"))


@pytest.mark.parametrize("suffix", [".npz", "+.npz", ".safetensors", ".parquet", ".csv"])
@pytest.mark.parametrize("words", [False, True])
def test_row_selection_matches_the_whole_file(tmp_path: Path, suffix: str, words: bool) -> None:
    """`+.npz` is compressed. Text labels keep their numbers."""
    rng = np.random.default_rng(1)
    x = rng.normal(size=(50, 3)).astype(np.float32)
    y: Any = rng.integers(0, 5, 50)
    if words and suffix != ".safetensors":
        y = np.array(["ant", "bee", "cat", "dog", "eel"])[y]
    path = tmp_path / f"data{suffix}"
    if suffix == ".safetensors":
        save_file({"x": x, "y": y}, path)
    elif suffix == ".parquet":
        table = pa.table({"a": x[:, 0], "b": x[:, 1], "c": x[:, 2], "y": y})
        parquet.write_table(table, path, row_group_size=7)
    elif suffix == ".csv":
        rows = (
            f"{a!r},{b!r},{c!r},{label}" for (a, b, c), label in zip(x.tolist(), y, strict=True)
        )
        path.write_text("\n".join(["a,b,c,y", *rows]))
    else:
        (np.savez_compressed if "+" in suffix else np.savez)(path, x=x, y=y)
    all_x, all_y, names = read_samples(path)
    assert bool(names.classes) == (words and suffix != ".safetensors")
    for rows in (slice(0, 1), slice(6, 15), slice(None, 7), slice(49, None), slice(20, 500)):
        some_x, some_y, _ = read_samples(path, rows)
        assert np.array_equal(some_x, all_x[rows])
        assert np.array_equal(some_y, all_y[rows])
    with pytest.raises(UsageError, match="has 50 samples, and none from 50 to 50"):
        read_samples(path, slice(50, None))


def test_an_array_alone_has_no_labels(tmp_path: Path) -> None:
    np.save(tmp_path / "x.npy", X)
    with pytest.raises(UsageError, match=r"numpy\.savez"):
        open_data(str(tmp_path / "x.npy"))


def test_tables_of_parquet(tmp_path: Path) -> None:
    import pyarrow as pa
    from pyarrow import parquet

    path = tmp_path / "t.parquet"
    parquet.write_table(pa.table({"a": [1, 3], "b": [2.5, 4.0], "label": ["u", "e"]}), path)
    x, y = open_data(str(path))
    assert (x.tolist(), y.tolist()) == ([[1, 2.5], [3, 4]], [1, 0])
    parquet.write_table(pa.table({"pixels": [[1, 2], [3, 4]], "y": [0, 1]}), path)
    assert open_data(str(path))[0].tolist() == [[1, 2], [3, 4]]
    for columns, message in (
        ({"a": [1, None], "y": [0, 1]}, "sample 1, column a: the cell is empty"),
        ({"a": ["red", "blue"], "b": [1, 2], "y": [0, 1]}, r"a \(string\): --columns b selects"),
        ({"a": [[1], [1, 2]], "y": [0, 1]}, "column a: it has lists of several lengths"),
        ({"a": [1, 2], "b": [1, 2]}, "has the columns a, b: choose the one to predict"),
    ):
        parquet.write_table(pa.table(columns), path)
        with pytest.raises(UsageError, match=message):
            open_data(str(path))
    path.write_bytes(b"garbage")
    with pytest.raises(UsageError, match=r"cannot be read as \.parquet"):
        open_data(str(path))


def test_file_with_objects_is_refused_without_advising_pickle(tmp_path: Path) -> None:
    objects, noise = tmp_path / "objects.npz", tmp_path / "noise.npz"
    np.savez(objects, x=np.array([{}, None], object), y=np.zeros(2))
    noise.write_bytes(b"\xe4noise" * 99)
    for path in (objects, noise):
        with pytest.raises(UsageError, match=r"non-numeric objects, or is damaged") as error:
            open_data(str(path))
        assert "allow_pickle" not in str(error.value)
    with pytest.raises(UsageError, match="non-numeric objects"):
        open_data(str(tmp_path))


def test_columns_are_matched_by_name_and_case(tmp_path: Path) -> None:
    (tmp_path / "1.csv").write_text("T,t,y\n1,2,0\n")
    (tmp_path / "2.csv").write_text("t,T,y\n4,3,1\n")
    assert open_data(f"{tmp_path}/*.csv")[0].tolist() == [[1, 2], [3, 4]]
    assert places(["T", "zeit"], ["T", "t"]) == [0, -1]
    assert places(["ROOMS", "t"], ["T", "rooms"]) == [1, 0]


def test_missing_or_duplicate_column_names(tmp_path: Path) -> None:
    (tmp_path / "t.csv").write_text(",Unnamed: 0,a,a,,y\n17,3,1,2,3,0\n4,9,4,5,6,1\n")
    found = open_samples(str(tmp_path / "t.csv"))
    assert found.names.columns == ("a", "a.1", "Unnamed: 4")  # as pandas has them
    assert found.x.tolist() == [[1, 2, 3], [4, 5, 6]]  # without the rows' names


def test_data_without_a_networks_columns_is_refused() -> None:
    x = np.array([[1, 2]])
    assert reorder_columns(x, ["b", "c", "A"][::2], ["a", "b"], "net").tolist() == [[2, 1]]
    with pytest.raises(UsageError, match=r"net has the columns 'a', 'b', but .* 'c': 'b' missing"):
        reorder_columns(x, ["a", "c"], ["a", "b"], "net")
    with pytest.raises(UsageError, match="the data has 'u', 'v': 'a', 'b' missing"):
        reorder_columns(x, ["u", "v"], ["a", "b"], "net")


def test_columns_without_a_header_are_matched_by_position(caplog: pytest.LogCaptureFixture) -> None:
    x = np.array([[1, 2]])
    assert reorder_columns(x, ["A", "C"], ["rooms", "area"], "net") is x
    assert reorder_columns(x, ["rooms", "area"], ["A", "C"], "net") is x
    assert "'A', 'C' are matched to them" in caplog.text


def test_text_columns_are_reported_with_the_option_to_omit_them(tmp_path: Path) -> None:
    path = tmp_path / "t.csv"
    path.write_text("Ort;Größe (m);a,b;Tag;y\nKöln;1,5;2;1.2.2024;0\nBonn;2,5;3;;1\n")
    with pytest.raises(UsageError, match=r"Ort \('Köln'\), Tag \('1.2.2024'\)") as error:
        open_data(str(path))
    assert str(error.value).endswith(""": --columns 'Größe (m),"a,b"' selects the others""")


def test_underscores_are_not_numbers(tmp_path: Path) -> None:
    """Python parses 10_20 as a number, but it is an age range or a class."""
    (tmp_path / "t.csv").write_text("a,y\n1,10_20\n2,20_30\n")
    assert open_samples(str(tmp_path / "t.csv")).names.classes == ("10_20", "20_30")
    (tmp_path / "t.csv").write_text("a,b,y\n1,1_2,0\n2,7,1\n")
    with pytest.raises(UsageError, match="line 2, column b: '1_2' is not a number"):
        open_data(str(tmp_path / "t.csv"))


def test_punctuation_in_text_does_not_affect_decimal_marks(tmp_path: Path) -> None:
    (tmp_path / "t.csv").write_text('a,y\n1.234,"x, y"\n2.345,z\n')
    assert open_data(str(tmp_path / "t.csv"))[0].tolist() == [
        [np.float32(1.234)],
        [np.float32(2.345)],
    ]
    (tmp_path / "t.csv").write_text("a;b;y\n1.234.567;1.234;0\n950;7;1\n")
    assert open_data(str(tmp_path / "t.csv"))[0].tolist() == [[1234567, 1234], [950, 7]]
    # a program added column a
    (tmp_path / "t.csv").write_text("a;b;y\n3.0;75,5;0\n12.0;1240,25;1\n")
    assert open_data(str(tmp_path / "t.csv"))[0].tolist() == [[3, 75.5], [12, 1240.25]]


def test_workbook_gives_its_first_nonempty_sheet_at_full_precision(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    openpyxl = pytest.importorskip("openpyxl")
    book, path = openpyxl.Workbook(), tmp_path / "t.xlsx"
    sheet = book.create_sheet("May")
    for row in (
        ["Measured, in May"],
        [],
        ["a\nb", "c", "label"],
        [0.1234567, True, "x"],
        [2, 0, 7],
    ):
        sheet.append(row)
    sheet["A4"].number_format = "0.00"
    book.create_sheet("notes").append(["n"])
    book.save(path)
    found = open_samples(str(path))
    assert found.x.tolist() == [[np.float32(0.1234567), 1], [2, 0]]
    assert found.names[:2] == (("7", "x"), ("a b", "c"))
    assert "using the sheet May of May, notes" in caplog.text
    path.write_bytes(b"PK no workbook")
    with pytest.raises(UsageError, match="cannot be read"):
        open_data(str(path))


def test_samples_are_not_reshaped_to_another_layout() -> None:
    images = np.zeros((2, 4, 4, 3), np.float32)
    assert fit_inputs(images, (3, 4, 4), "float32").shape == images.shape
    assert fit_inputs(images[..., :1], (1, 4, 4), "float32").shape == (2, 1, 4, 4)
    assert fit_inputs(images.reshape(2, -1), (3, 4, 4), "float32").shape == (2, 3, 4, 4)
