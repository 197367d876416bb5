"""Withdraws an author's datasets, or single examples, from a community.

The same text may be in several datasets: in each version of a contribution, in a governor's
excerpts of these, in other files, and as earlier turns of other examples. A `Withdrawer` finds all
of them, and sends one statement, which a trusted node carries out completely or not at all.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Iterable
from copy import deepcopy
from dataclasses import replace
from datetime import datetime
from itertools import chain
from pathlib import Path
from typing import Any, Self

from p2pnet.base.clock import wall_ms
from p2pnet.base.keys import KeyPair
from p2pnet.base.tasks import cancellable
from p2pnet.base.text import counted
from p2pnet.client import datasets
from p2pnet.client.connection import online_trusted, with_timeout
from p2pnet.client.session import Session
from p2pnet.client.withdrawals import withdrawal_table
from p2pnet.data.stored_records import holds_records
from p2pnet.errors import MalformedError, RefusedError, RemoteError, UnreachableError, UsageError
from p2pnet.hops.refusals import NOT_GRANTED
from p2pnet.language.data.sources import StoredRecords
from p2pnet.language.feedback.example_texts import ExampleTexts, texts_of
from p2pnet.language.feedback.saved_examples import SavedExamples
from p2pnet.records.community import Community
from p2pnet.records.datasets import OpenDataset
from p2pnet.records.excerpts import Statuses
from p2pnet.records.record_lines import describe_remainder
from p2pnet.records.withdrawal_statements import Removal, sign_statement
from p2pnet.records.withdrawals import is_training_data
from p2pnet.storage.concurrent_withdrawals import numbers_after
from p2pnet.storage.own_withdrawals import OwnWithdrawals
from p2pnet.storage.withdrawal_sender import resend_lost, send_new
from p2pnet.storage.withdrawal_table import (
    WithdrawalTable,
    entry_for,
    job_copies,
    sign_remainder,
    why_not_withdrawn,
)
from p2pnet.v1.data_pb2 import Withdrawal

logger = logging.getLogger(__name__)

SEARCHED_BYTES_MAX = 64 << 20  # a larger dataset loses an example only if it is named
ATTEMPTS_MAX = 16  # each one that fails has lost against another withdrawal
_KEEPS_CHANGING = "nothing is withdrawn yet, since the data keeps changing: try again"


async def run_withdrawal(
    session: Session,
    user: KeyPair,
    data_dir: Path,
    plan: Callable[[Withdrawer], Awaitable[None]],
) -> dict[str, Any]:
    """Sends what `plan` chooses. If another withdrawal comes first, it chooses again.

    Returns some keys of `p2pnet data withdraw --json`. Outside a community it does nothing.

    Raises:
        UsageError: it is not allowed.
        RemoteError: it can be repeated.
    """
    saved = {"deleted": 0, "shortened": 0}
    if (community := await session.community()) is None:
        return {"datasets": [], "jobs": [], "saved_examples": saved}
    own = OwnWithdrawals(data_dir)
    await resend_lost(session, own, community, await online_trusted(session, community))
    for _ in range(ATTEMPTS_MAX):
        withdrawer = await Withdrawer.open(session, user, community, own)
        try:
            await plan(withdrawer)
            # They go first, since an interrupted command could not find the texts again.
            deleted, shortened = await asyncio.to_thread(
                SavedExamples(data_dir).withdraw, withdrawer.own_texts
            )
            saved["deleted"] += deleted
            saved["shortened"] += shortened
            return await withdrawer.send() | {"saved_examples": saved}
        except RemoteError:
            if (await withdrawal_table(session, community)).digest == withdrawer.table.digest:
                raise
    raise UnreachableError(_KEEPS_CHANGING)


class Withdrawer:
    """One attempt of `user`: first it is told what to withdraw, and then it sends that.

    Attributes:
        entries: the community's training data, by id, also what has expired.
        own_texts: those of the user's texts that it withdraws.
    """

    def __init__(
        self,
        session: Session,
        user: KeyPair,
        community: Community,
        own: OwnWithdrawals,
        listing: tuple[datasets.Held, Statuses],
        table: WithdrawalTable,
    ) -> None:
        self._session, self._user, self._own = session, user, own
        self.community, self.table = replace(community, replaced=table.replaced), table
        self.held, self.statuses = held, statuses = listing
        present = held.keys() - table.replaced.keys()
        found = [each for each in table if not each.withdrawn_at_ms] + [
            entry_for(dataset, statuses[name])
            for name, (dataset, _) in held.items()
            if name in present and is_training_data(dataset, statuses[name])
            if dataset.about.records.remainder_of not in present  # or it does not count yet
        ]
        found.sort(key=lambda each: (each.original == each.dataset_id, each.created_at_ms))
        self.entries = {each.dataset_id: each for each in found}
        self.own_texts = ExampleTexts(())
        self._records: dict[str, StoredRecords] = {}
        self._removals: dict[str, Removal] = {}

    @classmethod
    async def open(
        cls, session: Session, user: KeyPair, community: Community, own: OwnWithdrawals
    ) -> Self:
        """Asks the trusted nodes what they have, until no withdrawal comes between."""
        table = await with_timeout(withdrawal_table(session, community))
        for _ in range(ATTEMPTS_MAX):
            listing = await with_timeout(datasets.stored_datasets(session))
            before, table = table, await with_timeout(withdrawal_table(session, community))
            if table.digest == before.digest:
                return cls(session, user, community, own, listing, table)
        raise UnreachableError(_KEEPS_CHANGING)

    def of_author(self, author: str) -> list[Withdrawal]:
        """An author's data. A governor's job on stored datasets has the data of their authors."""

        def is_copy(name: str) -> bool:
            if name not in self.held or (about := self.held[name][0].about).name:
                return False
            return about.has_more_sources or any(source.dataset_id for source in about.sources)

        own = (each for each in self.entries.values() if each.author == author)
        return [each for each in own if not is_copy(each.dataset_id)]

    def versions_of(self, entry: Withdrawal) -> list[Withdrawal]:
        """A dataset with its original and excerpts, and a chat's earlier contributions."""

        def made_ms(each: Withdrawal) -> int:
            return self.entries.get(each.original, each).created_at_ms

        def is_version(other: Withdrawal) -> bool:
            are_from_chat = entry.are_chat_examples and other.are_chat_examples
            is_earlier = are_from_chat and made_ms(other) <= made_ms(entry)
            return other.author == entry.author and (other.original == entry.original or is_earlier)

        return list(filter(is_version, self.entries.values()))

    def check_allowed(self, entries: Iterable[Withdrawal]) -> None:
        """Raises UsageError unless the user may withdraw all of these."""
        for entry in entries:
            if why := why_not_withdrawn(self.community, entry, self._user.peer_id):
                raise UsageError(f"{entry.name or entry.dataset_id} stays: {why}")

    async def records(self, entry: Withdrawal) -> StoredRecords | None:
        """A dataset's records; None if it has expired, or has other data."""
        name = entry.dataset_id
        if name not in self.held or not holds_records(self.held[name][0].about):
            return None
        if name not in self._records:
            dataset, holders = self.held[name]
            samples = await datasets.download(self._session, dataset, holders)
            self._records[name] = StoredRecords(dataset, samples.x)
        return self._records[name]

    async def present_numbers(self, dataset_id: str, numbers: Collection[int]) -> set[int] | None:
        """The numbers that examples of a dataset have in its last remainder, unless they are gone.

        None if somebody else has made a remainder, so that only that person's statement tells.
        """
        saved = await asyncio.to_thread(self._own.read, self.community.community_id)
        removals = (each for statement, _ in saved for each in statement.removals.values())
        by_remainder = {each.remainder_id: each for each in removals if each.remainder}
        present = set(numbers)
        while (entry := self.table.get(dataset_id)) is not None and entry.withdrawn_at_ms:
            if not self.table.replaced[dataset_id]:
                return set()
            removal = by_remainder.get(dataset_id := entry.remainder)
            if removal is None or entry.is_rival:
                return None
            present = numbers_after(present, removal.examples)
        return present

    async def numbered_texts(self, entry: Withdrawal, numbers: Collection[int]) -> ExampleTexts:
        """The texts of a dataset's examples, counted from 0."""
        self.check_allowed([entry])
        name = entry.name or entry.dataset_id
        if (records := await self.records(entry)) is None:
            raise UsageError(f"{name} has no conversations: withdraw all of it, without --examples")
        rows = await cancellable(lambda: [row.text for row in records.rows()])
        if not all(0 <= number < len(rows) for number in numbers):
            raise UsageError(
                f"{name} has {counted(len(rows), 'example')}: give the numbers of `p2pnet data "
                "read`, which counts from 0"
            )
        chosen = (texts_of(rows[at], is_from_chat=entry.are_chat_examples) for at in numbers)
        return await cancellable(ExampleTexts, chain.from_iterable(chosen))

    def whole(self, entries: Collection[Withdrawal]) -> None:
        """Chooses these datasets completely."""
        self.check_allowed(entries)
        for name in (each.dataset_id for each in entries):
            self._removals[name] = Removal(name, self.held[name][0] if name in self.held else None)

    async def texts(self, author: str, texts: ExampleTexts, original: str = "") -> None:
        """Chooses all of an author's examples that have one of these texts.

        Args:
            original: a dataset whose versions are searched however large they are.
        """
        if not texts.all:
            return
        if author == self._user.peer_id:
            self.own_texts = texts
        entries, saved_at = self.of_author(author), list[datetime]()
        for entry in (each for each in entries if each.dataset_id in self.held):
            about = self.held[entry.dataset_id][0].about
            is_too_large = about.size_bytes > SEARCHED_BYTES_MAX and entry.original != original
            if holds_records(about) and is_too_large:
                logger.warning(
                    "%s is too large to search: if it has the text too, withdraw it there",
                    entry.name or entry.dataset_id,
                )
            elif (records := await self.records(entry)) is not None:
                found = await cancellable(_rows_with, records, texts)
                saved_at += filter(None, found.values())
                await self._choose_rows(entry, records, frozenset(found))
        if saved_at:  # an expired contribution had all examples that were saved by then
            since_ms = int(1000 * min(saved_at).timestamp())
            expired = (each for each in entries if each.dataset_id not in self.held)
            from_chat = (entry for entry in expired if entry.are_chat_examples)
            self.whole([entry for entry in from_chat if entry.created_at_ms >= since_ms])

    async def _choose_rows(
        self, entry: Withdrawal, records: StoredRecords, numbers: frozenset[int]
    ) -> None:
        if not numbers:
            return
        whole = self.held[name := entry.dataset_id][0]
        about = await cancellable(describe_remainder, whole, records.lines, numbers)
        if about.records.count:
            remainder = sign_remainder(self._user, entry, about, wall_ms())
            self._removals[name] = Removal(name, whole, numbers, remainder)
        else:
            self.whole([entry])

    def _job_copies(self, now_ms: int) -> list[OpenDataset]:
        withdrawn = [deepcopy(self.entries[name]) for name in self._removals]
        for entry in withdrawn:
            entry.withdrawn_at_ms = now_ms
        stored = (dataset for dataset, _ in self.held.values())
        copies = job_copies(self.community, stored, withdrawn)
        return [self.held[each.dataset_id][0] for each in copies]

    async def send(self) -> dict[str, Any]:
        """Signs, saves and sends what was chosen. Returns and raises as `run_withdrawal`."""
        removals, community = list(self._removals.values()), self.community
        if not removals:
            return {"datasets": [], "jobs": []}
        now_ms = wall_ms()
        try:
            statement = sign_statement(
                self._user, community.community_id, now_ms, removals, self._job_copies(now_ms)
            )
        except MalformedError:
            raise UsageError("that is too much at once: withdraw it in several parts") from None
        online = await online_trusted(self._session, community)
        await asyncio.to_thread(self._own.add, statement)
        try:
            jobs = await send_new(self._session, self._own, online, statement)
        except RemoteError as error:
            if isinstance(error, RefusedError) and error.code == NOT_GRANTED:
                raise UsageError(f"nothing is withdrawn: {error}") from None
            raise UnreachableError(f"it is not withdrawn yet ({error}): try again") from None
        rows = [
            {
                "dataset_id": each.dataset_id,
                "name": self.entries[each.dataset_id].name,
                "examples": len(each.examples) or None,
                "remainder": each.remainder_id or None,
                "original": self.entries[each.dataset_id].original,
            }
            for each in removals
        ]
        return {"datasets": rows, "jobs": jobs}


def _rows_with(records: StoredRecords, texts: ExampleTexts) -> dict[int, datetime | None]:
    """The numbers of the rows that have one of the texts, each with the time when it was saved."""
    return {
        number: row.saved
        for number, row in enumerate(records.rows())
        if any(texts.found_in(each) for each in texts_of(row.text))
    }
