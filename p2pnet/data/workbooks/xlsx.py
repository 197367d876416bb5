"""Reads .xlsx and .xlsm files with openpyxl's parsers.

`load_workbook` does not serve: it expands every merged range and refuses a file for one odd style
or filter, and in its streaming mode it reports neither hidden rows nor merged cells.
"""

from __future__ import annotations

import io
import re
from collections.abc import Iterator
from typing import IO, Any
from xml.etree.ElementTree import Element, iterparse
from zipfile import ZipFile

from openpyxl.reader.excel import ExcelReader
from openpyxl.utils.cell import range_boundaries
from openpyxl.utils.datetime import MAC_EPOCH, to_excel
from openpyxl.worksheet._reader import WorkSheetParser
from openpyxl.xml.constants import REL_NS, SHARED_STRINGS, SHEET_MAIN_NS, STYLES_TYPE

from p2pnet.data.workbooks.format_codes import BUILT_IN, DATE, GENERAL
from p2pnet.data.workbooks.grid import (
    CELLS_MAX,
    COLUMNS_MAX,
    UNCALCULATED,
    Budget,
    Entry,
    Grid,
    TooLargeError,
    boolean_entry,
    error_entry,
    number_entry,
    text_entry,
)

_NS = f"{{{SHEET_MAIN_NS}}}"
_STRICT = {
    "http://purl.oclc.org/ooxml/spreadsheetml/main": SHEET_MAIN_NS,
    "http://purl.oclc.org/ooxml/officeDocument/relationships": REL_NS,
}
_ESCAPE = re.compile("_x([0-9A-Fa-f]{4})_")
_TRUE = ("1", "true")


class _Package(ZipFile):
    """Converts "Strict Open XML", and paths with backslashes, to the form that openpyxl knows."""

    def __init__(self, file: IO[bytes]) -> None:
        super().__init__(file)
        self.NameToInfo = {part.filename.replace("\\", "/"): part for part in self.infolist()}

    def read(self, name: Any, pwd: bytes | None = None) -> bytes:
        xml = super().read(name, pwd)
        for strict, usual in _STRICT.items():
            xml = xml.replace(strict.encode(), usual.encode())
        return xml

    def elements(self, name: str) -> Iterator[Element]:
        """Yields each element of a part once it is complete; none if there is no such part."""
        if name in self.NameToInfo:
            xml = self.read(name)
            if xml.count(b"</c>") > CELLS_MAX:  # much sooner than by parsing them
                raise TooLargeError(f"{CELLS_MAX:,} cells")
            yield from (element for _, element in iterparse(io.BytesIO(xml)))


def read_xlsx(file: IO[bytes], budget: Budget) -> Iterator[Grid]:
    """Yields the visible sheets."""
    reader = ExcelReader(file, read_only=True, keep_links=False)
    reader.archive = package = _Package(file)
    reader.read_manifest()
    reader.read_workbook()
    book = _Workbook(reader, package)
    for sheet, part in reader.parser.find_sheets():
        if sheet.state == "visible":
            package.getinfo(part.target)  # raises if it is missing, since the file is then damaged
            yield book.read(part.target, Grid(sheet.name, budget))


class _Workbook:
    """What the sheets share."""

    def __init__(self, reader: Any, package: _Package) -> None:
        self._package, self._is_1904 = package, reader.wb.epoch == MAC_EPOCH
        parts = {each.ContentType: each.PartName[1:] for each in reader.package.Override}
        self._formats = _number_formats(package, parts.get(STYLES_TYPE, ""))
        self._strings = list(_strings(package, parts.get(SHARED_STRINGS, "")))
        # XlsxWriter stores 0 as each formula's result, and asks for a calculation.
        settings = package.read(reader.parser.workbook_part_name)
        self._has_placeholders = b'fullCalcOnLoad="1"' in settings

    def read(self, part: str, grid: Grid) -> Grid:
        parser = WorkSheetParser(None, self._strings, data_only=True)
        for element in self._package.elements(part):
            if element.tag == f"{_NS}row":
                number, cells = parser.parse_row(element)
                if _is_hidden(element, "ht"):
                    grid.hidden_rows.add(number)
                for cell, source in zip(cells, element, strict=True):
                    grid.put(number, cell["column"], self._entry(cell, source))
                element.clear()
                parser.row_dimensions.clear()
            elif element.tag == f"{_NS}col" and _is_hidden(element, "width"):
                first, last = int(element.attrib["min"]), int(element.attrib["max"])
                grid.hidden_columns.update(range(max(1, first), min(last, COLUMNS_MAX) + 1))
            elif element.tag == f"{_NS}mergeCell":
                left, top, right, bottom = range_boundaries(element.attrib["ref"])
                grid.merged.append((top, left, bottom, right))
        return grid

    def _entry(self, cell: dict[str, Any], source: Element) -> str | Entry:
        value, kind = cell["value"], cell["data_type"]
        is_missing = value is None or (value == 0 and self._has_placeholders)
        if kind == "n" and is_missing and (formula := source.findtext(f"{_NS}f")) is not None:
            return Entry(f"={formula}", problem=UNCALCULATED)
        code = self._formats.get(cell["style_id"] or 0, GENERAL)
        if value is None:
            return ""
        match kind:
            case "n":
                return number_entry(value, code, is_1904=self._is_1904)
            case "d":
                return number_entry(to_excel(value), DATE if code == GENERAL else code)
            case "b":
                return boolean_entry(value, code)
            case "e":
                return error_entry(value)
        return text_entry(_unescaped(value), code)


def _is_hidden(element: Element, size: str) -> bool:
    return element.get("hidden") in _TRUE or element.get(size) == "0"


def _unescaped(text: str) -> str:
    """A character that XML cannot hold is written as _xHHHH_."""
    if "_x" not in text:
        return text
    text = _ESCAPE.sub(lambda found: chr(int(found[1], 16)), text)
    return text.encode("utf-16", "surrogatepass").decode("utf-16", "replace")


def _strings(package: _Package, part: str) -> Iterator[str]:
    """The shared strings, still escaped. openpyxl's own reader damages an escaped underscore."""
    for element in package.elements(part):
        if element.tag == f"{_NS}si":
            runs = (element, *element.findall(f"{_NS}r"))
            yield "".join(run.findtext(f"{_NS}t", "") for run in runs)
            element.clear()


def _number_formats(package: _Package, part: str) -> dict[int, str]:
    """The format of each style."""
    codes, styles = dict(BUILT_IN), []
    for element in package.elements(part):
        if element.tag == f"{_NS}numFmts":
            codes |= {int(each.attrib["numFmtId"]): each.attrib["formatCode"] for each in element}
        elif element.tag == f"{_NS}cellXfs":
            styles = [int(each.get("numFmtId", 0)) for each in element]
    return {style: codes.get(number) or GENERAL for style, number in enumerate(styles)}
