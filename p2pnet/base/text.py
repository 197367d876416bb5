"""Decodes users' text files, and formats text safely for terminals and spreadsheets."""

from __future__ import annotations

import codecs
import unicodedata
from collections.abc import Collection
from datetime import datetime

from p2pnet.errors import MalformedError

# Byte order marks; some editors call UTF-16 "Unicode". The longer ones come first, because UTF-32's
# mark starts with UTF-16's.
_MARKS = {
    codecs.BOM_UTF8: "utf-8-sig",
    codecs.BOM_UTF32_LE: "utf-32",
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}
_AROUND_PASTED = "\"'`<>()[].,;!?*“”„‘’‚«»‹›。"


def counted(number: int, one: str) -> str:
    """A count with its noun, such as "1 step" or "1,204 steps"."""
    return f"{number:,} {one}{'' if number == 1 else 's'}"


def listed(names: Collection[str], count_max: int = 12, between: str = ", ") -> str:
    """The first of some names, such as "a, b and 3 more"."""
    more = f" and {len(names) - count_max:,} more" if len(names) > count_max else ""
    return between.join(list(names)[:count_max]) + more


def clock_time(wall_ms: int) -> str:
    """The time of day in this machine's time zone, such as 17:04:59."""
    try:
        return f"{datetime.fromtimestamp(wall_ms / 1000):%H:%M:%S}"
    except (OverflowError, OSError, ValueError):  # a peer's timestamp may be out of range
        return "--:--:--"


def decode_text(data: bytes) -> str:
    """Decodes a text file, removing any byte order mark.

    Raises:
        MalformedError: the data is not text in UTF-8, UTF-16 or UTF-32.
    """
    encoding = encoding_of(data)
    try:
        return data.decode(encoding)
    except UnicodeDecodeError as error:
        if encoding != "utf-8" or b"\0" in data:
            raise MalformedError("it is not text, or is damaged") from None
        raise not_utf8(data.count(b"\n", 0, error.start) + 1) from None


def encoding_of(start: bytes) -> str:
    """The codec for a file that starts with these bytes. It removes any byte order mark."""
    return next((codec for mark, codec in _MARKS.items() if start.startswith(mark)), "utf-8")


def not_utf8(line: int) -> MalformedError:
    """The error for a file in a legacy encoding."""
    return MalformedError(
        f"line {line} is not UTF-8; if the file comes from Windows, save it there as UTF-8 (in "
        "Excel: CSV UTF-8), or convert it with `iconv -f WINDOWS-1252 -t UTF-8 FILE > NEW`, with "
        "its own code page unless it is in a Western European language"
    )


def printable(text: str) -> str:
    """Replaces control characters and line breaks, so that untrusted text is safe to print."""
    return text if text.isprintable() else "".join(c if c.isprintable() else " " for c in text)


def caseless(text: str) -> str:
    """What is equal for a text in any case and normal form.

    A capital I is also that of Turkish's dotless i, so an i's dot cannot count.
    """
    folded = unicodedata.normalize("NFC", text.casefold())
    return folded.replace("i\u0307", "i").replace("\u0131", "i")


def unwrapped(pasted: str) -> str:
    """A link, address or id without what mail and chat programs add to it.

    That is quotes and punctuation around it, a final slash, and spaces, line breaks, a reply's ">"
    and invisible characters anywhere.
    """
    kept = (c for c in pasted if not (c.isspace() or c == ">" or unicodedata.category(c) == "Cf"))
    return "".join(kept).lstrip(_AROUND_PASTED).rstrip(f"{_AROUND_PASTED}/")


def cell(text: str) -> str:
    """Escapes a CSV cell so that spreadsheets do not run it as a formula."""
    return f"'{text}" if text.startswith(("=", "+", "-", "@")) else text
