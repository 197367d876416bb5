"""Tells from their descriptors which datasets were made from which. Sans-I/O.

Tokenizing, mixing or slicing a stored dataset makes a copy of its samples, under another id. The
copy's `sources` say what was copied.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from p2pnet.errors import UsageError
from p2pnet.records.datasets import LICENSE_ID, OpenDataset
from p2pnet.v1.records_pb2 import Dataset


def check_license(license: str) -> None:
    """Raises UsageError unless it is empty, or has the form of an SPDX identifier."""
    if license and not LICENSE_ID.fullmatch(license):
        raise UsageError(
            f"{license[:80]!r} is not a licence's identifier: give one without spaces, such as "
            "cc-by-4.0, cc0-1.0 or apache-2.0"
        )


def has_source(about: Dataset, original: OpenDataset, *, by_name: bool = True) -> bool:
    """Whether a descriptor gives a dataset as one of its sources.

    An id proves that. A name does not, since a file or another dataset may have had the same one.
    """
    ids = about.records.excerpt_of.dataset_id, *(source.dataset_id for source in about.sources)
    if original.dataset_id in ids:
        return True
    if not by_name or not original.about.name:
        return False
    names = (source.name for source in about.sources)
    return original.about.name in names and original.about.created_at_ms <= about.created_at_ms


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
