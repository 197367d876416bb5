"""Lets the unchanged rows of a file that is registered again keep their dates.

Otherwise they would be newer than the corrections since, and undo them.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from datetime import datetime
from typing import Any

from p2pnet.base.keys import KeyPair, sha256
from p2pnet.base.tasks import cancellable, check_cancelled
from p2pnet.client.datasets import stored_datasets
from p2pnet.client.session import Session
from p2pnet.data.references import public_source
from p2pnet.data.stored_records import holds_chat_examples, holds_records
from p2pnet.errors import RemoteError, UsageError
from p2pnet.language.data.columns import PROGRAM_DATA, Columns
from p2pnet.language.data.reply_keys import ReplyKey, conversation_in, reply_keys
from p2pnet.language.data.rows import Row
from p2pnet.language.data.sources import RecordSource, fetch_records
from p2pnet.records.datasets import OpenDataset, source_text
from p2pnet.records.readers import may_read_dataset

logger = logging.getLogger(__name__)

VERSIONS_READ_MAX = 16
RENAMED_BYTES_MAX = 32 << 20  # a larger dataset is downloaded only if it has the file's name


class _Contents:
    """The questions of some records, and the date of each conversation by `_row_id`."""

    def __init__(self, source: RecordSource) -> None:
        self.records = 0
        self.questions: set[bytes] = set()
        self.dates: dict[bytes, datetime] = {}
        for row in source.rows():
            check_cancelled()
            self.records += 1
            if keys := list(reply_keys(conversation_in(row))):
                self.questions.add(keys[0].question)
                self.dates[_row_id(keys)] = row.date or source.date


class _DatedRecords(RecordSource):
    def __init__(self, source: RecordSource, dates: dict[bytes, datetime]) -> None:
        self.name, self.date, self.left_out = source.name, source.date, source.left_out
        self._source, self._dates = source, dates

    def columns(self) -> Columns | None:
        return self._source.columns()

    def identity(self) -> Any:
        return self._source.identity()

    def _all_rows(self) -> Iterator[Row]:
        for row in self._source.rows():
            keys = list(reply_keys(conversation_in(row)))
            yield row._replace(date=self._dates.get(_row_id(keys)))


async def with_earlier_dates(
    session: Session, owner: KeyPair, source: RecordSource
) -> RecordSource:
    """The same records, with the dates that they have in their last version on peers.

    That has the same file name and some of the same questions, or else half of the questions.
    """
    new = await cancellable(_Contents, source)
    if not new.questions:
        return source
    plausible = [
        (dataset, holders)
        for dataset, holders in await _candidates(session, owner, source)
        if _has_same_name(dataset, source) or _may_be_renamed(dataset, new.records)
    ]
    for dataset, holders in plausible[:VERSIONS_READ_MAX]:
        name = dataset.about.name
        try:
            old = await cancellable(_Contents, await fetch_records(session, dataset, holders))
        except (RemoteError, UsageError) as error:
            logger.warning("%s cannot be read, so any of its rows count as new: %s", name, error)
            continue
        shared = len(old.questions & new.questions)
        is_similar = 2 * shared >= max(len(old.questions), len(new.questions))
        if is_similar or (shared and _has_same_name(dataset, source)):
            if unchanged := len(old.dates.keys() & new.dates.keys()):
                logger.warning(
                    "conversations that are unchanged since %s keep their dates: %d of %d",
                    name, unchanged, len(new.dates),
                )  # fmt: skip
            return _DatedRecords(source, old.dates)
    return source


async def _candidates(
    session: Session, owner: KeyPair, source: RecordSource
) -> list[tuple[OpenDataset, list[str]]]:
    """The user's and the community's files: first those of the same name, and the newest."""
    held, _ = await stored_datasets(session)
    policy = await session.policy()
    ranks = {}
    for dataset_id, (dataset, _) in held.items():
        about = dataset.about
        is_accepted = not policy.serves_strangers and policy.accepts(dataset)
        is_ours = about.owner == owner.public_key or (
            is_accepted and may_read_dataset(policy, dataset, (owner.peer_id,))
        )
        if is_ours and holds_records(about) and not holds_chat_examples(about):
            ranks[dataset_id] = _has_same_name(dataset, source), about.created_at_ms
    return [held[dataset_id] for dataset_id in sorted(ranks, key=ranks.__getitem__, reverse=True)]


def _has_same_name(dataset: OpenDataset, source: RecordSource) -> bool:
    if source.name == PROGRAM_DATA or dataset.about.records.HasField("excerpt_of"):
        return False
    return source_text(dataset.about) == public_source(source.name)


def _may_be_renamed(dataset: OpenDataset, records: int) -> bool:
    count = dataset.about.records.count
    return records / 2 <= count <= 2 * records and dataset.about.size_bytes <= RENAMED_BYTES_MAX


def _row_id(keys: list[ReplyKey]) -> bytes:
    return sha256(b"".join(key.question + key.answer for key in keys))
