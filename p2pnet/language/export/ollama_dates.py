"""Translates the date in a chat template to a Go template for Ollama. Sans-I/O.

Ollama's `currentDate` takes no format, so each field is cut out of its YYYY-MM-DD.
"""

from __future__ import annotations

import re
from datetime import date

DATE_FIELD = re.compile("p2pnetdate([YymdBb])")
_DIRECTIVE = re.compile("%(.)")
_SLICES = {"Y": "0 4", "y": "2 4", "m": "5 7", "d": "8 10"}


def strftime_fields(pattern: str, /) -> str:
    """Like a template's `strftime_now`, but writes a `DATE_FIELD` for each usual directive."""
    return _DIRECTIVE.sub(r"p2pnetdate\1", pattern)


def with_date(text: str, day: date) -> str:
    """Fills in each `DATE_FIELD` as Ollama would on a day."""
    return DATE_FIELD.sub(lambda field: day.strftime(f"%{field[1]}"), text)


def go_date_field(directive: str) -> str:
    """The actions that print a field of today's date."""
    if directive in _SLICES:
        return f"{{{{ slice currentDate {_SLICES[directive]} }}}}"
    months = (date(2000, month, 1) for month in range(1, 13))
    action = f'{{{{ if eq (slice currentDate {_SLICES["m"]}) "%m" }}}}%{directive}{{{{ end }}}}'
    return "".join(month.strftime(action) for month in months)
