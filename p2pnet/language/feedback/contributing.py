"""Contributes a user's saved examples as a dataset.

A contribution has all of the user's examples, and replaces the previous one. So a member takes one
place in the training mix however often it contributes. Like the first, it waits for a governor.
"""

from __future__ import annotations

import asyncio
import json
import logging
import secrets
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from p2pnet.base.clock import wall_ms
from p2pnet.base.keys import KeyPair
from p2pnet.base.tasks import cancellable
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
from p2pnet.language.feedback.example_texts import ExampleText, ExampleTexts, texts_of
from p2pnet.language.feedback.saved_examples import (
    Example,
    example_id,
    have_same_prompt,
    is_example_file,
)
from p2pnet.language.feedback.withdrawing import Withdrawer, run_withdrawal
from p2pnet.records.datasets import OpenDataset
from p2pnet.records.excerpts import original_of
from p2pnet.records.readers import readers_of_new_dataset
from p2pnet.v1.data_pb2 import Withdrawal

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
    """The user's newest contribution as in `data show --json`, with its `examples` by id.

    `left_out` has those that are not in the excerpt that a governor has accepted, if there is one.
    """
    held, statuses = await with_timeout(stored_datasets(session))
    if not (own := _contributions(held, owner)):
        return None
    dataset, holders = held[own[-1].dataset_id]
    ids = await _example_ids(session, dataset, holders)
    community = await session.community()
    mix = (await with_withdrawals(session, community)).mix if community else {}
    others = (held.keys() - {dataset.dataset_id}) & mix.keys()
    originals = {original_of(held[name][0], statuses).dataset_id: name for name in others}
    excerpt = originals.get(dataset.dataset_id)
    accepted = set(await _example_ids(session, *held[excerpt]) if excerpt else ids)
    row = await row_of(session, dataset, holders) | {"created_at_ms": dataset.about.created_at_ms}
    left_out = [name for name in ids if name not in accepted]
    return row | {"examples": ids, "excerpt_in_mix": excerpt is not None, "left_out": left_out}


async def _example_ids(session: Session, dataset: OpenDataset, holders: Sequence[str]) -> list[str]:
    source = await fetch_records(session, dataset, holders)
    return await asyncio.to_thread(
        lambda: [example_id(json.loads(row.text)) for row in source.rows()]
    )


async def take_back(
    session: Session, owner: KeyPair, data_dir: Path, ids: Collection[str] | None = None
) -> dict[str, Any]:
    """Withdraws contributed examples with their earlier wordings; by default all contributions.

    Returns and raises as `run_withdrawal`.
    """

    def is_chosen(name: str) -> bool:
        return any(have_same_prompt(name, other) for other in ids or ())

    async def plan(withdrawer: Withdrawer) -> None:
        if ids is None:
            withdrawer.whole(_own_contributions(withdrawer, owner))
        else:
            texts = await _contributed_texts(withdrawer, owner, is_chosen)
            await withdrawer.texts(owner.peer_id, texts)

    return await run_withdrawal(session, owner, data_dir, plan)


async def take_back_earlier(
    session: Session, owner: KeyPair, data_dir: Path, examples: Mapping[str, Example]
) -> dict[str, Any]:
    """Withdraws the contributed texts that these examples no longer have. See `take_back`."""

    async def plan(withdrawer: Withdrawer) -> None:
        texts = await _contributed_texts(withdrawer, owner, lambda name: name not in examples)
        present = [text for each in examples.values() for text in texts_of(json.dumps(each))]
        still_there = {found for each in present for found in texts.found_in(each)}
        await withdrawer.texts(owner.peer_id, ExampleTexts(texts.all - still_there))

    return await run_withdrawal(session, owner, data_dir, plan)


def _own_contributions(withdrawer: Withdrawer, owner: KeyPair) -> list[Withdrawal]:
    return [each for each in withdrawer.of_author(owner.peer_id) if each.are_chat_examples]


async def _contributed_texts(
    withdrawer: Withdrawer, owner: KeyPair, is_chosen: Callable[[str], bool]
) -> ExampleTexts:
    """The texts of the user's contributed examples whose ids are chosen."""

    def chosen_in(records: RecordSource) -> list[ExampleText]:
        rows = (row for row in records.rows() if is_chosen(example_id(json.loads(row.text))))
        return [text for row in rows for text in texts_of(row.text, is_from_chat=True)]

    found: list[ExampleText] = []
    for entry in _own_contributions(withdrawer, owner):
        if (records := await withdrawer.records(entry)) is not None:
            found += await cancellable(chosen_in, records)
    return ExampleTexts(found)


async def contribute(
    session: Session,
    owner: KeyPair,
    examples: Mapping[str, Example],
    dates: Mapping[str, datetime] = {},
) -> dict[str, Any]:
    """Registers examples, and drops earlier contributions that no governor has accepted.

    Returns as `last_contribution`; without examples, only that key. Raises as `datasets.register`.

    Args:
        dates: when they were saved, so that the newest of several members' corrections can win.
    """
    row = {"examples": list(examples)}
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
