"""Leaves single examples out of a contribution, and out of its author's later ones.

The trusted nodes keep one list of such examples for all governors, as a dataset: a row has a digest
of the author, and one of the example. The list only decides what a governor's next proposal leaves
out. Jobs never read it: they train on the excerpts in the mix (`p2pnet.records.excerpts`).
"""

from __future__ import annotations

import json
import logging
import re
import secrets
from collections import defaultdict
from collections.abc import Collection, Iterator
from copy import deepcopy
from typing import Any, NamedTuple

import numpy as np

from p2pnet.base.keys import KeyPair, sha256
from p2pnet.base.tasks import cancellable, check_cancelled
from p2pnet.base.text import counted
from p2pnet.client import datasets
from p2pnet.client.datasets import stored_datasets
from p2pnet.client.session import Session
from p2pnet.data.arrays import Samples
from p2pnet.data.stored_records import holds_records
from p2pnet.errors import NotFoundError, P2PNetError, UsageError
from p2pnet.language.data.columns import Columns
from p2pnet.language.data.records import OTHER_KEYS
from p2pnet.language.data.rows import Row
from p2pnet.language.data.sources import RecordSource, fetch_records
from p2pnet.language.feedback.review import turns_of
from p2pnet.records.datasets import OpenDataset, sign_dataset
from p2pnet.records.excerpts import Original, Statuses, original_of
from p2pnet.storage.contributions import PENDING_MS
from p2pnet.v1.records_pb2 import Dataset

logger = logging.getLogger(__name__)

LEFT_OUT_MAX = 100_000
_AUTHOR_BYTES, _KEY_BYTES = 8, 24
_NO_KEY = bytes(_KEY_BYTES)  # a dataset cannot be empty
_NAME_CHARS_KEPT = 48
_WITHOUT = re.compile(r"(.*)[#&]without=(.*)")


class Without(NamedTuple):
    """The examples to leave out, counted from 0. With `is_exact`, all others are put back."""

    numbers: frozenset[int] = frozenset()
    is_exact: bool = False


def split_without(ref: str) -> tuple[str, Without]:
    """Removes `#without=2,5`, `#without=only:2,5` or `#without=none` from a reference."""
    if (match := _WITHOUT.fullmatch(ref)) is None:
        return ref, Without()
    if match[2] == "none":
        return match[1], Without(is_exact=True)
    if not (given := re.fullmatch(r"(only:)?([0-9]{1,15}(,[0-9]{1,15})*)", match[2])):
        raise UsageError(
            f"{ref}: give the numbers of `p2pnet data read`, as in #without=2,5, or #without=none"
        )
    return match[1], Without(frozenset(map(int, given[2].split(","))), is_exact=bool(given[1]))


def are_versions(one: Original, other: Original) -> bool:
    """Whether a mix needs only one: a contribution from the chat has all of a user's examples."""
    are_from_chat = one.are_chat_examples and other.are_chat_examples
    return one.dataset_id == other.dataset_id or (are_from_chat and one.author == other.author)


def _author_digest(author: str) -> bytes:
    return sha256(author.encode())[:_AUTHOR_BYTES]


class ExampleKeys:
    """Identifies an author's examples by their texts, wherever they are in a dataset.

    A key includes the example's rank among its copies. So leaving out a duplicate keeps the first
    copy, and leaving out that one keeps none.
    """

    def __init__(self, author: str, source: RecordSource) -> None:
        self.count = 0
        self._author = _author_digest(author)
        self._equal = defaultdict[bytes, list[int]](list)  # the examples' numbers, by digest
        for row in source.rows():
            check_cancelled()
            turns = [turn for turn in turns_of(row.text) if turn[0] != OTHER_KEYS]
            self._equal[sha256(json.dumps(turns).encode())].append(self.count)
            self.count += 1

    def numbers_of(self, keys: Collection[bytes]) -> set[int]:
        """The examples that have these keys, and all further copies of them."""
        found: set[int] = set()
        for digest, numbers in self._equal.items():
            ranks = (rank for rank in range(len(numbers)) if self._key(digest, rank) in keys)
            found.update(numbers[next(ranks, len(numbers)) :])
        return found

    def keys_of(self, numbers: Collection[int]) -> set[bytes]:
        """The keys of these examples. They count as the last of their copies."""
        return {
            self._key(digest, rank)
            for digest, equal in self._equal.items()
            for rank in range(sum(each not in numbers for each in equal), len(equal))
        }

    def _key(self, digest: bytes, rank: int) -> bytes:
        return (self._author + sha256(digest + b"%d" % rank))[:_KEY_BYTES]


async def read_left_out(session: Session, held: datasets.Held, statuses: Statuses) -> set[bytes]:
    """The keys in the newest list. Raises as `datasets.download`."""
    if not (lists := _lists(held, statuses)):
        return set()
    rows, _, _ = await datasets.download(session, *held[lists[-1].dataset_id])
    return {row.tobytes() for row in rows} - {_NO_KEY}


