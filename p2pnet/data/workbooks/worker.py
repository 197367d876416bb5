"""Reads a workbook from its standard input, and prints its visible sheets as JSON.

That is a list of the fields of `sheets.Sheet`, or the reason why the file cannot be read.
"""

from __future__ import annotations

import base64
import gzip
import io
import json
import signal
import sys
from collections.abc import Iterator
from typing import IO, TYPE_CHECKING, Any
from zipfile import ZipFile

from p2pnet.errors import MalformedError

if TYPE_CHECKING:
    from p2pnet.data.workbooks.grid import Grid

_OLE_MAGIC = b"\xd0\xcf\x11\xe0"
_PARSED_PARTS = (".xml", ".rels")


def read_workbook(file: IO[bytes]) -> list[dict[str, Any]] | str:
    """Returns what the process prints."""
    try:
        return [sheet for sheet in map(_sheet_json, _grids(file)) if sheet["last_row"]]
    except MalformedError as error:
        return str(error)
    except MemoryError:
        return "there is not enough memory for it: save the sheet that you need as .csv"
    except Exception:  # the parsers raise almost any type
        return (
            "it is damaged, has a password or is no workbook: open it in a spreadsheet program, "
            "and save it as .xlsx without a password"
        )


def _grids(file: IO[bytes]) -> Iterator[Grid]:
    """Goes by the content, since a suffix is often wrong."""
    from p2pnet.data.workbooks import grid, ods, xls, xlsx

    is_xls = file.read(len(_OLE_MAGIC)) == _OLE_MAGIC
    file.seek(0)
    if is_xls:
        return xls.read_xls(file, grid.Budget())
    package = ZipFile(file)
    parts = [part for part in package.infolist() if part.filename.endswith(_PARSED_PARTS)]
    if sum(part.file_size for part in parts) > grid.UNPACKED_BYTES_MAX:
        raise grid.TooLargeError(f"{grid.UNPACKED_BYTES_MAX >> 20} MiB when it is unpacked")
    if "content.xml" in package.NameToInfo:
        return ods.read_ods(package.open("content.xml"), grid.Budget())
    return xlsx.read_xlsx(file, grid.Budget())


def _sheet_json(grid: Grid) -> dict[str, Any]:
    columns, hidden_rows = grid.finish()
    packed, number = io.BytesIO(), 0
    with gzip.open(packed, "wt", compresslevel=1, encoding="ascii") as lines:
        for number, cells in grid.rows(columns):
            lines.write(json.dumps([number, cells]) + "\n")
    return {
        "name": grid.name,
        "columns": columns,
        "hidden": [at for at, column in enumerate(columns) if column in grid.hidden_columns],
        "hidden_rows": hidden_rows,
        "unsupported_formats": grid.unsupported_formats(),
        "last_row": number,
        "packed": base64.b64encode(packed.getvalue()).decode(),
    }


def main() -> None:
    """Answers one file."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # its parent ends it
    # openpyxl would import these if it could, which takes longer than reading most files.
    sys.modules.update(dict.fromkeys(("numpy", "PIL"), None))  # type: ignore[arg-type]
    json.dump(read_workbook(sys.stdin.buffer), sys.stdout)


if __name__ == "__main__":
    main()
