"""Contributes a user's saved examples as a dataset.

A contribution has all of the user's examples, and replaces the previous one. So a member takes one
place in the training mix however often it contributes. The examples that it lacks are withdrawn.
"""

from __future__ import annotations

import asyncio
import json
import logging
import secrets
from collections.abc import Callable, Iterator, Mapping
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from p2pnet.base.clock import wall_ms
from p2pnet.base.keys import KeyPair
from p2pnet.client import datasets
from p2pnet.client.connection import with_timeout
from p2pnet.client.datasets import stored_datasets
from p2pnet.client.session import Session
from p2pnet.client.withdrawals import with_withdrawals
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
from p2pnet.language.feedback.withdrawing import Withdrawer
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
    mix = (await with_withdrawals(session, community)).mix if community else {}
    others = (held.keys() - {dataset.dataset_id}) & mix.keys()
    originals = {original_of(held[name][0], statuses).dataset_id for name in others}
    row = await row_of(session, dataset, holders) | {"created_at_ms": dataset.about.created_at_ms}
    return row | {"examples": ids, "excerpt_in_mix": dataset.dataset_id in originals}


async def take_back(
    session: Session, owner: KeyPair, is_withdrawn: Callable[[str], bool] | None = None
) -> dict[str, Any]:
    """Withdraws contributed examples by their ids, by default all. Returns as a `Withdrawer`."""
    if (community := await session.community()) is None:
        return {"datasets": [], "jobs": []}
    withdrawer = await Withdrawer.open(session, owner, community)
    own = [each for each in withdrawer.of_author(owner.peer_id) if each.are_chat_examples]
    if is_withdrawn is None:
        await withdrawer.whole(own)
    else:
        await withdrawer.examples(own, lambda row: is_withdrawn(example_id(json.loads(row.text))))
    return withdrawer.to_json()


async def contribute(
    session: Session,
    owner: KeyPair,
    examples: Mapping[str, Example],
    dates: Mapping[str, datetime] = {},
) -> dict[str, Any]:
    """Registers examples, and withdraws all other ones. Raises as `datasets.register`.

    Returns as `last_contribution`, with the result of `take_back` as `withdrawn`. Without examples,
    it has only those two keys.

    Args:
        dates: when they were saved, so that the newest of several members' corrections can win.
    """
    withdrawn = await take_back(
        session, owner, (lambda name: name not in examples) if examples else None
    )
    row = {"examples": list(examples), "withdrawn": withdrawn}
    held, statuses = await with_timeout(stored_datasets(session))
    dataset = await _register(session, owner, examples, dates) if examples else None
    for earlier in _contributions(held, owner):
        # Dropping one that was in the mix would delete jobs' data too, so it is left to expire.
        status = statuses.get(earlier.dataset_id)
        if status is not None and status.was_listed:
            continue
        try:
            await with_timeout(datasets.drop(session, owner, earlier.dataset_id))
        except P2PNetError as error:
            logger.warning("your earlier contribution %s stays: %s", earlier.about.name, error)
    if dataset is None:
        return row
    return await row_of(session, dataset, await datasets.holders_of(session, dataset)) | row


async def _register(
    session: Session, owner: KeyPair, examples: Mapping[str, Example], dates: Mapping[str, datetime]
) -> OpenDataset:
    (x, y, _), facts = await asyncio.to_thread(_ChatRecords(examples, dates).stored)
    facts.records.are_chat_examples = True
    name = f"chat-{datetime.fromtimestamp(wall_ms() / 1000, UTC):%Y-%m-%d}-{secrets.token_hex(3)}"
    return await datasets.register(session, owner, name, x, y, facts)


def _contributions(held: datasets.Held, owner: KeyPair) -> list[OpenDataset]:
    """The user's contributions among some datasets, oldest first."""
    own = (each for each, _ in held.values() if each.about.owner == owner.public_key)
    found = (each for each in own if holds_chat_examples(each.about))
    return sorted(found, key=lambda each: each.about.created_at_ms)