def _lists(held: datasets.Held, statuses: Statuses) -> list[OpenDataset]:
    """Oldest first."""
    signed = (dataset for name, (dataset, _) in held.items() if statuses[name].by_governor)
    found = (dataset for dataset in signed if dataset.about.is_left_out_list)
    return sorted(found, key=lambda each: (each.about.created_at_ms, each.dataset_id))


async def _write_list(
    session: Session, governor: KeyPair, keys: set[bytes], earlier: list[OpenDataset]
) -> None:
    if len(keys) > LEFT_OUT_MAX:
        raise UsageError(
            f"a community can leave out {LEFT_OUT_MAX:,} examples: ask the author to delete these"
        )
    rows = np.frombuffer(b"".join(sorted(keys)) or _NO_KEY, np.uint8).reshape(-1, _KEY_BYTES)
    samples = Samples(rows, np.zeros(len(rows), np.uint8))
    name = f"left-out-examples-{secrets.token_hex(3)}"
    facts = Dataset(is_left_out_list=True)
    about = deepcopy((await datasets.sign(governor, name, samples, facts)).about)
    if earlier:  # another governor's clock may be ahead
        about.created_at_ms = max(about.created_at_ms, earlier[-1].about.created_at_ms + 1)
    await datasets.upload(session, sign_dataset(governor, about), samples)
    for own in (each for each in earlier if each.about.owner == governor.public_key):
        try:
            await datasets.drop(session, governor, own.dataset_id)
        except P2PNetError as error:
            logger.info("%s stays until the next list: %s", own.about.name, error)


class _Excerpt(RecordSource):
    """The rows keep their dates, by which the newest of several replies wins."""

    def __init__(self, source: RecordSource, skipped: set[int]) -> None:
        self.name, self.date = source.name, source.date
        self.source, self._skipped = source, skipped

    def columns(self) -> Columns | None:
        return self.source.columns()

    def identity(self) -> Any:
        return [self.source.identity(), sorted(self._skipped)]

    def _all_rows(self) -> Iterator[Row]:
        for number, row in enumerate(self.source.rows()):
            check_cancelled()
            if number not in self._skipped:
                yield row._replace(date=row.date or self.date)


async def leave_out(
    session: Session, governor: KeyPair, dataset: OpenDataset, without: Without
) -> OpenDataset:
    """Returns the dataset, or a new excerpt of it that lacks these examples.

    Unless they are exact, it also lacks those of its author that were left out before.

    Raises:
        UsageError: it has no such examples, or no others.
    """
    name, numbers = dataset.about.name or dataset.dataset_id, set(without.numbers)
    if not holds_records(dataset.about):
        if numbers:
            raise UsageError(f"{name} has no conversations: accept or reject all of it")
        return dataset
    held, statuses = await stored_datasets(session)
    original, listed = original_of(dataset, statuses), await read_left_out(session, held, statuses)
    author = _author_digest(original.author)
    if not numbers and not any(key.startswith(author) for key in listed):
        return dataset
    if dataset.dataset_id not in held:
        raise NotFoundError(f"no online trusted node has {name}: try again when one is back")
    source = await fetch_records(session, *held[dataset.dataset_id])
    keys = await cancellable(ExampleKeys, original.author, source)
    before = keys.numbers_of(listed)
    if not without.is_exact and (earlier := before - numbers):
        numbers |= earlier
        logger.warning(
            "leaving out %s of %s, as before: '%s#without=none' keeps all",
            counted(len(earlier), "example"), name, name,
        )  # fmt: skip
    if max(numbers, default=0) >= keys.count:
        raise UsageError(f"{name} has only {counted(keys.count, 'example')}: count from 0")
    if len(numbers) == keys.count:
        raise UsageError(f"every example of {name} is left out: keep one, or reject all of it")
    if numbers != before:
        listed = (listed - keys.keys_of(range(keys.count))) | keys.keys_of(numbers)
        await _write_list(session, governor, listed, _lists(held, statuses))
    if not numbers:
        return dataset
    return await _store(session, governor, _Excerpt(source, numbers), dataset.about, original)


async def _store(
    session: Session, governor: KeyPair, excerpt: _Excerpt, whole: Dataset, original: Original
) -> OpenDataset:
    samples, stored = await cancellable(excerpt.stored)
    facts = Dataset(sources=whole.sources, license=whole.license, records=stored.records)
    facts.records.are_chat_examples = original.are_chat_examples
    facts.records.excerpt_of.author = original.author
    facts.records.excerpt_of.dataset_id = original.dataset_id
    name = f"{excerpt.name[:_NAME_CHARS_KEPT]}-part-{secrets.token_hex(2)}"
    about = deepcopy((await datasets.sign(governor, name, samples, facts, whole.author_name)).about)
    # Outside the mix it expires like its original, since its author cannot delete it.
    about.expires_at_ms = about.created_at_ms + PENDING_MS
    await datasets.upload(session, dataset := sign_dataset(governor, about), samples)
    return dataset
