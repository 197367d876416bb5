"""Text as people save it, and as a terminal can show it."""

from __future__ import annotations

import codecs
from datetime import datetime

from p2pnet.errors import MalformedError

# Byte order marks, as editors put before what some call "Unicode": UTF-16. The longer ones first,
# as that of UTF-32 begins as that of UTF-16.
_MARKS = {
    codecs.BOM_UTF8: "utf-8",
    codecs.BOM_UTF32_LE: "utf-32-le",
    codecs.BOM_UTF32_BE: "utf-32-be",
    codecs.BOM_UTF16_LE: "utf-16-le",
    codecs.BOM_UTF16_BE: "utf-16-be",
}


def counted(number: int, one: str) -> str:
    """For example "1 step", and "1,204 steps"."""
    return f"{number:,} {one}{'' if number == 1 else 's'}"


def clock_time(wall_ms: int) -> str:
    """The time of day in this machine's time zone, such as 17:04:59."""
    try:
        return f"{datetime.fromtimestamp(wall_ms / 1000):%H:%M:%S}"
    except (OverflowError, OSError, ValueError):  # of a peer
        return "--:--:--"


def decode_text(data: bytes) -> str:
    """The text of a file, without a byte order mark.

    Raises:
        MalformedError: it is in another encoding than UTF-8, UTF-16 or UTF-32, or no text.
    """
    mark = next((mark for mark in _MARKS if data.startswith(mark)), b"")
    try:
        return data[len(mark) :].decode(_MARKS.get(mark, "utf-8"))
    except UnicodeDecodeError as error:
        if mark or b"\0" in data:
            raise MalformedError("it is not text, or is damaged") from None
        line = data.count(b"\n", 0, error.start) + 1
        raise MalformedError(
            f"line {line} is not UTF-8; if the file comes from Windows, save it there as UTF-8 (in "
            "Excel: CSV UTF-8), or convert it with `iconv -f WINDOWS-1252 -t UTF-8 FILE > NEW`"
        ) from None


def printable(text: str) -> str:
    """One line that cannot control a terminal, whoever has sent the text."""
    return "".join(c if c.isprintable() else " " for c in text)


def cell(text: str) -> str:
    """A text for a table that no spreadsheet takes for a formula."""
    return f"'{text}" if text.startswith(("=", "+", "-", "@")) else text
