"""Carries out withdrawals on a trusted node: records them, deletes the data, and ends its jobs.

A withdrawal is a tombstone that no mix, proposal or job prevents. `withdrawal_table` has the rules.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from p2pnet.base.clock import wall_ms
from p2pnet.base.tasks import cancel_all
from p2pnet.errors import NotFoundError, P2PNetError, RefusedError
from p2pnet.hops.peers import Peers
from p2pnet.hops.refusals import BUSY, NOT_GRANTED, STATE_LOST, refused_as
from p2pnet.records.community import Community
from p2pnet.records.datasets import OpenDataset
from p2pnet.records.record_lines import (
    check_remainder,
    describe_remainder,
    lines_in,
    remainder_shards,
)
from p2pnet.records.withdrawal_statements import Removal, Statement
from p2pnet.records.withdrawals import is_training_data
from p2pnet.storage import contributions
from p2pnet.storage.blob_service import BlobService
from p2pnet.storage.concurrent_withdrawals import NUMBERED_EXAMPLES_MAX
from p2pnet.storage.withdrawal_table import (
    WithdrawalTable,
    entry_for,
    job_copies,
    sign_remainder,
    why_not_withdrawn,
)
from p2pnet.storage.withdrawn_jobs import end_jobs
from p2pnet.v1 import data_pb2
from p2pnet.v1.data_pb2 import DatasetStatus, Withdrawal

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class StoredDatasets:
    """What withdrawals need of `CommunityDatasets`.

    Attributes:
        holds: whether a dataset is complete here.
        add: stores a remainder with these shards.
        save: writes the statuses and the table, with some entries that are not in it yet.
    """

    kept: Mapping[str, OpenDataset]
    statuses: Mapping[str, DatasetStatus]
    holds: Callable[[str], bool]
    status_of: Callable[[Community, OpenDataset], DatasetStatus | None]
    add: Callable[[OpenDataset, DatasetStatus, Iterator[bytes]], Awaitable[None]]
    delete: Callable[[OpenDataset], Awaitable[None]]
    save: Callable[[Sequence[Withdrawal]], Awaitable[None]]


class CommunityWithdrawals:
    """Keeps a node's datasets and jobs in line with its `table`."""

    def __init__(
        self, swarm: Peers, blobs: BlobService, stored: StoredDatasets, table: WithdrawalTable
    ) -> None:
        self._swarm, self._blobs, self._stored, self.table = swarm, blobs, stored, table
        self._swept: tuple[object, ...] = ()  # the withdrawals and datasets that were last compared
        self._changing = asyncio.Lock()  # held from the check of a statement to its record
        self._running: set[asyncio.Task[None]] = set()

    async def withdraw(
        self, community: Community, statement: Statement, *, is_repeated: bool
    ) -> list[str]:
        """Carries out a statement: all of it or nothing, unless it `is_repeated`.

        Returns as `record`. Raises RefusedError, or ResourceError if the disk fails.
        """
        if statement.community_id != community.community_id:
            raise RefusedError("the withdrawal is for another community", code=NOT_GRANTED)

        def done(task: asyncio.Task[None]) -> None:
            self._running.remove(task)
            if not task.cancelled():
                task.exception()  # which a caller that has left does not retrieve

        task = asyncio.create_task(self._carry_out(community, statement, is_repeated))
        self._running.add(task)
        task.add_done_callback(done)
        await asyncio.shield(task)
        return await self._end_jobs()

    async def close(self) -> None:
        """Interrupts the statements that are being carried out."""
        await cancel_all(self._running)

    async def _carry_out(
        self, community: Community, statement: Statement, is_repeated: bool
    ) -> None:
        async with self._changing:
            community = replace(community, replaced=self.table.replaced)
            entries = []
            for name, removal in statement.removals.items():
                if removal.is_done(self.table.get(name)):
                    continue
                try:
                    entries.append(self._new_entry(community, statement, removal, is_repeated))
                except RefusedError as error:
                    if not is_repeated:
                        raise
                    logger.info("dataset %s is not withdrawn again: %s", name, error)
            await self._save(community, entries, statement.removals)
            known = self._stored.kept.keys() | self.table.replaced.keys()
            lost = (each for each in statement.copies if each.dataset_id not in known)
            entries += job_copies(community, lost, entries)
            await self._apply(community, entries)
            await self._remove_left_over(community)

    async def _remove_left_over(self, community: Community) -> None:
        """Takes out of the remainders what concurrent withdrawals have taken out of others."""
        stored = self._stored
        for name, numbers in self.table.left_over().items():
            community = replace(community, replaced=self.table.replaced)
            dataset = stored.kept.get(name) if stored.holds(name) else None
            if dataset is None or (status := stored.status_of(community, dataset)) is None:
                continue
            entry, removal = entry_for(dataset, status), Removal(name)
            if numbers is not None:
                removal = await self._removal_of(dataset, entry, numbers)
            _note_removal(entry, community, removal, wall_ms())
            await self._save(community, [entry], {name: removal})
            await self._apply(community, [entry])

    async def _removal_of(
        self, whole: OpenDataset, entry: Withdrawal, numbers: frozenset[int]
    ) -> Removal:
        lines = partial(self._lines_of, whole)
        about = await asyncio.to_thread(describe_remainder, whole, lines, numbers)
        if not about.records.count:
            return Removal(whole.dataset_id)
        remainder = sign_remainder(self._swarm.keypair, entry, about, wall_ms())
        return Removal(whole.dataset_id, whole, numbers, remainder)

    def _lines_of(self, dataset: OpenDataset) -> Iterator[bytes]:
        get = self._blobs.local.store.get
        return lines_in(dataset.about, (get(digest.hex()) for digest in dataset.about.shards))

    def _new_entry(
        self, community: Community, statement: Statement, removal: Removal, is_repeated: bool
    ) -> Withdrawal:
        """The table's entry after a removal. Raises RefusedError."""
        stored, name = self._stored, removal.dataset_id
        dataset, entry = stored.kept.get(name), deepcopy(self.table.get(name))
        withdrawn_at_ms, is_concurrent = wall_ms(), name in self.table.replaced
        if entry is not None and is_concurrent:
            if not is_repeated:
                raise RefusedError("the data has changed in the meantime", code=BUSY)
            withdrawn_at_ms = max(withdrawn_at_ms, entry.withdrawn_at_ms + 1)  # the other counts
        elif dataset is not None and (status := stored.status_of(community, dataset)):
            entry = _entry_of(dataset, status)
        elif entry is None and is_repeated and removal.dataset is not None:
            entry = self._lost_entry(community, removal.dataset)
            withdrawn_at_ms = min(statement.signed_at_ms, withdrawn_at_ms)
        if entry is None:
            raise RefusedError("a trusted node does not have the data", code=STATE_LOST)
        if why := why_not_withdrawn(community, entry, statement.signer):
            raise RefusedError(why, code=NOT_GRANTED)
        _note_removal(entry, community, removal, withdrawn_at_ms)
        entry.governor = "" if statement.signer == entry.author else statement.signer
        if entry.remainder and stored.holds(name):
            if why := self.table.why_no_remainder(entry):
                raise RefusedError(why, code=NOT_GRANTED)
        elif entry.remainder and not is_concurrent:
            # It cannot be checked, so another trusted node must decide, if there is one.
            is_believed = stored.holds(entry.remainder) or len(community.trusted) == 1
            if not (is_repeated and dataset is None and is_believed):
                raise RefusedError("a trusted node lacks some of the data", code=STATE_LOST)
        return entry

    def _lost_entry(self, community: Community, dataset: OpenDataset) -> Withdrawal | None:
        """The entry of a dataset that has no status here; None if it must wait.

        A remainder waits for the statement that made it, which may still find its original here.
        """
        status = contributions.new_status(community, dataset, "", wall_ms())
        self.table.attribute(dataset, status)
        entry = _entry_of(dataset, status)
        if whole := dataset.about.records.remainder_of:
            if (earlier := self.table.get(whole)) is None or not earlier.withdrawn_at_ms:
                return None
            entry.was_accepted |= earlier.was_accepted and earlier.remainder == entry.dataset_id
        return entry

    async def _save(
        self, community: Community, entries: Sequence[Withdrawal], removals: Mapping[str, Removal]
    ) -> None:
        """Stores the remainders, and then the entries. If that fails, nothing has changed."""
        stored, made = self._stored, {}
        try:
            for removal in (removals[each.dataset_id] for each in entries):
                if removal.remainder is not None and stored.holds(removal.dataset_id):
                    await self._make_remainder(community, removal, removal.remainder)
                    made[removal.dataset_id] = removal.remainder
            replaced = self.table.replaced
            await stored.save([each for each in entries if each.dataset_id not in replaced])
        except P2PNetError:
            for remainder in made.values():
                await stored.delete(remainder)
            raise
        for whole, remainder in made.items():
            if whole in stored.statuses:
                contributions.inherit(stored.statuses[remainder.dataset_id], stored.statuses[whole])

    async def _make_remainder(
        self, community: Community, removal: Removal, remainder: OpenDataset
    ) -> None:
        whole = self._stored.kept[removal.dataset_id]
        lines = partial(self._lines_of, whole)
        with refused_as(STATE_LOST, NotFoundError):
            try:
                await asyncio.to_thread(
                    check_remainder, remainder.about, whole, lines, removal.examples
                )
            except ValueError as error:
                raise RefusedError(f"the remainder is invalid: {error}", code=NOT_GRANTED) from None
            status = contributions.new_status(community, remainder, "", wall_ms())
            status.ip_group = self._stored.statuses.get(whole.dataset_id, status).ip_group
            shards = remainder_shards(whole.about, lines(), removal.examples)
            await self._stored.add(remainder, status, shards)

    async def record(self, community: Community, entries: Iterable[Withdrawal]) -> list[str]:
        """Deletes what they withdraw. Returns the names of the networks whose jobs end by that."""
        async with self._changing:
            await self._apply(community, entries)
            await self._remove_left_over(community)
        return await self._end_jobs()

    async def _apply(self, community: Community, entries: Iterable[Withdrawal]) -> None:
        """The entries are saved first, so that an interrupted deletion goes on after a restart."""
        stored, table = self._stored, self.table
        table.merge(community, entries)
        if (state := (table.digest, *stored.kept)) != self._swept:
            rows = ((each, self._status_of(community, each)) for each in stored.kept.values())
            doomed = table.spread(community, [(each, status) for each, status in rows if status])
            await stored.save(())
            for dataset in doomed:
                await stored.delete(dataset)
            self._swept = state

    def _status_of(self, community: Community, dataset: OpenDataset) -> DatasetStatus | None:
        """A withdrawn dataset is deleted even if its status was lost."""
        status, name = self._stored.status_of(community, dataset), dataset.dataset_id
        if status is None and name in self.table.replaced:
            return DatasetStatus(dataset_id=name)
        return status

    async def _end_jobs(self) -> list[str]:
        logs = self._blobs.networks.logs().values()
        return await end_jobs(self._swarm, logs, self.table.replaced)

    def list_request(self, **fields: Any) -> data_pb2.ListDatasetsRequest:
        """A request whose reply has the other node's table too, if that differs."""
        digest = self.table.digest
        return data_pb2.ListDatasetsRequest(
            with_withdrawals=True, withdrawals_digest=digest, **fields
        )


def _note_removal(entry: Withdrawal, community: Community, removal: Removal, at_ms: int) -> None:
    entry.withdrawn_at_ms, entry.release = at_ms, community.release_id
    entry.remainder, entry.is_rival = removal.remainder_id, False
    del entry.examples[:], entry.rivals[:]
    if len(removal.examples) <= NUMBERED_EXAMPLES_MAX:
        entry.examples.extend(sorted(removal.examples))


def _entry_of(dataset: OpenDataset, status: DatasetStatus) -> Withdrawal:
    if not is_training_data(dataset, status):
        raise RefusedError("it is no training data", code=NOT_GRANTED)
    return entry_for(dataset, status)
