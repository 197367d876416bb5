"""Keeps datasets for others: all their parts, as long as their owners do not give them up.

Each keeper says in the DHT that it has a dataset. If too few do, the first of them asks another
member to keep it, too; so data stays when its source and its keepers go. Who feeds a network keeps
its data as well (`p2pnet.client.training.job_feeder`); if there are too many for long, the farthest
give it up.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path

from google.protobuf.message import DecodeError

from p2pnet.base.clock import wall_ms
from p2pnet.base.datadir import finished_files, write_private
from p2pnet.base.driver import TaskSet
from p2pnet.base.versioned_files import unusable
from p2pnet.errors import NotFoundError, P2PNetError, RefusedError, RemoteError, ResourceError
from p2pnet.hops.peers import Peers
from p2pnet.hops.refusals import CLOSED, NO_MEMORY, NOT_GRANTED, STATE_LOST, refusal
from p2pnet.net.rpc.server import Caller, Method, served
from p2pnet.records.datasets import OpenDataset, open_dataset, open_drop
from p2pnet.records.keyspace import by_distance, dataset_key
from p2pnet.records.record import DATASET, OwnRecords
from p2pnet.records.service import Serves, anything
from p2pnet.storage.background_fetch import BackgroundFetcher
from p2pnet.storage.blob_service import BlobService
from p2pnet.v1 import common_pb2, data_pb2

logger = logging.getLogger(__name__)

COPIES = 3
DATASETS_MAX = 256
KEPT_BYTES_MAX = 32 << 30  # of all datasets, on this disk
UPKEEP_S = 20.0
SPARE_S = 3600.0  # how long one keeper too many stays one
LOOKUP_TIMEOUT_S = 5.0
KEEP_TIMEOUT_S = 600.0
TTL_S = 120
STATES_DIRECTORY = "promised"  # beside that of datasets
_DROPPED = ".dropped"  # ends the name of a file


class DatasetService:
    """The datasets that this node keeps. Lives on the gRPC thread.

    Files: `<dir>/<dataset id>`, a Signed; once its owner has given it up `<dataset id>.dropped`
    with what the owner has signed, so that nobody can bring it back.

    Args:
        lends: whether this node keeps anything for others.
    """

    def __init__(
        self,
        swarm: Peers,
        blobs: BlobService,
        directory: Path,
        *,
        lends: bool = True,
        serves: Serves = anything,
    ) -> None:
        """Reads what it has kept; raises LocalError if a file is damaged."""
        self._swarm = swarm
        self._blobs = blobs
        self._directory = directory
        self._lends = lends
        self._serves = serves
        self._kept: dict[str, OpenDataset] = {}
        # Those from before a restart that may lack parts, and whether that was said.
        self._unsure: dict[str, bool] = {}
        self._dropped: dict[str, common_pb2.Signed] = {}
        self._busy: dict[str, None] = {}
        self._asked_at: dict[str, float] = {}  # when somebody last wanted it kept here
        self._records = OwnRecords(swarm.keypair)
        self._tasks = TaskSet("kept datasets")
        self._states = BackgroundFetcher(
            swarm, blobs, directory.with_name(STATES_DIRECTORY), lends=lends
        )
        for file in finished_files(directory):
            self._recall(file.name, file.read_bytes)

    def _recall(self, name: str, read: Callable[[], bytes]) -> None:
        try:
            signed = common_pb2.Signed.FromString(read())
            if name.endswith(_DROPPED):
                self._dropped[open_drop(signed)[0]] = signed
            else:
                found = open_dataset(signed)
                self._kept[found.dataset_id] = found
                self._unsure[found.dataset_id] = False
        except (DecodeError, RemoteError, OSError) as error:
            file = self._directory / name
            otherwise = f"cannot use {file}: {error}; delete it to give it up"
            raise unusable(file, error, otherwise) from None

    def services(self) -> dict[str, Mapping[str, Method]]:
        """The gRPC methods."""
        return {
            "Data": {
                **served(self._keep, timeout_s=KEEP_TIMEOUT_S),
                **served(self._drop, self._list),
                **self._states.services(),
            }
        }

    def start(self) -> None:
        """Begins to look after what is kept."""
        self._states.start()
        self._tasks.spawn(self._run())

    async def close(self) -> None:
        """Stops that. Records in the DHT expire."""
        await self._states.close()
        await self._tasks.close()

    # Calls

    async def _list(
        self, request: data_pb2.ListDatasetsRequest, caller: Caller
    ) -> data_pb2.ListDatasetsReply:
        whole = (it.signed for name, it in self._kept.items() if name not in self._unsure)
        return data_pb2.ListDatasetsReply(datasets=whole)

    async def _keep(self, request: data_pb2.KeepRequest, caller: Caller) -> data_pb2.KeepReply:
        dataset = open_dataset(request.dataset)
        name = dataset.dataset_id
        if name in self._dropped:
            no = refusal(CLOSED, "its owner has given this dataset up")
            return data_pb2.KeepReply(refusal=no, dropped=self._dropped[name])
        self._asked_at[name] = self._swarm.now()
        if name in self._kept and name not in self._unsure:
            return data_pb2.KeepReply()
        if why := self._unwilling(dataset):
            raise RefusedError(why, code=NO_MEMORY)
        self._busy[name] = None
        try:
            await self._blobs.keep_all(name, dataset.about.parts, request.holders[:COPIES])
            await asyncio.to_thread(self._write, name, dataset.signed)
        except NotFoundError as error:
            raise RefusedError(str(error), code=STATE_LOST) from None
        except ResourceError as error:
            raise RefusedError(str(error), code=NO_MEMORY) from None
        finally:
            self._busy.pop(name, None)
        self._unsure.pop(name, None)
        self._kept[name] = dataset
        await self._announce(dataset)
        self._swarm.emit("data_kept", dataset=name, name=dataset.about.name)
        return data_pb2.KeepReply()

    def _unwilling(self, dataset: OpenDataset) -> str:
        if not self._lends:
            return "this peer keeps nothing for others"
        if why := self._serves(dataset.dataset_id, dataset.about.owner):
            return why
        if dataset.dataset_id in self._busy or len(self._kept) >= DATASETS_MAX:
            return "this peer is busy with datasets"
        kept = sum(it.about.size_bytes for it in self._kept.values())
        if kept + dataset.about.size_bytes > KEPT_BYTES_MAX:
            return f"this peer keeps at most {KEPT_BYTES_MAX >> 30} GiB of datasets"
        return ""

    async def _drop(
        self, request: data_pb2.DropDatasetRequest, caller: Caller
    ) -> data_pb2.DropDatasetReply:
        try:
            await self._give_up(request.drop)
        except P2PNetError as error:
            raise RefusedError(str(error), code=NOT_GRANTED) from None
        return data_pb2.DropDatasetReply()

    async def _give_up(self, drop: common_pb2.Signed) -> None:
        """Deletes a dataset whose owner says so; ignores one that is not here.

        Raises:
            RefusedError: somebody else says so.
        """
        name, owner = open_drop(drop)
        known = self._kept.get(name)
        if known is None:
            return
        if known.about.owner != owner:
            raise RefusedError("only its owner can give a dataset up")
        await asyncio.to_thread(self._write, f"{name}{_DROPPED}", drop)
        self._dropped[name] = drop
        await self._delete(known)

    async def _delete(self, dataset: OpenDataset) -> None:
        name = dataset.dataset_id
        await asyncio.to_thread(self._unlink, name)
        del self._kept[name]
        self._unsure.pop(name, None)
        self._asked_at.pop(name, None)
        await self._blobs.give_up(name)
        for key in dataset.keys:
            await self._swarm.drop_record(key)

    def _write(self, name: str, signed: common_pb2.Signed) -> None:
        write_private(self._directory / name, signed.SerializeToString(deterministic=True))

    def _unlink(self, name: str) -> None:
        (self._directory / name).unlink(missing_ok=True)

    # Looking after it

    async def _run(self) -> None:
        while True:
            for name in list(self._unsure):
                await self._restore(name)
            await asyncio.sleep(UPKEEP_S)
            for dataset in list(self._kept.values()):
                try:
                    if 0 < dataset.about.expires_at_ms < wall_ms():
                        await self._delete(dataset)
                    elif dataset.dataset_id not in self._unsure:
                        await self._look_after(dataset)
                except P2PNetError as error:
                    logger.info("dataset %s has no new keeper: %s", dataset.dataset_id, error)

    async def _restore(self, name: str) -> None:
        """Keeps a dataset as before a restart; what is lost here comes from its other keepers.

        Tried again until it is whole.
        """
        dataset = self._kept.get(name)
        if dataset is None:
            return
        parts = dataset.about.parts
        try:
            try:
                await self._blobs.keep_all(name, parts, ())
            except NotFoundError:
                if self._unsure.get(name) is False:
                    self._unsure[name] = True
                    logger.warning("parts of dataset %s are lost here: asking its keepers", name)
                key, me = dataset_key(name), self._swarm.keypair.peer_id
                found = await self._swarm.find_records(key, timeout_s=LOOKUP_TIMEOUT_S)
                others = [it.author for it in found if it.author != me]
                await self._blobs.keep_all(name, parts, others)
        except P2PNetError as error:
            logger.info("dataset %s is not whole here yet: %s", name, error)
            return
        if self._unsure.pop(name, None) is not None:  # nobody has given it up meanwhile
            await self._announce(dataset)

    async def _look_after(self, dataset: OpenDataset) -> None:
        """Finds another keeper if there are too few, and this is the first of them."""
        key = dataset_key(dataset.dataset_id)
        found = await self._swarm.find_records(key, timeout_s=LOOKUP_TIMEOUT_S)
        members = {member.peer_id: member for member in self._swarm.members() if member.alive}
        me = self._swarm.keypair.peer_id
        holders = sorted({me, *(it.author for it in found if it.author in members)})
        if me not in nearest(dataset.dataset_id, holders)[:COPIES]:
            now = self._swarm.now()
            if now > self._asked_at.setdefault(dataset.dataset_id, now) + SPARE_S:
                await self._delete(dataset)
            return
        if len(holders) >= COPIES or holders[0] != me:
            return
        others = [peer for peer, it in members.items() if it.hosting and peer not in holders]
        for peer_id in nearest(dataset.dataset_id, others)[:COPIES]:
            request = data_pb2.KeepRequest(dataset=dataset.signed, holders=holders)
            reply = await self._swarm.call(peer_id, request, timeout_s=KEEP_TIMEOUT_S)
            if reply.HasField("dropped"):
                await self._give_up(reply.dropped)
            if not reply.HasField("refusal") or reply.HasField("dropped"):
                return

    async def _announce(self, dataset: OpenDataset) -> None:
        """Says in the DHT that this node keeps a dataset, from now on."""
        body = dataset.signed.SerializeToString(deterministic=True)

        def make(key: bytes) -> common_pb2.Signed:
            now_ms = wall_ms()
            return self._records.sign(key, DATASET, term=1, ttl_s=TTL_S, now_ms=now_ms, body=body)

        for key in dataset.keys:
            try:
                await self._swarm.keep_record(key, partial(make, key))
            except P2PNetError as error:  # it is put until it is there
                logger.info("a dataset's record did not reach the DHT: %s", error)


def nearest(dataset_id: str, peers: Sequence[str]) -> list[str]:
    """Peers in the order in which they are asked to keep a dataset, the same for everybody."""
    return by_distance(dataset_key(dataset_id), peers)
