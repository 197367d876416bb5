"""Parses data references: a file, URL or glob pattern, with an optional selection.

    houses.csv#label=price&columns=rooms,area[0:1000]
    s3://bucket/sales/year=2026/*
    hf://datasets/owner/name#config=en&split=test

After `#` come the label column, the feature or text columns, a workbook's sheet, the file's
SHA-256, and a dataset's config and split. `task=yes` or `task=no` says whether a language model
learns a table as a task, and `header=no` that its first row is data. `chat_template=no` has a model
read `prompt` and `completion` as they are. `spellings=keep` or `spellings=merge` decides whether
labels that differ only in case or spacing are one.
"""

from __future__ import annotations

import glob
import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from fractions import Fraction
from pathlib import Path
from urllib.parse import quote, unquote

from p2pnet.base.redaction import public_place
from p2pnet.data.column_selection import ALL_COLUMNS, Selection
from p2pnet.errors import UsageError
from p2pnet.net.object_store import open_bucket
from p2pnet.records.manifest import NAME_CHARS_MAX, is_network_id
from p2pnet.v1.records_pb2 import Source

FILES_MAX = 10_000
_ROWS = re.compile(r"(.+)\[(\d*):(\d*)\]", re.DOTALL)
_SHARE = re.compile(r"(.+)\[(?:(\d+(?:\.\d+)?)%|0?):(?:(\d+(?:\.\d+)?)%)?\]", re.DOTALL)
_KEYS = "sha256|label|columns|sheet|header|chat_template|config|split|task|spellings"
_WANTED = re.compile(rf"(.+?)#((?:(?:{_KEYS})=[^#&]*[#&]?)+)", re.DOTALL)
# A reference: "text:", a place, and a selection.
_SOURCE = re.compile(
    r"((?:text:)?)(.*?)"
    rf"((?:#(?:(?:{_KEYS}|weight)=[^#&/]*&?)+)*(?:\[[\d.%]*:[\d.%]*\])?)",
    re.DOTALL,
)
# What surrounds a dataset's name or id in a reference: its scheme, and a weight or a range.
_DECORATION = re.compile(r"^mem://|[#\[].*", re.DOTALL)
_PATTERN = re.compile(r"[*?]|\[[^\]]+\]")


@dataclass(frozen=True, slots=True)
class Reference:
    """A parsed data reference. `rows` is None for all samples, and `sha256` is "" for any file.

    Attributes:
        is_raw: it has `chat_template=no`.
        files: if `with_files` has found a dataset's split, its local files, by their names in
            messages. `place` then only names it.
        is_download: these files are copies, whose times mean nothing.
    """

    place: str
    rows: slice | None = None
    sha256: str = ""
    choice: Selection = ALL_COLUMNS
    config: str = ""
    split: str = ""
    is_raw: bool = False
    files: Mapping[str, Path] = field(default_factory=dict)
    is_download: bool = False


def parse_reference(ref: str) -> Reference:
    """Parses a reference that a user has written, or that `with_choice` has built."""
    ref, rows = rows_of(ref)
    match = None if os.path.exists(ref) else _WANTED.fullmatch(ref)
    if match is None:
        return Reference(ref, rows)
    wanted = dict(part.split("=", 1) for part in re.split("[#&]", match[2]) if part)
    columns = tuple(unquote(name) for name in wanted.get("columns", "").split(",") if name)
    for key in ("task", "header", "chat_template"):
        if wanted.get(key) not in (None, "yes", "no"):
            raise UsageError(f"{public_source(ref)}: write {key}=yes or {key}=no")
    if wanted.get("spellings") not in (None, "keep", "merge"):
        raise UsageError(f"{public_source(ref)}: write spellings=keep or spellings=merge")
    merges = wanted["spellings"] == "merge" if "spellings" in wanted else None
    is_task = wanted["task"] == "yes" if "task" in wanted else None
    has_names = wanted.get("header") != "no"
    label, sheet, config, split = (
        unquote(wanted.get(key, "")) for key in ("label", "sheet", "config", "split")
    )
    choice = Selection(
        label, columns, is_task=is_task, sheet=sheet, has_names=has_names, merges_spellings=merges
    )
    if (is_raw := wanted.get("chat_template") == "no") and choice != ALL_COLUMNS:
        raise UsageError(
            f"{public_source(ref)}: chat_template=no is for the columns prompt and completion: "
            "give them these names, and choose no others"
        )
    return Reference(match[1], rows, wanted.get("sha256", ""), choice, config, split, is_raw)


