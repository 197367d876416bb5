"""Frees the disk space of networks that were cancelled, or whose upload was never finished.

This is mark-and-sweep garbage collection over the swarm's logs. Networks share states (an adapter
or a release starts with references to another network's), and this node may have been offline when
the second one was submitted. So before it deletes a blob, it reads the log of every open network.

A cancellation counts only if a log proves it. `Blob.Reclaim` is just a hint to collect at once;
otherwise collection runs soon after the node starts, and then at growing intervals.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from p2pnet.base.clock import wall_ms
from p2pnet.base.core import keep_latest
from p2pnet.base.datadir import write_whole
from p2pnet.base.driver import TaskSet
from p2pnet.base.tasks import ask_each, call_each, wait_until_set
from p2pnet.base.versioned_files import MessageFormat
from p2pnet.errors import (
    ForgedError,
    LocalError,
    MalformedError,
    P2PNetError,
    RefusedError,
    RemoteError,
    UnreachableError,
)
from p2pnet.hops.peers import Peers, may_compute, network_record_in
from p2pnet.hops.refusals import BUSY
from p2pnet.log.frozen import frozen_states
from p2pnet.log.history import History
from p2pnet.log.replication.single_replica import SLOT_TIMEOUT_S, read_from_any
from p2pnet.net.rpc.methods import Caller, Method, served
from p2pnet.records.keyspace import dataset_key, network_key
from p2pnet.records.manifest import check_network_id
from p2pnet.storage.referenced_states import needed_states
from p2pnet.storage.retention import BlobRetention, Owner
from p2pnet.v1 import common_pb2, log_pb2, stored_pb2, vnode_pb2

logger = logging.getLogger(__name__)

FIRST_CHECK_S, CHECK_EVERY_S_MAX, CHECK_GROWTH = 5.0, 1800.0, 4
SAVE_OWNERS_S = 5.0
LOOKUP_TIMEOUT_S = 5.0
HINT_TRIES, HINT_RETRY_S = 3, 0.5  # replicas learn of a cancellation a moment after its owner
HINT_AGAIN_S = 10.0  # repeated hints about a network are refused for this long
HINTED_MAX = 256
READ_LOGS_MAX = 16_384  # how many logs are remembered as read
_FORMAT = MessageFormat(stored_pb2.StoredBlobOwners, b"ownr", version=1, bytes_max=64 << 20)

Listings = Sequence[tuple[str, log_pb2.LogSummary]]
"""The replicas of a log, each with its summary of it; the longest log first."""


class GarbageCollector:
    """Deletes the blobs that no network needs any more. Lives on the gRPC thread.

    Args:
        delete: deletes blobs that `needs` has released.
        file: where the blobs' owners are saved; None: they are not persisted.

    Attributes:
        spared: a network whose blobs stay even if it has ended, or "".
    """

    def __init__(
        self,
        swarm: Peers,
        needs: BlobRetention,
        delete: Callable[[list[bytes]], Awaitable[None]],
        file: Path | None = None,
    ) -> None:
        self._swarm = swarm
        self._needs = needs
        self._delete = delete
        self._file = file
        self.spared = ""
        self._one_at_a_time = asyncio.Lock()
        self._hinted = asyncio.Event()
        self._hinted_at: dict[str, float] = {}  # by network
        self._read: dict[str, None] = {}  # logs that were searched for blobs without an owner
        self._manifests: dict[str, common_pb2.Signed | None] = {}  # so that a log is read once
        self._tasks = TaskSet("reclaiming disk space")
        if file is not None:
            needs.recall(_load(file))
        self._saved = needs.owners()

    def methods(self) -> dict[str, Method]:
        """This class's methods of the gRPC service Blob."""
        return served(self._reclaim)

    def start(self) -> None:
        """Starts periodic collection; membership and the DHT must be running."""
        self._tasks.spawn(self._check_periodically())
        self._tasks.spawn(self._save_periodically())

    async def close(self) -> None:
        """Stops, and saves the blobs' owners."""
        await self._tasks.close()
        await self._save()

    async def _reclaim(
        self, request: vnode_pb2.ReclaimRequest, caller: Caller
    ) -> vnode_pb2.ReclaimReply:
        network_id, now = request.network_id, self._swarm.now()
        check_network_id(network_id)
        if network_id not in self._needs.owners():
            return vnode_pb2.ReclaimReply()
        if now < self._hinted_at.get(network_id, -math.inf) + HINT_AGAIN_S:
            raise RefusedError("this peer has just checked that network", code=BUSY)
        keep_latest(self._hinted_at, network_id, now, HINTED_MAX)
        self._needs.withdraw(network_id, caller.peer_id)
        self._hinted.set()  # check again soon: blobs may be in transit, or this sweep may fail
        for _ in range(HINT_TRIES):
            await self._sweep()
            if network_id not in self._needs.owners():
                return vnode_pb2.ReclaimReply()
            await asyncio.sleep(HINT_RETRY_S)
        raise RefusedError("no log shows that the network has ended", code=BUSY)

    async def _check_periodically(self) -> None:
        pause_s = FIRST_CHECK_S
        while True:
            if await wait_until_set(self._hinted, pause_s):
                self._hinted.clear()
                pause_s = FIRST_CHECK_S
                continue
            pause_s = min(CHECK_GROWTH * pause_s, CHECK_EVERY_S_MAX)
            try:
                if await self._may_have_garbage():
                    await self._sweep()
            except P2PNetError as error:
                logger.info("cannot find out now which states are still needed: %s", error)

    async def _may_have_garbage(self) -> bool:
        """A cheap test that saves most nodes from calling every member."""
        if self._is_trusted():
            return True  # stored networks have no DHT records, and the trusted nodes are few
        owners = self._needs.owners()
        active = await ask_each(owners, self._is_active)
        return bool(self._needs.without_owner()) or not all(active.get(owner) for owner in owners)

    def _is_trusted(self) -> bool:
        return self._swarm.keypair.peer_id in self._swarm.policy().trusted

    async def _is_active(self, owner: str) -> bool:
        """Whether the DHT lists a network or dataset, and no log replica reports it closed."""
        records = await self._swarm.find_records(network_key(owner), timeout_s=LOOKUP_TIMEOUT_S)
        if (record := network_record_in(records)) is not None:
            self._needs.submitted(owner)
            replies = await _list_logs(self._swarm, record.log_replicas, owner)
            return not any(log.closed for reply in replies.values() for log in reply.logs)
        return bool(await self._swarm.find_records(dataset_key(owner), timeout_s=LOOKUP_TIMEOUT_S))

    async def _sweep(self) -> None:
        """Deletes the blobs of closed networks and abandoned uploads that no open network needs.

        Raises:
            RemoteError: too few members answer, or an open network's log cannot be read. Nothing
                is deleted then.
        """
        async with self._one_at_a_time:
            needs, began = self._needs, self._swarm.now()
            logs = await all_logs(self._swarm)
            for network_id in logs:
                needs.submitted(network_id)
            continued = await self._continued(logs)
            logs = {name: listings for name, listings in logs.items() if name not in continued}
            ended = [*await self._closed(logs), *(n for n in needs.owners() if n in continued)]
            ended = [network_id for network_id in ended if network_id != self.spared]
            deletes, searching = bool(ended or needs.abandoned(began)), bool(needs.without_owner())
            searching |= self._is_trusted()  # no orchestrator reports a stored network's needs
            for network_id, listings in logs.items():
                is_open = network_id not in ended and not all(log.closed for _, log in listings)
                if is_open and (deletes or (searching and network_id not in self._read)):
                    await self._mark(network_id, listings)
            gone = needs.forget([*ended, *needs.abandoned(began)]) if deletes else []
            if self._is_only_cache(logs):
                gone += needs.forget_without_owner()
            await self._delete(gone)
            if gone:
                logger.info("deleted %d states that no network needs any more", len(gone))

    def _is_only_cache(self, logs: Mapping[str, Listings]) -> bool:
        """Whether this is a community's volunteer, to which a trusted node has listed its logs.

        A crash may have lost the owners of its last blobs. If no log names them, they may be a
        job's data or updates, which must not outlast a withdrawal.
        """
        trusted = self._swarm.policy().trusted
        is_listed = any(peer in trusted for listings in logs.values() for peer, _ in listings)
        return is_listed and not may_compute(self._swarm, self._swarm.keypair.peer_id, wall_ms())

    async def _continued(self, logs: Mapping[str, Listings]) -> dict[str, None]:
        """The community's networks that have a successor, and so have ended for good."""
        policy = self._swarm.policy()
        found: dict[str, None] = {}
        if not policy.generation:
            return found
        for network_id, listings in logs.items():
            with suppress(RemoteError):
                if (signed := self._manifests.get(network_id)) is None:
                    replicas = [replica for replica, _ in listings]
                    signed = (await read_from_any(self._swarm, network_id, replicas)).manifest
                    keep_latest(self._manifests, network_id, signed, READ_LOGS_MAX)
                found |= dict.fromkeys(policy.ended_by(signed) if signed else ())
        return found

    async def _closed(self, logs: Mapping[str, Listings]) -> list[str]:
        """The networks with blobs here whose logs prove that they are closed."""
        owners, searching = self._needs.owners(), bool(self._needs.without_owner())
        closed = []
        for network_id, listings in logs.items():
            replicas = [replica for replica, log in listings if log.closed]
            if replicas and (network_id in owners or (searching and network_id not in self._read)):
                try:
                    history = await read_from_any(self._swarm, network_id, replicas)
                except RemoteError as error:
                    logger.info("cannot read the log of network %s: %s", network_id, error)
                    continue
                if history.closing is not None:
                    self._adopt(history)
                    closed.append(network_id)
        owners = self._needs.owners()
        return [network_id for network_id in closed if network_id in owners]

    async def _mark(self, network_id: str, listings: Listings) -> None:
        """Marks the blobs that an open network's log references as owned by that network."""
        replicas = [replica for replica, _ in listings]
        try:
            history = await read_from_any(self._swarm, network_id, replicas)
        except (ForgedError, MalformedError) as error:
            # An unproven log must not block all deletion.
            logger.info("the log of network %s is ignored: %s", network_id, error)
            return
        if history.closing is None:
            self._adopt(history)

    def _adopt(self, history: History) -> None:
        me, is_open = self._swarm.keypair.peer_id, history.closing is None
        refs = [ref for states in needed_states(history).values() for ref in states.values()]
        if not is_open and history.genesis is not None:
            refs += history.genesis.states.values()
        for ref in refs:
            is_holder = is_open and me in ref.holders
            self._needs.adopt(history.network_id, ref.digest, is_holder=is_holder)
        if is_open and self._is_trusted():  # without a commit, they would stay evictable
            for ref in frozen_states(history.genesis).values():
                self._needs.require(history.network_id, ref.digest)
        for ref in history.journals:
            self._needs.adopt(history.network_id, ref.digest)
        keep_latest(self._read, history.network_id, None, READ_LOGS_MAX)

    async def _save_periodically(self) -> None:
        """Saves off the commit path. What a crash loses is recovered from the networks' logs."""
        while True:
            await asyncio.sleep(SAVE_OWNERS_S)
            await self._save()

    async def _save(self) -> None:
        owners = self._needs.owners()
        if self._file is None or owners == self._saved:
            return
        self._saved = owners
        kept = stored_pb2.StoredBlobOwners()
        for name, owner in owners.items():
            kept.owners.add(id=name, digests=owner.digests, uploader=owner.uploader)
        try:
            await asyncio.to_thread(write_whole, self._file, _FORMAT.seal(kept))
        except LocalError as error:  # a full disk is reported where states are stored
            logger.info("cannot save which networks need the states here: %s", error)


