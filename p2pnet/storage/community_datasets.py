"""Stores a community's datasets: every trusted node holds all of them, and no other member any.

A dataset is uploaded to one trusted node, which admits it by the rules of `contributions`. Trusted
nodes regularly compare what they hold (anti-entropy), and fetch the datasets and tombstones that
they lack. A node that is no longer trusted hands its datasets over, and then deletes them.

`community_withdrawals` deletes what is withdrawn. A trusted node that contributes no storage holds
no datasets, but still keeps the table of withdrawals.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Iterator, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from p2pnet.base.clock import wall_ms
from p2pnet.base.core import keep_latest
from p2pnet.base.datadir import write_whole
from p2pnet.base.keys import peer_id_of
from p2pnet.base.tasks import call_each, cancel_all
from p2pnet.base.versioned_files import MessageFormat, unusable
from p2pnet.errors import (
    LocalError,
    NotFoundError,
    P2PNetError,
    RefusedError,
    RemoteError,
    ResourceError,
)
from p2pnet.hops.peers import Peers
from p2pnet.hops.refusals import (
    BAD_REQUEST,
    BUSY,
    CLOSED,
    NO_ACCESS,
    NO_MEMORY,
    NOT_GRANTED,
    refused_as,
)
from p2pnet.net.rpc.methods import Caller
from p2pnet.records.charter import LAPSE_MS_MAX
from p2pnet.records.community import Community
from p2pnet.records.dataset_sources import copies_of, has_source
from p2pnet.records.datasets import OpenDataset, open_dataset, open_drop, sign_drop
from p2pnet.records.excerpts import original_of
from p2pnet.records.manifest import TRUSTED_MAX
from p2pnet.records.policy import Policy
from p2pnet.records.seats import BANNED_TEXT
from p2pnet.records.withdrawal_statements import open_statement
from p2pnet.storage import contributions
from p2pnet.storage.blob_service import BlobService
from p2pnet.storage.community_withdrawals import CommunityWithdrawals, StoredDatasets
from p2pnet.storage.dataset_service import KEEP_TIMEOUT_S, SHARD_FILE_BYTES_MAX, DatasetService
from p2pnet.storage.withdrawal_table import WithdrawalTable, entry_for
from p2pnet.v1 import common_pb2, data_pb2, vnode_pb2
from p2pnet.v1.data_pb2 import DatasetStatus, Withdrawal
from p2pnet.v1.records_pb2 import DatasetDrop

logger = logging.getLogger(__name__)

REJECTIONS_MAX = 20  # in one reply
UPLOAD_IDLE_S = 600.0  # an unfinished upload is deleted this long after its last shard
SYNC_TIMEOUT_S = 20.0
TOMBSTONES_MAX = 1024  # of members' datasets
_FORMAT = MessageFormat(data_pb2.DatasetStatuses, b"dsts", version=1, bytes_max=16 << 20)


@dataclass(slots=True)
class _Upload:
    """A dataset whose shards are arriving. `received` has their sizes, by digest."""

    dataset: OpenDataset
    active_at: float
    received: dict[bytes, int] = field(default_factory=dict)
    is_receiving: bool = False


class CommunityDatasets(DatasetService):
    """Outside a community, this is a plain `DatasetService`.

    Each of the community's datasets has a status from its admission on. Other datasets are from
    before the node joined, and are left alone.

    Args:
        file: for statuses and withdrawals; None in the simulator, which has no real files.
    """

    def __init__(
        self,
        swarm: Peers,
        blobs: BlobService,
        directory: Path,
        file: Path | None = None,
        *,
        enabled: bool = True,
        state_url: str = "",
    ) -> None:
        """Raises LocalError if a file is damaged."""
        super().__init__(swarm, blobs, directory, enabled=enabled, state_url=state_url)
        self._file, self._saving = file, asyncio.Lock()
        saved = _load(file)
        self._statuses = {status.dataset_id: status for status in saved.statuses}
        self._table = WithdrawalTable(saved.withdrawals)
        stored = StoredDatasets(
            kept=self._kept,
            statuses=self._statuses,
            holds=self._holds,
            status_of=self._status_of,
            add=self._add_remainder,
            delete=self._delete,
            save=self._save,
        )
        self._withdrawals = CommunityWithdrawals(swarm, blobs, stored, self._table)
        self._saved = self._sealed()
        self._uploads: dict[str, _Upload] = {}
        self._copying: dict[str, asyncio.Task[None]] = {}
        self._announced: dict[str, None] = {}
        self._warned: dict[str, None] = {}
        self._were_trusted: set[tuple[str, str]] = set()  # (community, node), since the start

    def _policy(self) -> Policy:
        policy = self._swarm.policy()
        if policy.serves_strangers:
            return policy
        return replace(policy, replaced=self._table.replaced)

    # Admission

    def _as_trusted(self) -> Community:
        """This node's community. Raises RefusedError unless it trusts this node."""
        community, me = self._policy(), self._swarm.keypair.peer_id
        if community.serves_strangers or me not in community.trusted:
            raise RefusedError("only a community's trusted nodes store its data", code=NOT_GRANTED)
        return community

    def _as_storage_node(self) -> Community:
        """This node's community. Raises RefusedError unless this node stores its datasets."""
        community = self._as_trusted()
        if not self._enabled:
            raise RefusedError("this peer contributes no storage", code=NO_MEMORY)
        return community

    def _admit(
        self, community: Community, dataset: OpenDataset, status: DatasetStatus, *, is_upload: bool
    ) -> None:
        """Reserves space for a dataset, or raises RefusedError.

        Another trusted node has applied the member's limit to what is not an upload.
        """
        name = status.dataset_id
        if name in self._dropped and name not in community.mix:
            raise RefusedError("this dataset was deleted", code=CLOSED)
        original = dataset.about.records.excerpt_of.dataset_id
        if self._table.cause_of(dataset, status) or (is_upload and original in community.replaced):
            raise RefusedError("it has data that was withdrawn: start again", code=CLOSED)
        if is_upload and 0 < contributions.deleted_at_ms(status) < wall_ms():
            raise RefusedError("this dataset has expired: check the clock", code=CLOSED)
        others = [each for each in self._statuses.values() if each.dataset_id != name]
        pending = contributions.pending(community, others)
        if not contributions.pending(community, [status]):
            if len(others) - len(pending) >= contributions.ACCEPTED_MAX:
                why = f"a community has up to {contributions.ACCEPTED_MAX} datasets: drop some"
                raise RefusedError(why, code=NO_MEMORY)
        elif is_upload and (why := contributions.why_over_member_limit(community, pending, status)):
            raise RefusedError(why, code=NO_ACCESS)
        elif why := contributions.why_over_total(
            pending, status, self._blobs.local.store.bytes_max
        ):
            raise RefusedError(why, code=NO_MEMORY)
        self._statuses[name] = status

    def _may_bring(self, community: Community, dataset: OpenDataset, caller: Caller) -> bool:
        """Whether a caller may have a dataset stored that no trusted node holds.

        A governor's signature is not enough: it may be on a dataset that was deleted long ago, or
        that belongs to another community. Only trusted nodes make remainders.
        """
        proven = caller.peer_ids
        hands_over = any((community.community_id, peer) in self._were_trusted for peer in proven)
        if hands_over and community.accepts(dataset):
            return True
        is_wanted = peer_id_of(dataset.about.owner) in proven or dataset.dataset_id in community.mix
        return is_wanted and not dataset.about.records.remainder_of

    def _is_pending(self, community: Community, name: str) -> bool:
        status = self._statuses.get(name)
        return status is not None and bool(contributions.pending(community, [status]))

    # Uploads

    async def _put_shard(
        self, chunks: AsyncIterator[data_pb2.ShardChunk], caller: Caller
    ) -> vnode_pb2.BlobPutReply:
        if self._policy().serves_strangers:
            return await super()._put_shard(chunks, caller)
        community, first = self._as_storage_node(), await anext(chunks, None)
        if any(map(self._swarm.seats.is_banned, caller.peer_ids)):
            raise RefusedError(f"{BANNED_TEXT}, so it cannot contribute data", code=NO_ACCESS)
        if first is None:
            raise RefusedError("an upload has no shard", code=BAD_REQUEST)
        dataset, shard = open_dataset(first.dataset), first.chunk
        name, about = dataset.dataset_id, dataset.about
        if self._holds(name):
            raise RefusedError("this peer has the dataset already", code=BAD_REQUEST)
        upload = self._uploads.get(name) or await self._begin(community, dataset, caller)
        if upload.is_receiving:
            raise RefusedError("another shard of the dataset is arriving", code=BUSY)
        others = sum(size for digest, size in upload.received.items() if digest != shard.digest)
        room = min(SHARD_FILE_BYTES_MAX, about.size_bytes - others)
        if shard.digest not in about.shards or shard.size_bytes > room:
            raise RefusedError("a shard does not match its dataset's description", code=BAD_REQUEST)
        upload.is_receiving = True
        try:
            rest = (each.chunk async for each in chunks)
            evict = not self._is_pending(community, name)
            await self._blobs.shards.receive(name, shard, rest, evict=evict)
        except ResourceError as error:
            raise RefusedError(str(error), code=NO_MEMORY) from None
        finally:
            upload.is_receiving = False
        if shard.digest not in upload.received:  # repeating a shard does not extend the deadline
            upload.received[shard.digest], upload.active_at = shard.size_bytes, self._swarm.now()
        return vnode_pb2.BlobPutReply()

    async def _begin(self, community: Community, dataset: OpenDataset, caller: Caller) -> _Upload:
        """Admits an upload. If space is short, it replaces its owner's interrupted ones."""
        status = contributions.new_status(community, dataset, caller.ip_group, wall_ms())
        if not self._may_bring(community, dataset, caller):
            raise RefusedError("only its owner can upload a dataset", code=NOT_GRANTED)
        if dataset.dataset_id in self._copying:
            raise RefusedError("this peer is fetching the dataset", code=BUSY)
        try:
            self._admit(community, dataset, status, is_upload=True)
        except RefusedError:
            for name, other in list(self._uploads.items()):
                is_own = other.dataset.about.owner == dataset.about.owner
                if is_own and status.owner in caller.peer_ids and not other.is_receiving:
                    await self._forget(name)
            self._admit(community, dataset, status, is_upload=True)
        upload = self._uploads.setdefault(status.dataset_id, _Upload(dataset, self._swarm.now()))
        await self._save()
        return upload

    # Calls

    def _rejections(self, author: bytes) -> list[common_pb2.Signed]:
        found = [
            (DatasetDrop.FromString(signed.payload).rejection, signed)
            for signed in self._dropped.values()
            if author in signed.payload
        ]
        found.sort(key=lambda pair: -pair[0].rejected_at_ms)
        governors = self._policy().governors
        return [
            signed
            for rejection, signed in found
            if rejection.author == author and peer_id_of(signed.public_key) in governors
        ][:REJECTIONS_MAX]

    async def _list(
        self, request: data_pb2.ListDatasetsRequest, caller: Caller
    ) -> data_pb2.ListDatasetsReply:
        community = self._policy()
        if community.serves_strangers:
            return await super()._list(request, caller)
        if author := request.rejected_of:
            withdrawn = self._table.by_governors(peer_id_of(author))[-REJECTIONS_MAX:]
            return data_pb2.ListDatasetsReply(
                dropped=self._rejections(author), withdrawals=withdrawn
            )
        reply, known = data_pb2.ListDatasetsReply(), dict.fromkeys(request.known)
        for name, dataset in self._kept.items():
            if not self._holds(name) or (request.name and not dataset.is_named(request.name)):
                continue
            if name not in known:
                reply.datasets.append(dataset.signed)
            if (status := self._status_of(community, dataset)) is not None:
                reply.statuses.append(status)
                if not any(peer in community.trusted for peer in caller.peer_ids):
                    reply.statuses[-1].ip_group = ""  # a contributor's address is private
        reply.dropped.extend(self._dropped[name] for name in known if name in self._dropped)
        table = self._table
        reply.last_withdrawal_ms = table.last_ms
        if not request.with_withdrawals:
            reply.withdrawals.extend(filter(None, map(table.get, known)))
        elif request.withdrawals_digest != table.digest:
            reply.withdrawals.extend(table)
        return reply

    async def _store_dataset(
        self, request: data_pb2.StoreDatasetRequest, caller: Caller
    ) -> data_pb2.StoreDatasetReply:
        if self._policy().serves_strangers:
            return await super()._store_dataset(request, caller)
        community, dataset = self._as_storage_node(), open_dataset(request.dataset)
        name = dataset.dataset_id
        if not self._holds(name):
            with refused_as(BAD_REQUEST, NotFoundError), refused_as(NO_MEMORY, ResourceError):
                await self._obtain(community, dataset, request, caller)
        if request.proposed_until_ms and _is_governor(community, caller) and name in self._kept:
            status = self._statuses.setdefault(
                name, contributions.new_status(community, dataset, "", wall_ms())
            )
            until_ms = min(request.proposed_until_ms, wall_ms() + LAPSE_MS_MAX)
            status.proposed_until_ms = max(status.proposed_until_ms, until_ms)
            await self._save()
            await self._announce(dataset)
        return data_pb2.StoreDatasetReply()

    async def _obtain(
        self,
        community: Community,
        dataset: OpenDataset,
        request: data_pb2.StoreDatasetRequest,
        caller: Caller,
    ) -> None:
        """Completes an upload, or else fetches a dataset that the community has admitted."""
        name = dataset.dataset_id
        if (upload := self._uploads.get(name)) and len(upload.received) == len(
            {*dataset.about.shards}
        ):
            return await self._copy(dataset, ())
        wanted = data_pb2.ListDatasetsRequest(name=name)
        for peer_id, reply in (await self._ask_trusted(community, wanted)).items():
            for status in reply.statuses:
                if status.dataset_id == name:
                    return await self._fetch(community, dataset, status, [peer_id])
        status, holders = (
            contributions.new_status(community, dataset, "", wall_ms()),
            [caller.peer_id],
        )
        if _is_governor(community, caller) and not request.proposed_until_ms:
            # A governor recovers it from nodes that are no longer trusted.
            status.by_governor |= not (request.is_contribution or community.accepts(dataset))
            holders = request.holders[:TRUSTED_MAX]
        elif not (community.accepts(dataset) and self._may_bring(community, dataset, caller)):
            raise RefusedError("the dataset's shards were not uploaded", code=BAD_REQUEST)
        return await self._fetch(community, dataset, status, holders)

    async def _drop(
        self, request: data_pb2.DropDatasetRequest, caller: Caller
    ) -> data_pb2.DropDatasetReply:
        if request.copy_from:
            if not _is_governor(community := self._as_trusted(), caller):
                raise RefusedError("only a governor moves a community", code=NOT_GRANTED)
            asked = self._withdrawals.list_request(name=community.community_id)
            with refused_as(BUSY, RemoteError):
                reply = await self._swarm.call(request.copy_from, asked, timeout_s=SYNC_TIMEOUT_S)
            return data_pb2.DropDatasetReply(
                stopped=await self._withdrawals.record(community, reply.withdrawals)
            )
        if request.HasField("withdrawal"):
            community = self._as_trusted()
            statement = await asyncio.to_thread(open_statement, request.withdrawal)
            with refused_as(NO_MEMORY, ResourceError, "on a trusted node"):
                stopped = await self._withdrawals.withdraw(
                    community, statement, is_repeated=request.is_repeated
                )
            return data_pb2.DropDatasetReply(stopped=stopped)
        open_drop(request.drop)  # an invalid statement is an error, and no refusal
        return await super()._drop(request, caller)

    async def _give_up(self, drop: common_pb2.Signed) -> None:
        (name, signer), community = open_drop(drop), self._policy()
        dataset = self._kept.get(name)
        if community.serves_strangers or dataset is None:
            return await super()._give_up(drop)
        if community.awaits_charter:
            raise RefusedError("this peer has not found its community's charter yet")
        if (status := self._status_of(community, dataset)) is None:
            return await super()._give_up(drop)
        if why := contributions.why_not_dropped(community, status, peer_id_of(signer), wall_ms()):
            raise RefusedError(why)
        copies = self._job_copies(community, dataset)
        for each in (dataset, *copies):
            await self._check_unused(each)
        # Sources go last, so that a deletion can be repeated if it is interrupted.
        for copy in reversed(copies):
            await self._bury(copy, sign_drop(self._swarm.keypair, copy.dataset_id))
        await self._bury(dataset, drop)
        by_members = [
            name
            for name, signed in self._dropped.items()
            if peer_id_of(signed.public_key) not in community.governors
        ]
        for old in by_members[:-TOMBSTONES_MAX]:
            await self._remove_tombstone(old)
        return None

    def _job_copies(self, community: Community, dataset: OpenDataset) -> list[OpenDataset]:
        """The copies that jobs have made of a dataset. What has a name is its owner's to delete."""
        nameless = (
            each
            for each in self._kept.values()
            if not each.about.name and each.dataset_id not in community.mix
        )
        return copies_of(dataset, nameless, self._is_copy)

    def _is_copy(self, copy: OpenDataset, source: OpenDataset) -> bool:
        if source.dataset_id in self._statuses.get(copy.dataset_id, DatasetStatus()).mix:
            return True
        # Only accepted data is trained on. If other names counted, any member could delete a job's
        # data by registering and dropping a dataset that is named like its file.
        status = self._statuses.get(source.dataset_id, DatasetStatus())
        return has_source(copy.about, source, by_name=status.by_governor or status.was_listed)

    # Storage

    def _status_of(self, community: Community, dataset: OpenDataset) -> DatasetStatus | None:
        """A stored dataset's current status; None if it is not the community's."""
        name, now_ms = dataset.dataset_id, wall_ms()
        if name not in self._statuses and community.accepts(dataset):
            self._statuses[name] = contributions.new_status(community, dataset, "", now_ms)
        if (status := self._statuses.get(name)) is not None:
            contributions.review(community, status, dataset, now_ms)
            self._table.attribute(dataset, status)
            original = self._statuses.get(original_of(dataset, self._statuses).dataset_id, status)
            original.was_listed |= status.was_listed  # or it looks new when its excerpt is gone
        return status

    async def _fetch(
        self,
        community: Community,
        dataset: OpenDataset,
        status: DatasetStatus,
        holders: Sequence[str],
    ) -> None:
        """Admits a dataset that other peers hold, and copies it."""
        if dataset.dataset_id not in self._statuses:
            contributions.review(community, status, dataset, wall_ms())
            if await self._has_expired(dataset, contributions.deleted_at_ms(status)):
                raise RefusedError("this dataset has expired: check the clock", code=CLOSED)
            self._admit(community, dataset, status, is_upload=False)
        await self._copy(dataset, holders)

    async def _add_remainder(
        self, dataset: OpenDataset, status: DatasetStatus, shards: Iterator[bytes]
    ) -> None:
        """Stores a dataset that is about to take the place of a larger one, so no limit applies."""
        name = dataset.dataset_id
        self._statuses.setdefault(name, status)
        upload = self._uploads[name] = _Upload(dataset, self._swarm.now())
        for digest in dataset.about.shards:
            shard = await asyncio.to_thread(next, shards, b"")
            await self._blobs.shards.add(name, shard, digest)
            upload.active_at = self._swarm.now()
        await self._copy(dataset, ())

    async def _copy(self, dataset: OpenDataset, holders: Sequence[str]) -> None:
        """Stores an admitted dataset, fetching what it lacks. Concurrent calls share one copy."""
        name = dataset.dataset_id

        async def copy() -> None:
            community = self._as_storage_node()
            await self._save()
            try:
                await self._store(dataset, holders, evict=not self._is_pending(community, name))
            except NotFoundError:  # as for an upload, the shards so far wait for another attempt
                self._uploads.setdefault(name, _Upload(dataset, 0.0)).active_at = self._swarm.now()
                raise
            self._uploads.pop(name, None)

        def done(task: asyncio.Task[None]) -> None:
            del self._copying[name]
            if not task.cancelled() and (error := task.exception()):
                logger.info("cannot store dataset %s: %s", name, error)

        if name not in self._copying:  # a task, so that it outlives a caller's deadline
            self._copying[name] = asyncio.create_task(copy())
            self._copying[name].add_done_callback(done)
        await asyncio.shield(self._copying[name])

    async def close(self) -> None:
        await super().close()
        await self._withdrawals.close()
        await cancel_all(self._copying.values())

    async def _delete(self, dataset: OpenDataset) -> None:
        community, status = self._policy(), self._statuses.get(dataset.dataset_id)
        if status is not None and status.was_listed and not community.serves_strangers:
            # Releases may have learned it, so its author can still withdraw it.
            entry = entry_for(dataset, status)
            entry.was_deleted = True
            if self._swarm.keypair.peer_id in community.trusted:
                self._table.merge(community, [entry])
        await super()._delete(dataset)
        if dataset.dataset_id in self._statuses:
            await self._forget(dataset.dataset_id)

    async def _forget(self, name: str) -> None:
        """Deletes a dataset's shards at once, and only then frees its share of the limits."""
        self._uploads.pop(name, None)
        self._announced.pop(name, None)
        await self._blobs.discard(name)
        if name not in self._uploads:
            self._statuses.pop(name, None)
        await self._save()

    async def _announce(self, dataset: OpenDataset) -> None:
        """Leaves out what no governor has asked for, so that members cannot flood the DHT."""
        name, community = dataset.dataset_id, self._policy()
        if community.serves_strangers:
            await super()._announce(dataset)
        elif name not in self._announced and (
            not self._is_pending(community, name) or self._statuses[name].proposed_until_ms
        ):
            self._announced[name] = None
            await super()._announce(dataset)

    def _sealed(self, new: Sequence[Withdrawal] = ()) -> bytes:
        statuses, withdrawals = self._statuses.values(), [*self._table, *new]
        return _FORMAT.seal(data_pb2.DatasetStatuses(statuses=statuses, withdrawals=withdrawals))

    async def _save(self, new: Sequence[Withdrawal] = ()) -> None:
        async with self._saving:
            if self._file is not None and (data := self._sealed(new)) != self._saved:
                await asyncio.to_thread(write_whole, self._file, data)
                self._saved = data

    # Maintenance

    async def _maintain(self) -> None:
        community = self._policy()
        if community.serves_strangers:
            return await super()._maintain()
        if community.awaits_charter:
            return None
        self._were_trusted.update((community.community_id, peer) for peer in community.trusted)
        try:
            await self._expire(community)
            if self._swarm.keypair.peer_id not in community.trusted:
                await self._hand_over(community)
            elif self._enabled:
                await self._synchronize(community)
            else:  # it stores no data, but must end the jobs that it orchestrates on withdrawn data
                await self._compare_with_trusted(community, ())
            await self._save()
        except P2PNetError as error:
            logger.warning("cannot maintain the community's datasets: %s", error)
        return None

    async def _expire(self, community: Community) -> None:
        """Deletes expired datasets, and those whose upload or copy was abandoned."""
        for name in dict.fromkeys((*self._kept, *self._statuses)):
            if (dataset := self._kept.get(name)) is not None:
                status = self._status_of(community, dataset)
                at_ms = (
                    contributions.deleted_at_ms(status) if status else dataset.about.expires_at_ms
                )
                if await self._has_expired(dataset, at_ms):
                    await self._delete(dataset)
                elif self._holds(name):
                    await self._announce(dataset)
            elif name not in self._copying:
                upload = self._uploads.get(name)
                if upload is None or (
                    not upload.is_receiving and upload.active_at + UPLOAD_IDLE_S < self._swarm.now()
                ):
                    await self._forget(name)

    async def _ask_trusted(
        self, community: Community, request: data_pb2.ListDatasetsRequest
    ) -> dict[str, data_pb2.ListDatasetsReply]:
        """Lists the datasets of the other trusted nodes that are online."""
        me = self._swarm.keypair.peer_id
        alive = dict.fromkeys(member.peer_id for member in self._swarm.members() if member.alive)
        peers = [peer for peer in community.trusted if peer != me and peer in alive]
        return await call_each(self._swarm, peers, request, SYNC_TIMEOUT_S)

    async def _compare_with_trusted(
        self, community: Community, known: Sequence[str]
    ) -> tuple[Community, dict[str, data_pb2.ListDatasetsReply]]:
        """Like `_ask_trusted`, but applies their withdrawals, also to the community's mix."""
        replies = await self._ask_trusted(community, self._withdrawals.list_request(known=known))
        theirs = (each for reply in replies.values() for each in reply.withdrawals)
        await self._withdrawals.record(community, theirs)
        return replace(community, replaced=self._table.replaced), replies

    async def _synchronize(self, community: Community) -> None:
        """Applies the other trusted nodes' tombstones, and copies the datasets that this lacks."""
        known = [name for name in self._kept if self._holds(name)]
        community, replies = await self._compare_with_trusted(community, known)
        for drop in (drop for reply in replies.values() for drop in reply.dropped):
            try:
                await self._give_up(drop)
            except RefusedError as error:
                logger.info("another trusted node has deleted a dataset that stays: %s", error)
        for peer_id, reply in replies.items():
            new = {each.dataset_id: each for each in map(open_dataset, reply.datasets)}
            for status in sorted(reply.statuses, key=lambda each: each.expires_at_ms):
                name = status.dataset_id
                if self._holds(name):
                    own = self._statuses.setdefault(name, status)
                    own.by_governor |= status.by_governor
                    own.was_listed |= status.was_listed
                    own.proposed_until_ms = max(own.proposed_until_ms, status.proposed_until_ms)
                elif name in new:
                    await self._replicate(community, new[name], status, peer_id)

    async def _replicate(
        self, community: Community, dataset: OpenDataset, status: DatasetStatus, holder: str
    ) -> None:
        try:
            await self._fetch(community, dataset, status, [holder])
        except P2PNetError as error:
            name, is_full = dataset.dataset_id, isinstance(error, ResourceError)
            if is_full and community.accepts(dataset) and name not in self._warned:
                keep_latest(self._warned, name, None, contributions.ACCEPTED_MAX)
                logger.warning("this trusted node lacks the dataset %s: %s", name, error)

    async def _hand_over(self, community: Community) -> None:
        """Offers the datasets to the trusted nodes, and deletes those that most of them hold."""
        if not (names := [name for name in self._statuses if name in self._kept]):
            return
        community, replies = await self._compare_with_trusted(community, names)
        held = {peer: {each.dataset_id for each in replies[peer].statuses} for peer in replies}
        dropped = {open_drop(drop)[0] for reply in replies.values() for drop in reply.dropped}
        for name in names:
            if (dataset := self._kept.get(name)) is None:
                continue
            lacking = [peer for peer in held if name not in held[peer]]
            is_safe = 2 * (len(held) - len(lacking)) > len(community.trusted)
            if is_safe or (name in dropped and name not in community.mix):
                await self._delete(dataset)
            elif community.accepts(dataset):
                await self._offer(dataset, lacking)

    async def _offer(self, dataset: OpenDataset, peers: Sequence[str]) -> None:
        me = self._swarm.keypair.peer_id
        offer = data_pb2.StoreDatasetRequest(dataset=dataset.signed, holders=[me])
        await call_each(self._swarm, peers, offer, KEEP_TIMEOUT_S)


def _is_governor(community: Community, caller: Caller) -> bool:
    return any(peer in community.governors for peer in caller.peer_ids)


def _load(file: Path | None) -> data_pb2.DatasetStatuses:
    try:
        return _FORMAT.read(file) or data_pb2.DatasetStatuses()
    except LocalError as error:
        otherwise = (
            f"cannot use {file}: {error}; delete it, and other trusted nodes restore it. If there "
            "are none, members must contribute again what is not in the mix, and each withdrawal "
            "counts again when its author's node is online"
        )
        raise unusable(file, error, otherwise) from None
