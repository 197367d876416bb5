"""Frees a community volunteer's disk of the weights and data that it no longer needs.

A volunteer's blobs are only a cache of what the trusted nodes store. It keeps those of the current
release, of the network that the release was trained as, and of the network that it trained last,
from which the next job probably starts. A node may have been a host or a trusted node before, so
nothing is deleted until a trusted node has shown that it does not rely on this copy.

The shards of a dataset that was dropped are deleted as soon as a trusted node shows its tombstone.
After a withdrawal, any node deletes the replies that its user's comparisons have cached.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection, Sequence
from pathlib import Path

from p2pnet.base.clock import wall_ms
from p2pnet.base.driver import TaskSet
from p2pnet.base.tasks import call_each
from p2pnet.errors import P2PNetError
from p2pnet.hops.peers import Peers, may_compute
from p2pnet.log.replication.single_replica import read_from_any
from p2pnet.records.datasets import open_drop
from p2pnet.records.keyspace import dataset_key
from p2pnet.records.withdrawals import replacements
from p2pnet.storage.blob_service import BlobService
from p2pnet.storage.cached_replies import clear_replies
from p2pnet.storage.referenced_states import needed_states
from p2pnet.v1.data_pb2 import ListDatasetsRequest
from p2pnet.v1.records_pb2 import Release

logger = logging.getLogger(__name__)

EVICT_EVERY_S = 60.0
WEIGHTS_KEPT_S, DATA_KEPT_S = 600.0, 24 * 3600.0  # after their last use
DELETE_RETRY_S = 3600.0  # about blobs that could not be deleted
SLOW_LOOKUP_S = 10.0


class VolunteerCache:
    """Evicts networks and datasets from a volunteer's disk. Lives on the gRPC thread.

    Args:
        held: returns the datasets of which this node is a holder.
        replies: the folder of the user's cached replies.
    """

    def __init__(
        self,
        swarm: Peers,
        blobs: BlobService,
        held: Callable[[], Collection[str]] = tuple,
        replies: Path | None = None,
    ) -> None:
        self._swarm, self._blobs, self._held, self._replies = swarm, blobs, held, replies
        self._ask_at: dict[str, float] = {}  # by network or dataset
        self._tasks = TaskSet("the volunteer's cache")

    def start(self) -> None:
        """Begins to evict periodically."""
        self._tasks.spawn(self._run())
        self._tasks.spawn(self._follow_tombstones())

    async def close(self) -> None:
        """Stops evicting."""
        await self._tasks.close()

    async def _run(self) -> None:
        await asyncio.sleep(WEIGHTS_KEPT_S)  # a job may go on after a restart
        while True:
            await self.evict()
            await asyncio.sleep(EVICT_EVERY_S)

    async def _follow_tombstones(self) -> None:
        while True:
            await asyncio.sleep(EVICT_EVERY_S)
            try:
                await self._evict_dropped()
            except P2PNetError as error:
                logger.warning("cannot delete the data that was dropped: %s", error)

    async def _evict_dropped(self) -> None:
        community, swarm = self._swarm.policy(), self._swarm
        if community.serves_strangers:
            return
        cached = sorted(self._blobs.local.last_uses().keys() - {*self._held()})
        folder = self._replies if self._replies and self._replies.is_dir() else None
        if not (cached or folder):
            return
        alive = {member.peer_id for member in swarm.members() if member.alive}
        online = [peer for peer in community.trusted if peer in alive]
        # Without a name, each reply would also describe all datasets.
        request = ListDatasetsRequest(name=community.community_id, known=cached)
        replies = await call_each(swarm, online, request, SLOW_LOOKUP_S)
        dropped = {open_drop(drop)[0] for reply in replies.values() for drop in reply.dropped}
        entries = (each for reply in replies.values() for each in reply.withdrawals)
        dropped = (dropped - community.mix.keys()) | replacements(entries).keys()
        last_ms = max((reply.last_withdrawal_ms for reply in replies.values()), default=0)
        if folder is not None:
            await asyncio.to_thread(clear_replies, folder, last_ms)
        for dataset_id in sorted(dropped.intersection(cached)):
            logger.info("deleting the shards of dataset %s, which was dropped", dataset_id)
            await self._blobs.discard(dataset_id)

    async def evict(self) -> None:
        """Deletes what is no longer needed. Only that costs requests, mostly once."""
        policy, swarm = self._swarm.policy(), self._swarm
        if policy.charter is None or may_compute(swarm, swarm.keypair.peer_id, wall_ms()):
            return
        used_at, now, blobs = self._blobs.local.last_uses(), swarm.now(), self._blobs
        self._ask_at = {owner: at for owner, at in self._ask_at.items() if owner in used_at}
        release = policy.release or Release()
        kept = {*self._held(), blobs.local.retention.own_release, release.network_id}
        for owner in sorted(used_at.keys() - kept, key=lambda name: (-used_at[name], name)):
            if owner == release.of:
                blobs.last_trained = blobs.last_trained or owner
            unused_s = now - used_at[owner]
            if owner in (release.of, blobs.last_trained) or unused_s < WEIGHTS_KEPT_S:
                continue
            if now < self._ask_at.get(owner, now):
                continue
            self._ask_at[owner] = now + DELETE_RETRY_S
            try:
                is_spare = await self._is_spare(policy.trusted, owner, unused_s)
            except P2PNetError as error:
                logger.info("the blobs of %s stay for now: %s", owner, error)
                continue
            if is_spare and blobs.local.last_uses().get(owner) == used_at[owner]:
                logger.info("deleting the blobs of %s, which this node no longer needs", owner)
                await blobs.discard(owner)

    async def _is_spare(self, trusted: Sequence[str], owner: str, unused_s: float) -> bool:
        """Whether a dataset or network can go, since the trusted nodes have it."""
        swarm = self._swarm
        records = await swarm.find_records(dataset_key(owner), timeout_s=SLOW_LOOKUP_S)
        if any(record.author in trusted for record in records):
            return unused_s >= DATA_KEPT_S
        history = await read_from_any(swarm, owner, trusted)
        if not self._blobs.last_trained:  # after a restart: the network with the newest blobs
            self._blobs.last_trained = owner
            del self._ask_at[owner]
            return False
        refs = (ref for states in needed_states(history).values() for ref in states.values())
        return not any(swarm.keypair.peer_id in ref.holders for ref in refs)
