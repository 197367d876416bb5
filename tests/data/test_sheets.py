"""A workbook is read as its user sees it, in time and memory that follow its filled cells."""

import json
import subprocess
import sys
from datetime import datetime, time
from pathlib import Path
from zipfile import ZipFile

import pytest
import workbook_files
from workbook_files import ods_cell, replace_in_part, write_ods_content, write_xlsx

from p2pnet.data import sheets
from p2pnet.data.datasets import open_samples
from p2pnet.data.references import parse_reference
from p2pnet.data.table_rows import Table
from p2pnet.errors import UsageError
from p2pnet.language.data.sources import open_records
from p2pnet.language.data.table_records import open_table

pytestmark = pytest.mark.medium

TICKETS = [["message", "team"], ["Late", "delivery"], ["Charged twice", "billing"]]
SHEET = "xl/worksheets/sheet1.xml"


def read(path, **options):
    return [list(row.cells.values()) for row in Table(path, **options).rows()]


def replies(ref):
    named = parse_reference(str(ref))
    source = open_table(named) if named.choice.label else open_records(named)
    return [json.loads(row.text)["answer"] for row in source.rows()]


def test_hidden_sheets_rows_and_columns_are_not_read(tmp_path, caplog):
    def hide(sheet):
        for state in ("hidden", "veryHidden"):
            draft = sheet.parent.create_sheet(state, 0)
            draft.append(["message", "team"]), draft.append(["Late", "unsorted"])
            draft.sheet_state = state
        sheet.parent.active = sheet
        sheet["C1"], sheet["C3"] = "note", "private"
        sheet.row_dimensions[2].hidden = sheet.column_dimensions["C"].hidden = True

    path = write_xlsx(tmp_path / "a.xlsx", TICKETS, hide)
    assert read(path) == [["Charged twice", "billing"]]
    assert caplog.messages == [f"{path}: leaving out 1 hidden row"]
    with pytest.raises(UsageError, match=r"sheet 'hidden': choose among Sheet$"):
        Table(path, sheet="hidden")


def test_a_reference_names_the_sheet(tmp_path):
    def add(sheet):
        for name, rows in (
            ("May & June", [["question", "answer"], ["Who?", "Bob"]]),
            ("Sizes", [["a", "y"], [1, 2]]),
        ):
            other = sheet.parent.create_sheet(name)
            other.append(rows[0]), other.append(rows[1])

    path = write_xlsx(tmp_path / "a.xlsx", [["question", "answer"], ["Who?", "Ann"]], add)
    refs = [f"{path}#sheet=sheet", f"{path}#sheet=May %26 June"]
    assert [replies(ref) for ref in refs] == [["Ann"], ["Bob"]]
    assert replies(f"{refs[1]}&columns=question&label=answer") == ["Bob"]
    first, second = (open_records(parse_reference(ref)).identity() for ref in refs)
    assert first != second
    assert open_samples(f"{path}#sheet=Sizes").x.tolist() == [[1]]
    (tmp_path / "a.csv").write_text("question,answer\nWho?,Ann\n")
    with pytest.raises(UsageError, match="not a workbook"):
        replies(f"{tmp_path}/a.csv#sheet=May")


def test_texts_are_read_as_shown_and_numbers_in_full(tmp_path):
    def style(sheet):
        for cell, code in zip(sheet[2], ("00000", "0%", '"$"0.00', "h:mm AM/PM"), strict=True):
            cell.number_format = code

    rows = [["zip", "share", "y", "opens"], [1234, 0.154, 12.5, time(19)]]
    path = write_xlsx(tmp_path / "a.xlsx", rows, style)
    assert read(path) == [["01234", "15%", "$12.50", "7:00 PM"]]
    found = open_samples(f"{path}#columns=zip,share")
    assert (found.x.tolist(), found.y.tolist()) == ([[1234, pytest.approx(0.154)]], [12.5])


def test_formats_hide_texts_and_unsupported_ones_are_named_once(tmp_path, caplog):
    def style(sheet):
        for row in (2, 3):
            for cell, code in zip(sheet[row], (";;;", '"Room "@', "ge.m.d", "0 kg"), strict=True):
                cell.number_format = code
        sheet.column_dimensions["D"].hidden = True

    rows = [["pin", "room", "day", "mass"], *[["4455", "B12", datetime(2026, 3, 4), 5]] * 2]
    path = write_xlsx(tmp_path / "a.xlsx", rows, style)
    assert read(path) == read(path) == [["", "Room B12", "2026-03-04"]] * 2
    (message,) = caplog.messages
    assert message.endswith("ISO dates where the number format is not supported: ge.m.d")


