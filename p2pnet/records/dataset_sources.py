"""Tells from their descriptors which datasets were made from which. Sans-I/O.

Tokenizing, mixing or slicing a stored dataset makes a copy of its samples, under another id.
Earlier releases refuse a descriptor with new fields, so only its `source` says what was copied: it
has the references that the user gave, joined by " + ". A licence follows them as `#license=ID`.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable

from p2pnet.errors import UsageError
from p2pnet.records.datasets import SOURCE_CHARS_MAX, OpenDataset
from p2pnet.v1.records_pb2 import Dataset

# What `p2pnet.data.token_shards` puts before the references.
_TOKEN_COUNTS = re.compile(r"^tokens/\d+ (?:\w+=\w+ )+")
# What surrounds a name or id in a reference: its scheme, and a weight or a range.
_DECORATION = re.compile(r"^mem://|[#\[].*")
_ORIGINALS = re.compile(r"originals:(\d{1,18}) \+ ")
_LICENSE_MARK = "#license="
_LICENSE_ID = re.compile(r"[A-Za-z0-9][A-Za-z0-9.+-]{0,63}")


def check_license(license: str) -> None:
    """Raises UsageError unless it is empty, or has the form of an SPDX identifier."""
    if license and not _LICENSE_ID.fullmatch(license):
        raise UsageError(
            f"{license[:80]!r} is not a licence's identifier: give one without spaces, such as "
            "cc-by-4.0, cc0-1.0 or apache-2.0"
        )


def with_license(source: str, license: str) -> str:
    """Appends a licence, if there is one, to as much of a `source` as leaves room for it."""
    suffix = _LICENSE_MARK + license if license else ""
    return source[: SOURCE_CHARS_MAX - len(suffix)] + suffix


def split_license(source: str) -> tuple[str, str | None]:
    """Undoes `with_license`. An unknown licence is None."""
    rest, mark, license = source.rpartition(_LICENSE_MARK)
    return (rest, license) if mark and _LICENSE_ID.fullmatch(license) else (source, None)


def with_originals(source: str, count: int) -> str:
    """Notes that only the first samples are sure to be as written: later ones may be variants."""
    return f"originals:{count} + {source}"


def split_originals(source: str) -> tuple[str, int | None]:
    """Undoes `with_originals`. The count is None for data without variants."""
    match = _ORIGINALS.match(source)
    return (source[match.end() :], int(match[1])) if match else (source, None)


def is_source_truncated(about: Dataset) -> bool:
    """Whether a dataset may have more sources than fit into its descriptor."""
    return len(about.source) >= SOURCE_CHARS_MAX


def bare_reference(reference: str) -> str:
    """The name or id in a reference."""
    return _DECORATION.sub("", reference)


def has_source(about: Dataset, original: OpenDataset, *, by_name: bool = True) -> bool:
    """Whether a descriptor gives a dataset as one of its sources.

    An id proves that. A name does not, since a file or another dataset may have had the same one.
    """
    references = _TOKEN_COUNTS.sub("", about.source).split(" + ")
    sources = set(map(bare_reference, references))
    if original.dataset_id in sources:
        return True
    if not by_name or not original.about.name:
        return False
    return original.about.name in sources and original.about.created_at_ms <= about.created_at_ms


def copies_of(
    original: OpenDataset,
    candidates: Iterable[OpenDataset],
    is_copy: Callable[[OpenDataset, OpenDataset], bool],
) -> list[OpenDataset]:
    """The candidates that were made from a dataset or from its copies, each after its source.

    Args:
        is_copy: whether its first argument was made directly from its second.
    """
    others = {each.dataset_id: each for each in candidates}
    others.pop(original.dataset_id, None)
    found = [original]
    for source in found:  # a breadth-first search: the list grows
        copies = [name for name, each in others.items() if is_copy(each, source)]
        found.extend(others.pop(name) for name in copies)
    return found[1:]
