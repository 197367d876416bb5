"""Withdraws an author's datasets, or single examples, from a community.

The same example may be in several datasets: in each version of a contribution, and in a governor's
excerpts of these. It is withdrawn from all of them.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from copy import deepcopy
from dataclasses import replace
from typing import Any, Self

from p2pnet.base.clock import wall_ms
from p2pnet.base.keys import KeyPair, sha256
from p2pnet.base.tasks import call_each, cancellable
from p2pnet.base.text import counted
from p2pnet.client import datasets
from p2pnet.client.connection import online_trusted, with_timeout
from p2pnet.client.session import Session
from p2pnet.client.withdrawals import withdrawal_table
from p2pnet.data.stored_records import holds_records
from p2pnet.errors import P2PNetError, UnreachableError, UsageError
from p2pnet.hops.refusals import NOT_GRANTED
from p2pnet.language.data.messages import decoded
from p2pnet.language.data.rows import Row
from p2pnet.language.data.sources import StoredRecords
from p2pnet.records.community import Community
from p2pnet.records.datasets import OpenDataset, sign_dataset, sign_drop
from p2pnet.records.excerpts import Statuses
from p2pnet.records.withdrawals import is_training_data
from p2pnet.storage.contributions import PENDING_MS
from p2pnet.storage.transfers import transfer_s
from p2pnet.storage.withdrawal_table import WithdrawalTable, entry_for, why_not_withdrawn
from p2pnet.v1.data_pb2 import DropDatasetRequest, Withdrawal
from p2pnet.v1.records_pb2 import Dataset

SEARCHED_BYTES_MAX = 64 << 20  # a larger dataset loses an example only if it is named
WITHDRAW_TIMEOUT_S = 60.0


class Withdrawer:
    """One request of `user`. Its methods raise UsageError, or RemoteError if they can be repeated.

    Attributes:
        entries: the community's training data before the request, by id, also what has expired.
    """

    def __init__(
        self,
        session: Session,
        user: KeyPair,
        community: Community,
        held: datasets.Held,
        statuses: Statuses,
        table: WithdrawalTable,
    ) -> None:
        self._session, self._user = session, user
        self.community, self.held, self.statuses = community, held, statuses
        found = [each for each in table if not each.withdrawn_at_ms] + [
            entry_for(dataset, statuses[name])
            for name, (dataset, _) in held.items()
            if is_training_data(dataset, statuses[name]) and name not in table.replaced
        ]
        # Excerpts come first: they would go with an original that has no remainder.
        found.sort(key=lambda each: (each.original == each.dataset_id, each.created_at_ms))
        self.entries = {each.dataset_id: each for each in found}
        self._done: list[dict[str, Any]] = []
        self._jobs: dict[str, None] = {}

    @classmethod
    async def open(cls, session: Session, user: KeyPair, community: Community) -> Self:
        """Asks the trusted nodes what they have."""
        held, statuses = await with_timeout(datasets.stored_datasets(session))
        table = await with_timeout(withdrawal_table(session, community))
        community = replace(community, replaced=table.replaced)
        return cls(session, user, community, held, statuses, table)

    def to_json(self) -> dict[str, Any]:
        """What it has done so far, with keys of `p2pnet data withdraw --json`."""
        return {"datasets": self._done, "jobs": list(self._jobs)}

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

    async def whole(self, entries: Collection[Withdrawal]) -> None:
        """Withdraws these completely."""
        self.check_allowed(entries)
        for entry in entries:
            await self._send(entry)

    async def numbered_examples(self, entry: Withdrawal, numbers: Collection[int]) -> None:
        """Withdraws a dataset's examples, counted from 0, from all data of its author."""
        self.check_allowed([entry])
        name = entry.name or entry.dataset_id
        if entry.dataset_id not in self.held or not holds_records(self._about(entry)):
            raise UsageError(f"{name} has no conversations: withdraw all of it, without --examples")
        records = await self._records(entry)
        keys = await cancellable(lambda: [_key(row) for row in records.rows()])
        if not all(0 <= number < len(keys) for number in numbers):
            raise UsageError(
                f"{name} has {counted(len(keys), 'example')}: give the numbers of `p2pnet data "
                "read`, which counts from 0"
            )
        chosen = {keys[number] for number in numbers}
        searched = [
            each
            for each in self.of_author(entry.author)
            if each.original == entry.original
            or each.dataset_id not in self.held
            or self._about(each).size_bytes <= SEARCHED_BYTES_MAX
        ]
        await self.examples(searched, lambda row: _key(row) in chosen)

    async def examples(
        self, entries: Collection[Withdrawal], is_withdrawn: Callable[[Row], bool]
    ) -> None:
        """Withdraws some examples from those of the datasets that have them."""
        found: list[tuple[Withdrawal, StoredRecords, dict[int, Row]]] = []
        for entry in entries:
            if entry.dataset_id in self.held and holds_records(self._about(entry)):
                records = await self._records(entry)
                if rows := await cancellable(_rows_where, records, is_withdrawn):
                    found.append((entry, records, rows))
        # An expired contribution from the chat had all examples that were saved by then.
        saved = [row.saved for _, _, rows in found for row in rows.values() if row.saved]
        for entry in entries:
            is_expired = entry.dataset_id not in self.held and entry.are_chat_examples
            if is_expired and saved and entry.created_at_ms >= int(1000 * min(saved).timestamp()):
                await self._send(entry)
        for entry, records, rows in found:
            await self._withdraw_rows(entry, records, rows.keys())

    def _about(self, entry: Withdrawal) -> Dataset:
        return self.held[entry.dataset_id][0].about

    async def _records(self, entry: Withdrawal) -> StoredRecords:
        dataset, holders = self.held[entry.dataset_id]
        return StoredRecords(dataset, (await datasets.download(self._session, dataset, holders)).x)

    async def _withdraw_rows(
        self, entry: Withdrawal, records: StoredRecords, numbers: Collection[int]
    ) -> None:
        session, user, whole = self._session, self._user, self._about(entry)
        samples, count = await cancellable(records.without, numbers)
        if not count:
            return await self._send(entry)
        facts = deepcopy(whole)
        facts.records.count, facts.records.remainder_of = count, entry.dataset_id
        if entry.author != user.peer_id:
            facts.records.excerpt_of.author = entry.author
            facts.records.excerpt_of.dataset_id = entry.original
        about = deepcopy(
            (await datasets.sign(user, whole.name, samples, facts, whole.author_name)).about
        )
        about.created_at_ms = whole.created_at_ms  # of several replies, the newest one wins
        if about.records.HasField("excerpt_of"):
            about.expires_at_ms = wall_ms() + PENDING_MS
        await datasets.upload(session, remainder := sign_dataset(user, about), samples)
        try:
            return await self._send(entry, remainder, len(numbers))
        except UsageError:
            with suppress(P2PNetError):
                await with_timeout(datasets.drop(session, user, remainder.dataset_id))
            raise

    async def _send(
        self, entry: Withdrawal, remainder: OpenDataset | None = None, examples: int | None = None
    ) -> None:
        """One trusted node is enough, since the others learn it from there."""
        name, rest = entry.name or entry.dataset_id, remainder.dataset_id if remainder else ""
        drop = sign_drop(self._user, entry.dataset_id, is_withdrawal=True, remainder=rest)
        timeout_s = WITHDRAW_TIMEOUT_S + (
            transfer_s(remainder.about.size_bytes) if remainder else 0
        )
        online = await online_trusted(self._session, self.community)
        replies = await call_each(self._session, online, DropDatasetRequest(drop=drop), timeout_s)
        refusals = [reply.refusal for reply in replies.values() if reply.HasField("refusal")]
        if len(refusals) == len(replies):
            for refusal in refusals:
                if refusal.code == NOT_GRANTED:
                    raise UsageError(f"{name} stays: {refusal.detail}")
            why = refusals[0].detail if refusals else "no trusted node answers"
            raise UnreachableError(f"{name} is not withdrawn yet ({why}): try again")
        self._jobs |= dict.fromkeys(job for reply in replies.values() for job in reply.stopped)
        row = {"dataset_id": entry.dataset_id, "name": entry.name}
        self._done.append(row | {"examples": examples, "remainder": rest or None})


def _key(row: Row) -> bytes:
    return sha256(json.dumps(decoded(row.text), sort_keys=True).encode())


def _rows_where(records: StoredRecords, is_chosen: Callable[[Row], bool]) -> dict[int, Row]:
    return {number: row for number, row in enumerate(records.rows()) if is_chosen(row)}