def test_a_workbook_without_its_first_sheet_is_damaged(tmp_path):
    path = write_xlsx(tmp_path / "a.xlsx", TICKETS, lambda each: each.parent.copy_worksheet(each))
    with ZipFile(path) as whole, ZipFile(tmp_path / "b.xlsx", "w") as damaged:
        for name in set(whole.namelist()) - {SHEET}:
            damaged.writestr(name, whole.read(name))
    with pytest.raises(UsageError, match="it is damaged"):
        read(tmp_path / "b.xlsx")


def test_a_merged_cell_counts_for_each_row_beside_it(tmp_path):
    def merge(sheet):
        for cells in ("A1:B1", "A2:A3", "B2:B3", "B4:B6"):
            sheet.merge_cells(cells)

    rows = [["Tickets"], ["message", "team"], [], ["Late", "delivery"], ["Wet"], ["Lost"], ["Hi"]]
    assert read(write_xlsx(tmp_path / "a.xlsx", rows, merge)) == [
        ["Late", "delivery"], ["Wet", "delivery"], ["Lost", "delivery"], ["Hi", ""],
    ]  # fmt: skip


def test_errors_are_reported_with_their_cell_if_their_column_is_used(tmp_path):
    rows = [["message", "team", "customer", "length", "n"], ["Late", "post", "#N/A", "=LEN(A2)", 1]]
    path = write_xlsx(tmp_path / "a.xlsx", rows)
    assert replies(f"{path}#columns=message&label=team") == ["post"]
    assert read(path) == [["Late", "post", "#N/A", "=LEN(A2)", "1"]]
    with pytest.raises(UsageError, match="sheet Sheet, cell C2, has the error #N/A"):
        replies(f"{path}#columns=message&label=customer")
    for choice in ("columns=length&label=n", "columns=n&label=length"):
        with pytest.raises(UsageError, match="cell D2, has a formula without a result"):
            open_samples(f"{path}#{choice}")


@pytest.mark.parametrize(("stored", "text"), [("4", "4"), ("0", "=LEN(A2)")])
def test_a_formula_has_its_result_but_not_a_placeholder(tmp_path, stored, text):
    path = write_xlsx(tmp_path / "a.xlsx", [["message", "length"], ["Late", "=LEN(A2)"]])
    replace_in_part(path, SHEET, "<v />", f"<v>{stored}</v>")
    assert read(path) == [["Late", text]]


def test_strict_files_and_odd_styles_are_read(tmp_path):
    path = write_xlsx(tmp_path / "a.xlsx", TICKETS)
    replace_in_part(path, "xl/styles.xml", "<patternFill />", "")
    for part in (SHEET, "xl/workbook.xml"):
        usual = "schemas.openxmlformats.org/spreadsheetml/2006"
        replace_in_part(path, part, usual, "purl.oclc.org/ooxml/spreadsheetml")
    assert read(path) == TICKETS[1:]


def test_an_xls_file_is_read_alike():
    table = Table(Path(workbook_files.__file__).with_name("legacy.xls"))
    assert (table.sheets, table.hidden_rows()) == (["Tickets"], 1)
    assert [list(row.cells.values()) for row in table.rows()] == [
        [text, "delivery", "0110", "04.03.2026", "#N/A"] for text in ("Late", "Wet")
    ]


def test_an_ods_file_shares_nothing_that_its_formats_hide(tmp_path):
    names = [ods_cell(name) for name in ("name", "pin", "salary", "day")]
    cells = [
        ods_cell("Ann"),
        ods_cell("", "string", 'office:string-value="4455"'),
        ods_cell("", "float", 'office:value="900"'),
        ods_cell("###", "date", 'office:date-value="32767-12-31"'),
    ]
    rows = "".join(f"<table:table-row>{''.join(row)}</table:table-row>" for row in (names, cells))
    write_ods_content(path := tmp_path / "a.ods", f"<table:table>{rows}</table:table>")
    assert read(path) == [["Ann", "", "", "###"]]


