"""Reads OpenDocument spreadsheets, which store each cell's text as it is shown.

The libraries for them hold the whole document, and expand each run of repeated cells.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from datetime import datetime
from itertools import product
from typing import IO
from xml.etree.ElementTree import Element, iterparse

from openpyxl.utils.datetime import to_excel

from p2pnet.data.workbooks.format_codes import DATE, DATE_AND_TIME, GENERAL
from p2pnet.data.workbooks.grid import (
    COLUMNS_MAX,
    ROWS_MAX,
    UNCALCULATED,
    Budget,
    Entry,
    Grid,
    boolean_entry,
    error_entry,
    number_entry,
)

_OFFICE, _STYLE, _TABLE, _TEXT = (
    f"{{urn:oasis:names:tc:opendocument:xmlns:{name}:1.0}}"
    for name in ("office", "style", "table", "text")
)
_CALC = "{urn:org:documentfoundation:names:experimental:calc:xmlns:calcext:1.0}"
_SPACES = {f"{_TEXT}s": " ", f"{_TEXT}tab": "\t", f"{_TEXT}line-break": "\n"}
_SPACES_MAX = 1 << 15
_DURATION = re.compile(r"PT(\d+)H(\d+)M([\d.]+)S")


def read_ods(content: IO[bytes], budget: Budget) -> Iterator[Grid]:
    """Yields the visible sheets of a content.xml."""
    hidden_styles, grid, row, column = set[str | None](), None, 1, 1
    for event, element in iterparse(content, ("start", "end")):
        if event == "start":
            if element.tag == f"{_TABLE}table":
                is_hidden = element.get(f"{_TABLE}style-name") in hidden_styles
                grid = None if is_hidden else Grid(element.get(f"{_TABLE}name", ""), budget)
                row = column = 1
        elif element.tag == f"{_STYLE}style":
            if any(each.get(f"{_TABLE}display") == "false" for each in element):
                hidden_styles.add(element.get(f"{_STYLE}name"))
        elif element.tag == f"{_TABLE}table-row":
            rows = _run(element, "rows-repeated", row, ROWS_MAX)
            if grid:
                _read_row(element, rows, grid)
            row = rows.stop
            element.clear()
        elif element.tag == f"{_TABLE}table-column" and grid:
            columns = _run(element, "columns-repeated", column, COLUMNS_MAX)
            grid.hidden_columns.update(columns if _is_hidden(element) else ())
            column = columns.stop
        elif element.tag == f"{_TABLE}table" and grid:
            yield grid
            grid = None


def _run(element: Element, count: str, first: int, last_max: int) -> range:
    return range(first, min(first + int(element.get(f"{_TABLE}number-{count}", 1)), last_max + 1))


def _is_hidden(element: Element) -> bool:
    return element.get(f"{_TABLE}visibility", "visible") != "visible"


def _read_row(element: Element, rows: range, grid: Grid) -> None:
    column = 1
    for cell in element:
        columns = _run(cell, "columns-repeated", column, COLUMNS_MAX)
        if cell.tag == f"{_TABLE}table-cell" and (entry := _entry(cell)):
            for place in product(rows, columns):
                grid.put(*place, entry)
            if len(spanned := _run(cell, "rows-spanned", rows.start, ROWS_MAX)) > 1:
                grid.merged += [(rows.start, at, spanned[-1], at) for at in columns]
        column = columns.stop
    grid.hidden_rows.update(rows if _is_hidden(element) else ())


def _entry(cell: Element) -> str | Entry:
    paragraphs = cell.findall(f"{_TEXT}p")
    text = "\n".join(map(_text, paragraphs))
    kind, formula = cell.get(f"{_OFFICE}value-type"), cell.get(f"{_TABLE}formula")
    if cell.get(f"{_CALC}value-type") == "error":
        return error_entry(text)
    if formula and kind is None and not len(cell):
        return Entry(formula.removeprefix("of:"), problem=UNCALCULATED)
    if paragraphs and not text.strip():  # its format hides it; see `number_entry` for zeros
        return Entry("", 0) if cell.get(f"{_OFFICE}value") == "0" else ""
    match kind:
        case "float" | "percentage" | "currency":
            value = float(cell.attrib[f"{_OFFICE}value"])
            found = _number(value, text)
        case "date":
            try:
                moment = datetime.fromisoformat(cell.attrib[f"{_OFFICE}date-value"])
            except ValueError:  # such as an id in a column of dates
                return text
            code = DATE_AND_TIME if moment.hour or moment.minute else DATE
            found = number_entry(to_excel(moment.replace(tzinfo=None)), code)
        case "time" if parts := _DURATION.fullmatch(cell.attrib[f"{_OFFICE}time-value"]):
            hours, minutes, seconds = map(float, parts.groups())
            days = (hours + minutes / 60 + seconds / 3600) / 24
            found = number_entry(days, "hh:mm:ss" if days < 1 else "[h]:mm:ss")
        case "boolean":
            found = boolean_entry(cell.get(f"{_OFFICE}boolean-value") == "true")
        case _:
            return (text or cell.get(f"{_OFFICE}string-value", "")) if kind or text.strip() else ""
    return found._replace(text=text or found.text)


def _number(value: float, text: str) -> Entry:
    """With a format in which Excel shows the same text, if a simple one does."""
    plain = number_entry(value, GENERAL)
    parts = re.fullmatch(r'-?([^\d"]*)([\d,]+)(\.\d+)?(%?)([^\d"]*)', text)
    if parts is None or plain.text == text:
        return plain
    before, whole, decimals, percent, after = parts.groups("")
    digits = "#,##0" if "," in whole else "0" * (len(whole) if whole[0] == "0" else 1)
    code = f'"{before}"{digits}{re.sub("[1-9]", "0", decimals)}{percent}"{after}"'
    found = number_entry(value, code.replace('""', ""))
    return found if found.text == text else plain


def _text(element: Element) -> str:
    if element.tag in _SPACES:
        return _SPACES[element.tag] * min(int(element.get(f"{_TEXT}c", 1)), _SPACES_MAX)
    return (element.text or "") + "".join(_text(each) + (each.tail or "") for each in element)