def with_choice(
    ref: str,
    label: str = "",
    columns: Sequence[str] = (),
    sheet: str = "",
    has_names: bool = True,
    is_task: bool | None = None,
    merges_spellings: bool | None = None,
) -> str:
    """Adds the fields of a `Selection` to a reference."""
    place, _ = rows_of(share_of(ref)[0])
    known = parse_reference(re.sub("[#&]weight=[^#&]*", "", place))
    if (label and known.choice.label) or (columns and known.choice.columns):
        raise UsageError(f"{ref} names columns already: leave out --columns and --label")
    wanted = [f"label={quote(label)}"] if label else []
    wanted += [f"columns={','.join(map(quote, columns))}"] if columns else []
    wanted += [f"sheet={quote(sheet)}"] if sheet else []
    wanted += [] if has_names else ["header=no"]
    wanted += [] if is_task is None else [f"task={'yes' if is_task else 'no'}"]
    if merges_spellings is not None:
        wanted.append(f"spellings={'merge' if merges_spellings else 'keep'}")
    if not wanted:
        return ref
    mark = "#" if known.place == place else "&"
    return f"{place}{mark}{'&'.join(wanted)}{ref.removeprefix(place)}"


def rows_of(ref: str) -> tuple[str, slice | None]:
    """Splits a trailing `[START:STOP]` off a reference. The slice is None for all samples."""
    match = _ROWS.fullmatch(ref)
    if match is None or os.path.exists(ref):
        return ref, None
    return match[1], slice(*(int(number) if number else None for number in match.groups()[1:]))


def share_of(ref: str) -> tuple[str, tuple[Fraction, Fraction] | None]:
    """Splits a trailing `[START%:STOP%]` off a reference. Returns its ends as shares, or None."""
    match = _SHARE.fullmatch(ref)
    if match is None or not (match[2] or match[3]) or os.path.exists(ref):
        return ref, None
    return match[1], (Fraction(match[2] or 0) / 100, Fraction(match[3] or 100) / 100)


def public_source(source: str) -> str:
    """A reference, or several joined by " + ", without directories and without URLs' secrets."""

    def public(part: str) -> str:
        kind, place, selection = _SOURCE.fullmatch(part).groups()  # type: ignore[union-attr]
        return f"{kind}{place and public_place(place)}{selection}"

    whole = _SOURCE.fullmatch(source)  # a directory's name may have " + " in it too
    is_one = whole is not None and os.path.exists(os.path.expanduser(whole[2]))
    return " + ".join(map(public, [source] if is_one else source.split(" + ")))


def sources_of(references: str) -> list[Source]:
    """A dataset's `sources`, from a reference or from several that are joined by " + "."""
    found = []
    for reference in filter(None, public_source(references).split(" + ")):
        name = _DECORATION.sub("", reference)
        if is_network_id(name):
            found.append(Source(reference=reference, dataset_id=name))
        else:
            name = name if len(name) <= NAME_CHARS_MAX else ""
            found.append(Source(reference=reference, name=name))
    return found


def is_pattern(place: str) -> bool:
    """Whether `place` is a glob pattern."""
    if place.startswith(("http://", "https://")) or os.path.exists(Path(place).expanduser()):
        return False
    return _PATTERN.search(place) is not None


def files_of(pattern: str, suffixes: Sequence[str]) -> list[str]:
    """Returns the files that match a glob pattern, sorted by name.

    `**` matches any number of folders. Hidden files and files of other types are left out.

    Raises:
        UsageError: there are none, or too many.
        ResourceError: an object store cannot be read.
    """
    found = glob_bucket(pattern) if pattern.startswith("s3://") else _glob_local(pattern)
    files = [
        path for path in found if not _is_hidden(path) and Path(path).suffix.lower() in suffixes
    ]
    if not files:
        others = f", but {len(found)} others" if found else ""
        advice = f"; for a text corpus, write text:{pattern}" if found else ""
        raise UsageError(
            f"no file {pattern} ends in {', '.join(suffixes)}{others}: check the pattern, and put "
            f"it in quotes{advice}"
        )
    if len(files) > FILES_MAX:
        raise UsageError(f"{pattern} matches {len(files)} files, more than {FILES_MAX}")
    return sorted(files, key=lambda path: path.replace(os.sep, "/"))


def _glob_local(pattern: str) -> list[str]:
    found = glob.glob(os.path.expanduser(pattern), recursive=True)
    return [path for path in found if os.path.isfile(path)]


def glob_bucket(pattern: str) -> list[str]:
    """Returns the URLs of the objects that match a pattern. Raises as `files_of`."""
    before = pattern[: _PATTERN.search(pattern).start()]  # type: ignore[union-attr]
    folder = before.rpartition("/")[0]
    if folder in ("s3:/", "s3:"):
        raise UsageError(f"{pattern} has no bucket: it cannot be a pattern")
    wanted = pattern[len(folder) + 1 :].split("/")
    keys = open_bucket(folder).list("")
    return [f"{folder}/{key}" for key in keys if path_matches(key.split("/"), wanted)]


def path_matches(parts: Sequence[str], wanted: Sequence[str]) -> bool:
    """Whether a path's components match a pattern's."""
    if not wanted or not parts:
        return not parts and all(component == "**" for component in wanted)
    if wanted[0] == "**":
        return path_matches(parts, wanted[1:]) or path_matches(parts[1:], wanted)
    return fnmatchcase(parts[0], wanted[0]) and path_matches(parts[1:], wanted[1:])


def _is_hidden(path: str) -> bool:
    """Whether a file is one that tools leave next to data, such as .part.crc or _SUCCESS."""
    return os.path.basename(path).startswith((".", "_"))