def test_an_ods_file_is_read_alike(tmp_path):
    def row(*cells, attributes=""):
        return f"<table:table-row {attributes}>{''.join(cells)}</table:table-row>"

    code = ods_cell("0110", "float", 'office:value="110"')
    day = ods_cell("04.03.26", "date", 'office:date-value="2026-03-04"')
    rest = '<table:table-cell table:number-columns-repeated="16000"/>'
    hour = ods_cell("19:30", "time", 'office:time-value="PT19H30M00S"')
    covered = "<table:covered-table-cell/>"
    team = ods_cell("post", more='table:number-rows-spanned="3"')
    rows = [
        row(*map(ods_cell, ("message", "team", "code", "day"))),
        row(ods_cell('Very<text:s text:c="2"/>late'), team, code, day, rest),
        row(ods_cell("Private"), covered, attributes='table:visibility="filter"'),
        row(ods_cell("Wet"), covered, ods_cell("#N/A", more='calcext:value-type="error"'), hour),
        row(rest, attributes='table:number-rows-repeated="1048000"'),
    ]
    write_ods_content(
        path := tmp_path / "a.ods",
        f'<table:table table:name="Draft" table:style-name="hidden">{rows[0]}</table:table>'
        f'<table:table table:name="Tickets">{"".join(rows)}</table:table>',
    )
    first, second = read(path)
    assert (first, second) == (
        ["Very  late", "post", "0110", "04.03.26"],
        ["Wet", "post", "#N/A", "19:30"],
    )
    assert (first[2].value, first[2].number_format) == (110, "0000")
    assert (first[3].value, second[3].value) == (datetime(2026, 3, 4), time(19, 30))
    assert second[2].problem.startswith("sheet Tickets, cell C4, has the error #N/A")


UPLOAD = """
import pathlib, resource, sys
from p2pnet.dashboard.governing import spreadsheets
from p2pnet.data.column_selection import Selection
from p2pnet.errors import UsageError
import psutil

cap = psutil.Process().memory_info().vms + (128 << 20)
resource.setrlimit(resource.RLIMIT_AS, (cap, cap))
for path in map(pathlib.Path, sys.argv[1:]):
    try:
        spreadsheets.describe(path)
        print(spreadsheets.preview(path, Selection("team", ("message",)))["total"])
    except UsageError as error:
        print(error)
"""


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux enforces the cap")
@pytest.mark.more
def test_an_upload_is_read_or_refused_under_a_cap_on_memory(tmp_path):
    def scatter(sheet):
        sheet["T1048576"] = " "
        for _ in range(8):
            other = sheet.parent.create_sheet()
            other["A1"] = other["XFD1048576"] = "x"

    def grown(name, old, new):
        path = write_xlsx(tmp_path / name, TICKETS)
        replace_in_part(path, SHEET, old, new + old)
        return path

    merge = '<mergeCells><mergeCell ref="C1:XFD1048576"/></mergeCells>'
    repeated = ods_cell("x", more='table:number-columns-repeated="16000"')
    write_ods_content(
        ods := tmp_path / "a.ods",
        f'<table:table><table:table-row table:number-rows-repeated="1000000">{repeated}'
        "</table:table-row></table:table>",
    )
    expected = {
        write_xlsx(tmp_path / "far.xlsx", TICKETS, scatter): "2",
        grown("merged.xlsx", "<pageMargins", merge): "2",
        grown("many.xlsx", "</sheetData>", "<c><v>1</v></c>" * 2_000_001): "over 2,000,000 cells",
        grown("packed.xlsx", "</sheetData>", " " * (129 << 20)): "over 128 MiB when it is unpacked",
        ods: "over 2,000,000 cells",
    }
    done = subprocess.run(
        [sys.executable, "-c", UPLOAD, *expected], capture_output=True, text=True, check=True
    )
    for line, words in zip(done.stdout.splitlines(), expected.values(), strict=True):
        assert line == words or f"cannot be read: it has {words}: save" in line


def test_a_parser_that_takes_too_much_memory_is_ended(tmp_path, monkeypatch):
    monkeypatch.setattr(sheets, "WORKER_MEMORY_MAX", 100 << 20)
    path = write_xlsx(tmp_path / "a.xlsx", TICKETS)
    replace_in_part(path, "xl/styles.xml", "<fonts", "<a/>" * 10_000_000 + "<fonts")
    with pytest.raises(UsageError, match="needs over 100 MiB of memory"):
        Table(path)
