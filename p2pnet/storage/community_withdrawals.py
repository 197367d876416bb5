"""Carries out withdrawals on a trusted node: records them, deletes the data, and ends its jobs.

A withdrawal is a tombstone that no mix, proposal or job prevents. `withdrawal_table` has the rules.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass
from typing import Any

from p2pnet.base.clock import wall_ms
from p2pnet.base.keys import peer_id_of
from p2pnet.errors import NotFoundError, RefusedError, ResourceError
from p2pnet.hops.peers import Peers
from p2pnet.hops.refusals import BUSY, NOT_GRANTED, STATE_LOST
from p2pnet.records.community import Community
from p2pnet.records.datasets import OpenDataset
from p2pnet.records.record_lines import check_remainder
from p2pnet.records.withdrawals import is_training_data
from p2pnet.storage import contributions
from p2pnet.storage.blob_service import BlobService
from p2pnet.storage.withdrawal_table import WithdrawalTable, entry_for, why_not_withdrawn
from p2pnet.storage.withdrawn_jobs import end_jobs
from p2pnet.v1 import data_pb2
from p2pnet.v1.data_pb2 import DatasetStatus, Withdrawal
from p2pnet.v1.records_pb2 import DatasetDrop


@dataclass(frozen=True, slots=True)
class StoredDatasets:
    """What withdrawals need of `CommunityDatasets`.

    Attributes:
        holds: whether a dataset is complete here.
        save: writes the statuses and the table, with some entries that are not in it yet.
    """

    kept: Mapping[str, OpenDataset]
    statuses: Mapping[str, DatasetStatus]
    holds: Callable[[str], bool]
    status_of: Callable[[Community, OpenDataset], DatasetStatus | None]
    delete: Callable[[OpenDataset], Awaitable[None]]
    save: Callable[[Sequence[Withdrawal]], Awaitable[None]]


class CommunityWithdrawals:
    """Keeps a node's datasets and jobs in line with its `table`."""

    def __init__(
        self, swarm: Peers, blobs: BlobService, stored: StoredDatasets, table: WithdrawalTable
    ) -> None:
        self._swarm, self._blobs, self._stored, self.table = swarm, blobs, stored, table
        self._swept: tuple[object, ...] = ()  # the withdrawals and datasets that were last compared

    async def withdraw(self, community: Community, drop: DatasetDrop, signer: str) -> list[str]:
        """Returns as `record`. Raises RefusedError, or ResourceError if the disk fails."""
        stored, name = self._stored, drop.dataset_id
        dataset, entry = stored.kept.get(name), deepcopy(self.table.get(name))
        if entry is not None and entry.withdrawn_at_ms:
            if drop.remainder not in ("", entry.remainder):
                raise RefusedError("it has changed in the meantime: try again", code=BUSY)
        elif dataset is not None and (status := stored.status_of(community, dataset)) is not None:
            if not is_training_data(dataset, status):
                raise RefusedError("it is no training data", code=NOT_GRANTED)
            entry = entry_for(dataset, status)
        if entry is None:
            raise RefusedError("this trusted node does not have it", code=STATE_LOST)
        if why := why_not_withdrawn(community, entry, signer):
            raise RefusedError(why, code=NOT_GRANTED)
        if drop.remainder != entry.remainder and drop.remainder:
            entry.release = community.release_id
            if why := self.table.why_no_remainder(entry):
                raise RefusedError(why, code=NOT_GRANTED)
            await self._adopt_remainder(name, drop.remainder, signer)
        entry.withdrawn_at_ms, entry.release = wall_ms(), community.release_id
        entry.remainder = drop.remainder
        entry.governor = "" if signer == entry.author else signer
        if name not in self.table.replaced:
            await stored.save([entry])  # if this fails, nothing is half withdrawn
        return await self.record(community, [entry])

    async def _adopt_remainder(self, name: str, remainder: str, signer: str) -> None:
        """Raises RefusedError unless it is the signer's, and has only that dataset's records."""
        stored = self._stored
        if not (stored.holds(name) and stored.holds(remainder) and remainder in stored.statuses):
            raise RefusedError("this trusted node lacks the remainder", code=STATE_LOST)
        whole, part = stored.kept[name].about, stored.kept[remainder].about
        statuses = stored.statuses[remainder], stored.statuses[name]
        get = self._blobs.local.store.get
        if part.records.remainder_of != name or peer_id_of(part.owner) != signer:
            raise RefusedError("the remainder was made for another withdrawal", code=NOT_GRANTED)
        part_shards, whole_shards = (
            map(get, map(bytes.hex, each.shards)) for each in (part, whole)
        )
        try:
            await asyncio.to_thread(check_remainder, part, part_shards, whole, whole_shards)
        except (ValueError, NotFoundError, ResourceError) as error:
            raise RefusedError(f"the remainder is invalid: {error}", code=NOT_GRANTED) from None
        contributions.inherit(*statuses)

    async def record(self, community: Community, entries: Iterable[Withdrawal]) -> list[str]:
        """Deletes what they withdraw. Returns the names of the networks whose jobs end by that.

        The entries are saved first, so that an interrupted deletion goes on after a restart.
        """
        stored, table = self._stored, self.table
        table.merge(community, entries)
        if (state := (table.digest, *stored.kept)) != self._swept:
            rows = ((each, stored.status_of(community, each)) for each in stored.kept.values())
            doomed = table.spread(community, [(each, status) for each, status in rows if status])
            await stored.save(())
            for dataset in doomed:
                await stored.delete(dataset)
            self._swept = state
        return await end_jobs(self._swarm, self._blobs.networks.logs().values(), table.replaced)

    def list_request(self, **fields: Any) -> data_pb2.ListDatasetsRequest:
        """A request whose reply has the other node's table too, if that differs."""
        digest = self.table.digest
        return data_pb2.ListDatasetsRequest(
            with_withdrawals=True, withdrawals_digest=digest, **fields
        )
