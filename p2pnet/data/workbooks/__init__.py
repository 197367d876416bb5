"""Parses workbooks, in the process that `sheets` starts.

`worker` is its program. `xlsx`, `xls` and `ods` each fill a `grid` for every visible sheet.
"""
