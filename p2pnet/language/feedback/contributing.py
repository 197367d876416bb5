"""Contributes a user's saved examples as a dataset.

A contribution has all of the user's examples, and replaces the previous one. So a member takes one
place in the training mix however often it contributes, and can take an example back.
"""

from __future__ import annotations

import asyncio
import json
import logging
import secrets
from collections.abc import Iterator, Mapping
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from p2pnet.base.clock import wall_ms
from p2pnet.base.keys import KeyPair
from p2pnet.client import datasets
from p2pnet.client.connection import with_timeout
from p2pnet.client.datasets import stored_datasets
from p2pnet.client.session import Session
from p2pnet.data.stored_records import holds_chat_examples
from p2pnet.errors import P2PNetError
from p2pnet.inspection.dataset_listing import row_of
from p2pnet.language.data.rows import Row
from p2pnet.language.data.sources import (
    ProgramRecords,
    RecordFiles,
    RecordSource,
    fetch_records,
)
from p2pnet.language.feedback.saved_examples import Example, example_id, is_example_file
from p2pnet.records.datasets import OpenDataset
from p2pnet.records.excerpts import original_of
from p2pnet.records.readers import readers_of_new_dataset

logger = logging.getLogger(__name__)


class _ChatRecords(ProgramRecords):
    """Each record has the time when it was saved. Messages show its day in place of a file."""

    name = "examples saved in chats"

    def __init__(self, examples: Mapping[str, Example], dates: Mapping[str, datetime]) -> None:
        super().__init__(list(examples.values()))
        self._dates = [dates.get(name) for name in examples]

    def _all_rows(self) -> Iterator[Row]:
        for row, date in zip(super()._all_rows(), self._dates, strict=True):
            place = row.place._replace(file=f"saved {date:%Y-%m-%d}") if date else row.place
            yield Row(place, row.text, saved=date)


def saved_at(source: RecordSource, row: Row) -> datetime | None:
    """When an example was saved, be it contributed or in its folder; None for any other record."""
    if isinstance(source, RecordFiles) and is_example_file(Path(row.place.file)):
        return source.changed[row.place.file]
    return row.saved


def are_saved(source: RecordSource) -> bool:
    """Whether some records are saved examples. No dataset has both those and others."""
    return saved_at(source, next(source.rows())) is not None


async def who_reads(session: Session) -> str:
    """Tells the user who will be able to read a contribution."""
    return (
        f"{readers_of_new_dataset(await session.policy())} They also see that the examples are "
        "yours, and when you saved them. A model that is trained on them may repeat them."
    )


async def last_contribution(session: Session, owner: KeyPair) -> dict[str, Any] | None:
    """The user's newest contribution as in `data show --json`, with its `examples` by id."""
    held, statuses = await with_timeout(stored_datasets(session))
    if not (own := _contributions(held, owner)):
        return None
    dataset, holders = held[own[-1].dataset_id]
    source = await fetch_records(session, dataset, holders)
    ids = await asyncio.to_thread(
        lambda: [example_id(json.loads(row.text)) for row in source.rows()]
    )
    community = await session.community()
    others = (held.keys() - {dataset.dataset_id}) & set(community.mix if community else ())
    originals = {original_of(held[name][0], statuses).dataset_id for name in others}
    row = await row_of(session, dataset, holders)
    return row | {"examples": ids, "excerpt_in_mix": dataset.dataset_id in originals}


async def contribute(
    session: Session,
    owner: KeyPair,
    examples: Mapping[str, Example],
    dates: Mapping[str, datetime] = {},
) -> dict[str, Any]:
    """Registers examples. Returns as `last_contribution`, and raises as `datasets.register`.

    Args:
        dates: when they were saved, so that the newest of several members' corrections can win.
    """
    held, statuses = await with_timeout(stored_datasets(session))
    (x, y, _), facts = await asyncio.to_thread(_ChatRecords(examples, dates).stored)
    facts.records.are_chat_examples = True
    name = f"chat-{datetime.fromtimestamp(wall_ms() / 1000, UTC):%Y-%m-%d}-{secrets.token_hex(3)}"
    dataset = await datasets.register(session, owner, name, x, y, facts)
    for earlier in _contributions(held, owner):
        # Dropping one that was in the mix would delete jobs' data too, so it is left to expire.
        status = statuses.get(earlier.dataset_id)
        if status is not None and status.was_listed:
            continue
        try:
            await with_timeout(datasets.drop(session, owner, earlier.dataset_id))
        except P2PNetError as error:
            logger.warning("your earlier contribution %s stays: %s", earlier.about.name, error)
    row = await row_of(session, dataset, await datasets.holders_of(session, dataset))
    return row | {"examples": list(examples)}


def _contributions(held: datasets.Held, owner: KeyPair) -> list[OpenDataset]:
    """The user's contributions among some datasets, oldest first."""
    own = (each for each, _ in held.values() if each.about.owner == owner.public_key)
    found = (each for each in own if holds_chat_examples(each.about))
    return sorted(found, key=lambda each: each.about.created_at_ms)
