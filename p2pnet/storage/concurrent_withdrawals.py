"""Merges withdrawals from one dataset that trusted nodes have accepted independently. Sans-I/O.

Each has left a remainder that still has the other's examples. One remainder counts, and the others
are its *rivals*. A trusted node then takes out of it whatever the rivals lack.
"""

from __future__ import annotations

from bisect import bisect
from collections.abc import Collection, Iterable, Iterator, Mapping
from copy import deepcopy

from p2pnet.v1.data_pb2 import RivalRemainder, Withdrawal

NUMBERED_EXAMPLES_MAX = 256  # of one entry; it bounds the table's size
RIVALS_MAX = 8

Entries = Mapping[str, Withdrawal]


def add_rivals(kept: Withdrawal, other: Withdrawal) -> None:
    """Adds another withdrawal of the same dataset to an entry.

    Nothing remains if one of them is of the whole dataset, or does not name its examples.
    """
    found = {each.dataset_id: deepcopy(each) for each in (*_branches(other), *_branches(kept))}
    own = found.pop(kept.remainder)
    if not found:
        return
    del kept.rivals[:]
    if len(found) <= RIVALS_MAX and all(each.examples for each in (own, *found.values())):
        kept.rivals.extend(found[name] for name in sorted(found))
    else:
        kept.remainder = ""
        del kept.examples[:]


def _branches(entry: Withdrawal) -> list[RivalRemainder]:
    return [RivalRemainder(dataset_id=entry.remainder, examples=entry.examples), *entry.rivals]


def _real(entries: Entries, dataset_id: str) -> Withdrawal | None:
    entry = entries.get(dataset_id)
    return entry if entry is not None and entry.withdrawn_at_ms and not entry.is_rival else None


def _chain(entries: Entries, dataset_id: str) -> list[Withdrawal]:
    """The withdrawals from a dataset, from its remainder, and so on."""
    found: dict[str, Withdrawal] = {}
    while dataset_id not in found and (entry := _real(entries, dataset_id)) is not None:
        found[dataset_id], dataset_id = entry, entry.remainder
    return list(found.values())


def rival_entries(entries: Entries) -> Iterator[Withdrawal]:
    """Yields the missing entries for rivals, by which they and their copies are deleted."""
    for entry in entries.values():
        for rival in entry.rivals:
            chain = _chain(entries, rival.dataset_id)
            name = chain[-1].remainder if chain else rival.dataset_id
            if name and not (name in entries and entries[name].withdrawn_at_ms):
                made = deepcopy(entry)
                made.dataset_id, made.is_rival, made.governor = name, True, ""
                del made.examples[:], made.rivals[:]
                yield made


def left_over(entries: Entries) -> dict[str, frozenset[int] | None]:
    """By present remainder, the numbers of the examples that rivals lack; None for all."""
    found: dict[str, frozenset[int] | None] = {}
    rivals = {rival.dataset_id for entry in entries.values() for rival in entry.rivals}
    undone = {each.dataset_id for name in rivals for each in _chain(entries, name)}
    for entry in entries.values():
        if not entry.rivals or entry.dataset_id in undone:
            continue
        chain = _chain(entries, entry.dataset_id)
        if not (present := chain[-1].remainder) or present in entries.keys() & rivals:
            continue
        numbers, known = _withdrawn(entries, entry.dataset_id, ()), found.get(present, frozenset())
        if numbers is None or known is None:
            found[present] = None
            continue
        for each in chain:
            numbers = numbers_after(numbers, each.examples)
        if numbers:
            found[present] = known | numbers
    return found


def _withdrawn(entries: Entries, dataset_id: str, path: tuple[str, ...]) -> set[int] | None:
    """The numbers of a dataset's examples that any of its last remainders lacks; None for all."""
    numbers = set[int]()
    for entry in reversed(_chain(entries, dataset_id)):
        if not entry.examples or entry.dataset_id in path:
            return None
        numbers = _numbers_before(numbers, entry.examples)
        for rival in entry.rivals:
            later = _withdrawn(entries, rival.dataset_id, (*path, entry.dataset_id))
            if later is None:
                return None
            numbers |= _numbers_before(later, rival.examples)
    return numbers


def numbers_after(numbers: Iterable[int], gone: Collection[int]) -> set[int]:
    """The numbers that these examples have in a remainder, unless they are among those `gone`."""
    in_order = sorted(gone)
    return {number - bisect(in_order, number) for number in set(numbers).difference(gone)}


def _numbers_before(numbers: Iterable[int], gone: Collection[int]) -> set[int]:
    """The numbers that a remainder's examples had in its dataset, and those that are `gone`."""
    found, in_order = set(gone), sorted(gone)
    for number in numbers:
        before = number
        for each in in_order:
            before += each <= before
        found.add(before)
    return found