async def all_logs(swarm: Peers) -> dict[str, Listings]:
    """Lists all members' logs, by network; raises UnreachableError without a majority.

    Only the peers count that the policy relies on, and this node.
    """
    policy, me = swarm.policy(), swarm.keypair.peer_id
    alive = (member.peer_id for member in swarm.members() if member.alive)
    members = [peer_id for peer_id in alive if policy.relies_on(peer_id) or peer_id == me]
    replies = await _list_logs(swarm, members)
    if 2 * len(replies) <= len(members):
        raise UnreachableError(f"only {len(replies)} of {len(members)} members answer")
    logs: dict[str, list[tuple[str, log_pb2.LogSummary]]] = {}
    for replica, reply in replies.items():
        for log in reply.logs:
            logs.setdefault(log.network_id, []).append((replica, log))
    return {key: sorted(rows, key=lambda row: -row[1].next_slot) for key, rows in logs.items()}


async def _list_logs(
    swarm: Peers, peers: Collection[str], network_id: str = ""
) -> dict[str, log_pb2.ListLogsReply]:
    return await call_each(swarm, peers, log_pb2.ListLogsRequest(name=network_id), SLOT_TIMEOUT_S)


def _load(file: Path) -> dict[str, Owner]:
    """Loads the saved owners; returns none on an error, as most can be recovered from the logs."""
    try:
        kept = _FORMAT.read(file) or stored_pb2.StoredBlobOwners()
    except LocalError as error:
        logger.warning("ignoring the owners of stored states in %s: %s", file, error)
        return {}
    return {owner.id: Owner(tuple(owner.digests), owner.uploader) for owner in kept.owners}
