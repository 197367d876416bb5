"""Written tables keep their cells, also after an interruption, and hold no formula."""

from datetime import date, datetime

import openpyxl
import pyarrow as pa
import pytest
from pyarrow import parquet

from p2pnet.data.table_rows import Table
from p2pnet.data.table_writers import WRITTEN_SUFFIXES, TableLayout, table_writer
from p2pnet.errors import UsageError

TEXTS = ["007", "-5.5", 'a, "b"\nc', "<Köln> & 東京", "1-2"]
FORMULAS = ["=1+1", "+A1", "-1+A1", "@SUM(A1)", "\t=1"]


def write(path, rows, stop_at=None, **settings):
    layout = TableLayout(**settings)
    for row in rows:
        layout.add(row)
    with table_writer(path, layout) as write_row:
        for number, row in enumerate(rows):
            if number == stop_at:
                raise KeyboardInterrupt
            write_row([*map(row.get, layout.types)])


def read(path):
    return [row.cells for row in Table(path).rows()]


@pytest.mark.parametrize("suffix", WRITTEN_SUFFIXES)
def test_an_interrupted_table_has_its_finished_rows(tmp_path, suffix):
    rows = [{"id": "x", "note": "", "text": text} for text in TEXTS]
    with pytest.raises(KeyboardInterrupt):
        write(path := tmp_path / f"out{suffix}", 2 * rows, stop_at=len(rows))
    assert read(path) == rows


def test_csv_escapes_formulas_also_in_its_header(tmp_path):
    write(path := tmp_path / "out.csv", [{"=a": f, "p": 0.5} for f in FORMULAS], separator=";")
    assert read(path) == [{"'=a": f"'{formula}", "p": "0,5"} for formula in FORMULAS]


def test_a_workbook_keeps_texts_as_texts(tmp_path):
    values = [*TEXTS, *FORMULAS, 0.5, 10**18, "\a"]
    write(path := tmp_path / "out.xlsx", [{"value": value} for value in values])
    cells = [cell for (cell,) in openpyxl.load_workbook(path).active.rows][1:]
    assert [cell.value for cell in cells[:-1]] == [*values[:-2], str(10**18)]
    assert {cell.data_type for cell in cells} == {"s", "n"}
    with pytest.raises(UsageError, match=r"write to .*out\.csv"):
        write(path, [{"value": "x" * 40_000}])


def test_parquet_types_suit_all_rows(tmp_path):
    write(path := tmp_path / "out.parquet", [{"a": 1, "b": 1}, {"a": 1.5, "b": [2], "c": True}])
    assert read(path) == [{"a": 1.0, "b": "1", "c": None}, {"a": 1.5, "b": "[2]", "c": True}]


def test_a_workbook_has_the_whole_of_a_text_with_escapes(tmp_path):
    rows = [{"body": "one line of a mail\r\n" * 1500, "escape": "_x000D_"}]
    write(path := tmp_path / "out.xlsx", rows)
    assert read(path) == rows


def test_parquet_dates_stay_dates(tmp_path):
    table = pa.table({"day": [date(2026, 3, 4)], "moment": [datetime(2026, 3, 4, 19)]})
    parquet.write_table(table, source := tmp_path / "in.parquet")
    write(path := tmp_path / "out.parquet", read(source))
    assert parquet.read_table(path).equals(table)
    write(path := tmp_path / "out.xlsx", read(source))
    assert all(cell.is_date for cell in openpyxl.load_workbook(path).active[2])
