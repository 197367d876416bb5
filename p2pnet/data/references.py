"""What users name as data: a file or URL, several by a pattern, and what they want of it.

    houses.csv#label=price&columns=rooms,area[0:1000]
    s3://bucket/sales/year=2026/*

Behind `#` are the column with the labels, those with the samples, and the SHA-256 that a file has.
"""

from __future__ import annotations

import glob
import os
import re
from collections.abc import Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path
from urllib.parse import quote, unquote

from p2pnet.data.column_selection import ALL, ColumnSelection
from p2pnet.errors import UsageError
from p2pnet.net.object_store import open_bucket

FILES_MAX = 10_000
_ROWS = re.compile(r"(.+)\[(\d*):(\d*)\]", re.DOTALL)
_WANTED = re.compile(r"(.+?)#((?:(?:sha256|label|columns)=[^#&]*&?)+)", re.DOTALL)
_PATTERN = re.compile(r"[*?]|\[[^\]]+\]")


@dataclass(frozen=True, slots=True)
class Reference:
    """A reference in its parts; `rows`: None: all samples; `sha256`: "": any file."""

    place: str
    rows: slice | None = None
    sha256: str = ""
    choice: ColumnSelection = ALL


def parse_reference(ref: str) -> Reference:
    """The parts of what a user has written, or what `with_choice` has made of it."""
    ref, rows = rows_of(ref)
    match = None if os.path.exists(ref) else _WANTED.fullmatch(ref)
    if match is None:
        return Reference(ref, rows)
    wanted = dict(part.split("=", 1) for part in match[2].split("&") if part)
    columns = tuple(unquote(it) for it in wanted.get("columns", "").split(",") if it)
    choice = ColumnSelection(unquote(wanted.get("label", "")), columns)
    return Reference(match[1], rows, wanted.get("sha256", ""), choice)


def with_choice(ref: str, label: str = "", columns: Sequence[str] = ()) -> str:
    """The same data, with these columns of its tables."""
    place, _ = rows_of(ref)
    known = parse_reference(place)
    if (label and known.choice.label) or (columns and known.choice.columns):
        raise UsageError(f"{ref} names columns already: leave out --columns and --label")
    wanted = [f"label={quote(label)}"] if label else []
    wanted += [f"columns={','.join(map(quote, columns))}"] if columns else []
    if not wanted:
        return ref
    mark = "#" if known.place == place else "&"
    return f"{place}{mark}{'&'.join(wanted)}{ref.removeprefix(place)}"


def rows_of(ref: str) -> tuple[str, slice | None]:
    """What comes before a `[START:STOP]` at the end, and these numbers; None: all samples."""
    match = _ROWS.fullmatch(ref)
    if match is None or os.path.exists(ref):
        return ref, None
    return match[1], slice(*(int(number) if number else None for number in match.groups()[1:]))


def is_pattern(place: str) -> bool:
    """Whether it may stand for several files."""
    if place.startswith(("http://", "https://")) or os.path.exists(Path(place).expanduser()):
        return False
    return _PATTERN.search(place) is not None


def files_of(pattern: str, suffixes: Sequence[str]) -> list[str]:
    """The files that a pattern stands for, in the order of their names.

    `**` stands for any folders. Hidden files, and those of other types, are left out.

    Raises:
        UsageError: there are none, or too many.
        ResourceError: an object store cannot be read.
    """
    found = _in_bucket(pattern) if pattern.startswith("s3://") else _here(pattern)
    files = [it for it in found if not _is_hidden(it) and Path(it).suffix.lower() in suffixes]
    if not files:
        others = f", but {len(found)} others" if found else ""
        raise UsageError(
            f"no file {pattern} ends in {', '.join(suffixes)}{others}: check the pattern, and put "
            "it in quotes"
        )
    if len(files) > FILES_MAX:
        raise UsageError(f"{pattern} stands for {len(files)} files, more than {FILES_MAX}")
    return sorted(files)


def _here(pattern: str) -> list[str]:
    found = glob.glob(os.path.expanduser(pattern), recursive=True)
    return [it for it in found if os.path.isfile(it)]


def _in_bucket(pattern: str) -> list[str]:
    before = pattern[: _PATTERN.search(pattern).start()]  # type: ignore[union-attr]
    folder = before.rpartition("/")[0]
    if folder in ("s3:/", "s3:"):
        raise UsageError(f"{pattern} has no bucket: it cannot be a pattern")
    wanted = pattern[len(folder) + 1 :].split("/")
    keys = open_bucket(folder).list("")
    return [f"{folder}/{key}" for key in keys if _fits(key.split("/"), wanted)]


def _fits(parts: Sequence[str], wanted: Sequence[str]) -> bool:
    """Whether a path, in its parts, is one that a pattern stands for."""
    if not wanted or not parts:
        return not parts and all(it == "**" for it in wanted)
    if wanted[0] == "**":
        return _fits(parts, wanted[1:]) or _fits(parts[1:], wanted)
    return fnmatchcase(parts[0], wanted[0]) and _fits(parts[1:], wanted[1:])


def _is_hidden(path: str) -> bool:
    """As tools leave them beside data: .part.crc, _SUCCESS."""
    return path.rpartition("/")[2].startswith((".", "_"))
