"""Stores complete datasets for other peers until their owners delete them.

Each holder announces its datasets in the DHT. If a dataset has too few holders, the first of them
asks another member to store it, so data outlives its source and its original holders. A node that
feeds a job also stores that job's data; if there are too many holders for a long time, those
farthest from the dataset's key drop it. A dataset that is in use is neither expired nor dropped.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from functools import partial
from pathlib import Path

from google.protobuf.message import DecodeError

from p2pnet.base.clock import wall_ms
from p2pnet.base.datadir import finished_files, write_private
from p2pnet.base.driver import TaskSet
from p2pnet.base.keys import peer_id_of, public_key_of
from p2pnet.base.versioned_files import unusable
from p2pnet.errors import NotFoundError, P2PNetError, RefusedError, RemoteError, ResourceError
from p2pnet.hops.peers import Peers
from p2pnet.hops.refusals import (
    BAD_REQUEST,
    CLOSED,
    NO_MEMORY,
    NOT_GRANTED,
    STATE_LOST,
    refusal,
    refused_as,
)
from p2pnet.net.rpc.methods import Caller, Method, served
from p2pnet.records.datasets import PART_BYTES_MAX, OpenDataset, open_dataset, open_drop
from p2pnet.records.keyspace import by_distance, dataset_key
from p2pnet.records.policy import Policy
from p2pnet.records.record import DATASET, OwnRecords
from p2pnet.storage.background_fetch import BackgroundFetcher
from p2pnet.storage.blob_service import BlobService
from p2pnet.storage.blob_store import BLOBS_BYTES_MAX
from p2pnet.storage.dataset_access import DatasetAccess
from p2pnet.storage.datasets_in_use import DatasetsInUse, Use
from p2pnet.storage.transfers import transfer_s
from p2pnet.v1 import common_pb2, data_pb2, vnode_pb2

logger = logging.getLogger(__name__)

COPIES = 3
STORED_DATASETS_MAX = 256
KEPT_BYTES_MAX = 32 << 30  # of all datasets, on this disk
UPKEEP_S = 20.0
SPARE_S = 3600.0  # how long a surplus holder keeps its copy
RECHECK_S = 24 * 3600.0  # an expired dataset stays this long after it was found to be in use
LOOKUP_TIMEOUT_S = 5.0
KEEP_TIMEOUT_S = 600.0  # for copies in the background, whose next attempt continues them
TTL_S = 120
SHARD_FILE_BYTES_MAX = PART_BYTES_MAX + (1 << 20)  # a shard has a header
STATES_DIRECTORY = "promised"  # a sibling of the datasets' directory
_DROPPED = ".dropped"  # file name suffix of a tombstone


class DatasetService:
    """The datasets that this node holds. Lives on the gRPC thread.

    `<dir>/<dataset id>` has a dataset's signed description. After deletion, `<dataset id>.dropped`
    has the owner's signed request, as a tombstone that stops others from restoring the dataset.

    Args:
        enabled: whether this node contributes storage.
        state_url: see `DatasetsInUse`.
    """

    def __init__(
        self,
        swarm: Peers,
        blobs: BlobService,
        directory: Path,
        *,
        enabled: bool = True,
        state_url: str = "",
    ) -> None:
        """Loads the stored datasets; raises LocalError if a file is damaged."""
        self._swarm = swarm
        self._blobs = blobs
        self._directory = directory
        self._enabled = enabled
        self._kept: dict[str, OpenDataset] = {}
        # Datasets from before a restart that may lack shards, and whether that was logged.
        self._suspect: dict[str, bool] = {}
        self._dropped: dict[str, common_pb2.Signed] = {}
        self._busy: dict[str, None] = {}
        self._asked_at: dict[str, float] = {}  # when a peer last asked this node to hold it
        self._in_use = DatasetsInUse(swarm, state_url)
        self._used_at: dict[str, float] = {}  # when an expired dataset was last known to be in use
        self._started_ms = wall_ms()
        self._records = OwnRecords(swarm.keypair)
        self._tasks = TaskSet("kept datasets")
        self._states = BackgroundFetcher(
            swarm, blobs, directory.with_name(STATES_DIRECTORY), enabled=enabled
        )
        for file in finished_files(directory):
            self._recall(file.name, file.read_bytes)
        self._access = DatasetAccess(swarm, self._kept, blobs.networks, self._policy)
        blobs.shards.check_reader = self._access.check

    def _recall(self, name: str, read: Callable[[], bytes]) -> None:
        """Loads one file, which the simulator reads from memory."""
        try:
            signed = common_pb2.Signed.FromString(read())
            if name.endswith(_DROPPED):
                self._dropped[open_drop(signed)[0]] = signed
            else:
                found = open_dataset(signed)
                self._kept[found.dataset_id] = found
                self._suspect[found.dataset_id] = False
                self._blobs.shards.recall(found.dataset_id, found.about.shards)
        except (DecodeError, RemoteError, OSError) as error:
            file = self._directory / name
            otherwise = f"cannot use {file}: {error}; delete the file to drop the dataset"
            raise unusable(file, error, otherwise) from None

    def services(self) -> dict[str, Mapping[str, Method]]:
        """The gRPC methods."""
        keep = served(self._store_dataset, timeout_s=transfer_s(BLOBS_BYTES_MAX))
        put = served(self._put_shard, timeout_s=transfer_s(PART_BYTES_MAX))
        return {"Data": keep | put | served(self._drop, self._list) | self._states.services()}

    def start(self) -> None:
        """Starts background maintenance."""
        self._states.start()
        self._tasks.spawn(self._run())

    async def close(self) -> None:
        """Stops background maintenance; the DHT records then expire."""
        await self._states.close()
        await self._tasks.close()

    def held(self) -> list[str]:
        """The ids of the datasets that this node holds, or is fetching."""
        return [*self._kept, *self._busy]

    def _policy(self) -> Policy:
        return self._swarm.policy()

    def _holds(self, name: str) -> bool:
        return name in self._kept and name not in self._suspect

    # Calls

    async def _list(
        self, request: data_pb2.ListDatasetsRequest, caller: Caller
    ) -> data_pb2.ListDatasetsReply:
        complete = (held.signed for name, held in self._kept.items() if self._holds(name))
        return data_pb2.ListDatasetsReply(datasets=complete)

    async def _put_shard(
        self, chunks: AsyncIterator[data_pb2.ShardChunk], caller: Caller
    ) -> vnode_pb2.BlobPutReply:
        if (first := await anext(chunks, None)) is None:
            raise RefusedError("an upload has no shard", code=BAD_REQUEST)
        dataset, shard = open_dataset(first.dataset), first.chunk
        if shard.digest not in dataset.about.shards or shard.size_bytes > SHARD_FILE_BYTES_MAX:
            raise RefusedError("a shard does not match its dataset's description", code=BAD_REQUEST)
        rest = (each.chunk async for each in chunks)
        with refused_as(NO_MEMORY, ResourceError):
            await self._blobs.shards.receive(dataset.dataset_id, shard, rest, evict=True)
        return vnode_pb2.BlobPutReply()

    async def _store_dataset(
        self, request: data_pb2.StoreDatasetRequest, caller: Caller
    ) -> data_pb2.StoreDatasetReply:
        dataset = open_dataset(request.dataset)
        name = dataset.dataset_id
        if name in self._dropped:
            no = refusal(CLOSED, "the owner has deleted this dataset")
            return data_pb2.StoreDatasetReply(refusal=no, dropped=self._dropped[name])
        self._asked_at[name] = self._swarm.now()
        if self._holds(name):
            if request.new_holder and peer_id_of(dataset.about.owner) in caller.peer_ids:
                public_key_of(request.new_holder)  # validates it
                self._access.allow_copy(dataset, request.new_holder)
            return data_pb2.StoreDatasetReply()
        if why := self._why_refused(dataset):
            raise RefusedError(why, code=NO_MEMORY)
        self._busy[name] = None
        try:
            with refused_as(STATE_LOST, NotFoundError), refused_as(NO_MEMORY, ResourceError):
                await self._store(dataset, request.holders[:COPIES], request.network_id)
        finally:
            self._busy.pop(name, None)
        return data_pb2.StoreDatasetReply()

    async def _store(
        self,
        dataset: OpenDataset,
        holders: Sequence[str],
        network_id: str = "",
        *,
        evict: bool = True,
    ) -> None:
        """Fetches a dataset's missing shards, and becomes its holder. Raises as `keep_all`."""
        name = dataset.dataset_id
        await self._blobs.shards.keep_all(
            name, dataset.about.shards, holders, evict=evict, network_id=network_id
        )
        await asyncio.to_thread(self._write, name, dataset.signed)
        self._suspect.pop(name, None)
        self._kept[name] = dataset
        await self._announce(dataset)
        self._swarm.emit("data_kept", dataset=name, name=dataset.about.name)

    def _why_refused(self, dataset: OpenDataset) -> str:
        if not self._enabled:
            return "this peer contributes no storage"
        if why := self._swarm.policy().why_unlisted(dataset.dataset_id, dataset.about.owner):
            return why
        if dataset.dataset_id in self._busy or len(self._kept) >= STORED_DATASETS_MAX:
            return "this peer is busy with datasets"
        kept = sum(held.about.size_bytes for held in self._kept.values())
        if kept + dataset.about.size_bytes > KEPT_BYTES_MAX:
            return f"this peer keeps at most {KEPT_BYTES_MAX >> 30} GiB of datasets"
        return ""

    async def _drop(
        self, request: data_pb2.DropDatasetRequest, caller: Caller
    ) -> data_pb2.DropDatasetReply:
        with refused_as(NOT_GRANTED, P2PNetError):
            await self._give_up(request.drop)
        return data_pb2.DropDatasetReply()

    async def _give_up(self, drop: common_pb2.Signed) -> None:
        """Deletes a dataset at its owner's request; ignores one that is not stored here.

        Raises:
            RefusedError: the request is not signed by the owner, or see `_check_unused`.
        """
        name, owner = open_drop(drop)
        known = self._kept.get(name)
        if known is None:
            return
        if known.about.owner != owner:
            raise RefusedError("only its owner can delete a dataset")
        await self._check_unused(known, by=peer_id_of(owner))  # strangers cannot prevent deletion
        await self._bury(known, drop)

    async def _uses(self, dataset: OpenDataset) -> list[Use]:
        """The open networks and running jobs that need a dataset. Raises P2PNetError."""
        name, found = dataset.dataset_id, []
        for use in await self._in_use.find():
            files = None if use.is_job else self._kept.get(use.dataset_id)
            if use.dataset_id == name or (files and await self._refers_to(files, dataset)):
                found.append(use)
        return found

    async def _refers_to(self, files: OpenDataset, dataset: OpenDataset) -> bool:
        """Whether a network's text files name a dataset, as a release's config.json its adapter."""
        if files.about.owner != dataset.about.owner or files.dataset_id in self._suspect:
            return False
        first = common_pb2.BlobRef(digest=files.about.shards[0])  # has the config
        return dataset.dataset_id.encode() in await self._blobs.shards.fetch(
            first, files.dataset_id
        )

    async def _check_unused(self, dataset: OpenDataset, by: str = "") -> None:
        """Raises RefusedError if a dataset may be in use: by this user, or else by anybody."""
        try:
            uses = await self._uses(dataset)
        except P2PNetError as error:
            raise RefusedError(f"a network may need it, and {error}: try again later") from None
        for use in uses:
            if by in ("", use.user):
                raise RefusedError(str(use))

    async def _has_expired(self, dataset: OpenDataset, at_ms: int) -> bool:
        """Whether a dataset that expires at this time (0: never) can be deleted now."""
        if not 0 < at_ms < wall_ms():
            return False
        name, now = dataset.dataset_id, self._swarm.now()
        if at_ms < self._started_ms and name in self._kept:
            self._used_at.setdefault(name, now)  # after an outage, its job's log may return later
        if now < self._used_at.get(name, -math.inf) + RECHECK_S:
            return False
        try:
            if not await self._uses(dataset):
                return True
            self._used_at[name] = now
        except P2PNetError as error:
            logger.info("the expired dataset %s stays, since it may be in use: %s", name, error)
        return False

    async def _bury(self, dataset: OpenDataset, drop: common_pb2.Signed) -> None:
        """Replaces a dataset by its tombstone."""
        await asyncio.to_thread(self._write, f"{dataset.dataset_id}{_DROPPED}", drop)
        self._dropped[dataset.dataset_id] = drop
        await self._delete(dataset)

    async def _remove_tombstone(self, name: str) -> None:
        self._dropped.pop(name, None)
        await asyncio.to_thread(self._unlink, f"{name}{_DROPPED}")

    async def _delete(self, dataset: OpenDataset) -> None:
        name = dataset.dataset_id
        await asyncio.to_thread(self._unlink, name)
        self._kept.pop(name, None)
        self._suspect.pop(name, None)
        self._asked_at.pop(name, None)
        self._used_at.pop(name, None)
        await self._blobs.shards.keep_all(name, (), ())
        for key in dataset.keys:
            await self._swarm.drop_record(key)

    def _write(self, name: str, signed: common_pb2.Signed) -> None:
        write_private(self._directory / name, signed.SerializeToString(deterministic=True))

    def _unlink(self, name: str) -> None:
        (self._directory / name).unlink(missing_ok=True)

    # Maintenance

    async def _run(self) -> None:
        while True:
            for name in list(self._suspect):
                await self._restore(name)
            await asyncio.sleep(UPKEEP_S)
            await self._maintain()

    async def _maintain(self) -> None:
        for dataset in list(self._kept.values()):
            try:
                if await self._has_expired(dataset, dataset.about.expires_at_ms):
                    await self._delete(dataset)
                elif dataset.dataset_id not in self._suspect:
                    await self._repair(dataset)
            except P2PNetError as error:
                logger.info("cannot replicate dataset %s: %s", dataset.dataset_id, error)

    async def _restore(self, name: str) -> None:
        """Restores a dataset after a restart, fetching lost shards from its other holders.

        It is retried until the dataset is complete.
        """
        dataset = self._kept.get(name)
        if dataset is None:
            return
        parts = dataset.about.shards
        try:
            try:
                await self._blobs.shards.keep_all(name, parts, ())
            except NotFoundError:
                if self._suspect.get(name) is False:
                    self._suspect[name] = True
                    logger.warning("shards of dataset %s are missing: asking its holders", name)
                key, me = dataset_key(name), self._swarm.keypair.peer_id
                found = await self._swarm.find_records(key, timeout_s=LOOKUP_TIMEOUT_S)
                others = [record.author for record in found if record.author != me]
                await self._blobs.shards.keep_all(name, parts, others)
        except P2PNetError as error:
            logger.info("dataset %s is not complete here yet: %s", name, error)
            return
        if self._suspect.pop(name, None) is not None:  # it was not deleted in the meantime
            await self._announce(dataset)

    async def _repair(self, dataset: OpenDataset) -> None:
        """Repairs replication: the first holder recruits another, and surplus holders drop out."""
        key = dataset_key(dataset.dataset_id)
        found = await self._swarm.find_records(key, timeout_s=LOOKUP_TIMEOUT_S)
        members = {member.peer_id: member for member in self._swarm.members() if member.alive}
        me = self._swarm.keypair.peer_id
        holders = sorted({me, *(record.author for record in found if record.author in members)})
        if me not in nearest(dataset.dataset_id, holders)[:COPIES]:
            now = self._swarm.now()
            if now > self._asked_at.setdefault(dataset.dataset_id, now) + SPARE_S:
                await self._delete(dataset)
            return
        if len(holders) >= COPIES or holders[0] != me:
            return
        others = [peer for peer, view in members.items() if view.hosting and peer not in holders]
        for peer_id in nearest(dataset.dataset_id, others)[:COPIES]:
            self._access.allow_copy(dataset, peer_id)
            request = data_pb2.StoreDatasetRequest(dataset=dataset.signed, holders=holders)
            reply = await self._swarm.call(peer_id, request, timeout_s=KEEP_TIMEOUT_S)
            if reply.HasField("dropped"):
                await self._give_up(reply.dropped)
            if not reply.HasField("refusal") or reply.HasField("dropped"):
                return

    async def _announce(self, dataset: OpenDataset) -> None:
        """Announces in the DHT, from now on, that this node holds a dataset."""
        body = dataset.signed.SerializeToString(deterministic=True)

        def make(key: bytes) -> common_pb2.Signed:
            now_ms = wall_ms()
            return self._records.sign(key, DATASET, term=1, ttl_s=TTL_S, now_ms=now_ms, body=body)

        for key in dataset.keys:
            try:
                await self._swarm.keep_record(key, partial(make, key))
            except P2PNetError as error:  # publishing is retried in the background
                logger.info("a dataset's record did not reach the DHT: %s", error)


def nearest(dataset_id: str, peers: Sequence[str]) -> list[str]:
    """Sorts peers by XOR distance to a dataset's key: the order in which they become holders."""
    return by_distance(dataset_key(dataset_id), peers)
