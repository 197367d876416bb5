"""Writes the workbooks of Excel and LibreOffice.

legacy.xls was written with xlwt. It has a hidden sheet, row and column, merged cells and errors.
"""

import zipfile
from html import escape

import openpyxl

_ODF = "urn:oasis:names:tc:opendocument:xmlns"
_CALC = "urn:org:documentfoundation:names:experimental:calc:xmlns:calcext:1.0"


def write_xlsx(path, rows, edit=lambda sheet: None):
    book = openpyxl.Workbook()
    for row in rows:
        book.active.append(row)
    edit(book.active)
    book.save(path)
    return path


def replace_in_part(path, name, old, new):
    with zipfile.ZipFile(path) as package:
        parts = {each: package.read(each).decode() for each in package.namelist()}
    assert old in parts[name]
    parts[name] = parts[name].replace(old, new)
    with zipfile.ZipFile(path, "w", zipfile.ZIP_DEFLATED, compresslevel=1) as package:
        for each, xml in parts.items():
            package.writestr(each, xml)


def ods_cell(xml, kind="string", more=""):
    attributes = f'office:value-type="{kind}" {more}'
    return f"<table:table-cell {attributes}><text:p>{xml}</text:p></table:table-cell>"


def write_ods(path, rows):
    lines = ("".join(ods_cell(escape(text)) for text in row) for row in rows)
    table = "".join(f"<table:table-row>{line}</table:table-row>" for line in lines)
    write_ods_content(path, f'<table:table table:name="Sheet1">{table}</table:table>')


def write_ods_content(path, tables):
    prefixes = ("office", "style", "table", "text")
    names = " ".join(f'xmlns:{name}="{_ODF}:{name}:1.0"' for name in prefixes)
    with zipfile.ZipFile(path, "w") as package:
        package.writestr("mimetype", "application/vnd.oasis.opendocument.spreadsheet")
        package.writestr("META-INF/manifest.xml", f'<manifest xmlns="{_ODF}:manifest:1.0"/>')
        package.writestr(
            "content.xml",
            f'<office:document-content {names} xmlns:calcext="{_CALC}"><office:automatic-styles>'
            '<style:style style:name="hidden"><style:table-properties table:display="false"/>'
            "</style:style></office:automatic-styles><office:body><office:spreadsheet>"
            f"{tables}</office:spreadsheet></office:body></office:document-content>",
        )


WORKBOOK_WRITERS = {".xlsx": write_xlsx, ".ods": write_ods}
