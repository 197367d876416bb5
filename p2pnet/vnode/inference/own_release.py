"""Keeps the latest release of a member's community loaded for that member's own user.

Nothing is downloaded until the user first asks. From then on the node serves the release to itself
(`serving.py`), and replaces it when governors make a new one. An untrusted member also keeps the
states on its disk, so that a pause, training or a restart costs no second download. With its log
and tokenizer (`held_release.py`), it answers while all other nodes are off.
"""

from __future__ import annotations

import asyncio
import logging
import math
from pathlib import Path

from p2pnet.base.clock import wall_ms
from p2pnet.base.datadir import write_whole
from p2pnet.base.driver import TaskSet, loop_time
from p2pnet.base.versioned_files import MessageFormat
from p2pnet.errors import LocalError, P2PNetError, RefusedError, UnreachableError
from p2pnet.hops.peers import Peers, may_compute
from p2pnet.hops.refusals import NO_MEMORY
from p2pnet.log.history import History
from p2pnet.log.network_log import Log
from p2pnet.log.replication.single_replica import read_from_any
from p2pnet.records.datasets import dataset_id_of
from p2pnet.records.keyspace import name_key
from p2pnet.records.manifest import network_id_of
from p2pnet.storage.blob_service import BlobService
from p2pnet.v1 import common_pb2, pnode_pb2, records_pb2
from p2pnet.vnode.hosting.hosted_network import HostedNetwork
from p2pnet.vnode.inference.held_release import HeldRelease
from p2pnet.vnode.inference.serving import Serving

logger = logging.getLogger(__name__)

WANTED_S = 24 * 3600.0  # how long it stays in memory after the user's last request
RELEASE_EVERY_S = 5.0
SLOW_LOOKUP_S = 10.0
QUORUM_TIMEOUT_S = 2.0  # for the release's log, if this node has a copy
_FORMAT = MessageFormat(common_pb2.Signed, b"rels", version=1, bytes_max=64 << 10)
_NODE = ""  # the holder of the long lease


class OwnRelease:
    """Serves networks to this node's user, and follows releases. Runs on the gRPC thread.

    Args:
        file: names the release that is on this disk; None: that is forgotten at a restart.
    """

    def __init__(
        self, swarm: Peers, serving: Serving, blobs: BlobService, file: Path | None
    ) -> None:
        self._swarm, self._serving, self._blobs, self._file = swarm, serving, blobs, file
        self._kept = _load(file)  # the release's manifest
        blobs.own_release = network_id_of(self._kept) if self._kept else ""
        self._held = HeldRelease(swarm, file and file.with_name(f"{file.name}_log"))
        serving.read_log, serving.loaded = self._read_log, self._hold
        self._wanted_until = -math.inf
        self._switching = asyncio.Lock()
        self._tasks = TaskSet("the community's release")

    def start(self) -> None:
        """Begins to watch for new releases, if this node has one."""
        if self._kept is not None and not self._tasks.running:
            self._tasks.spawn(self._follow())

    async def close(self) -> None:
        """Stops watching."""
        await self._tasks.close()

    async def serve(self, request: pnode_pb2.ServeRequest) -> pnode_pb2.ServeReply:
        """Like `Serving.serve`, for the user, whose programs share one lease."""
        if request.lease_s and self._is_latest(request.manifest):
            self._wanted_until = loop_time() + WANTED_S
            if not (reply := await self._load(request)).ready:
                return reply
        return await self._serving.serve(request, self._swarm.keypair.peer_id)

    async def describe(self, tokenizer: str) -> pnode_pb2.HeldReleaseReply:
        """Returns the held release's log, or its tokenizer if that has the given dataset id."""
        held = await self._held.read()
        if not tokenizer:
            return pnode_pb2.HeldReleaseReply(entries=held.entries)
        if dataset_id_of(held.tokenizer) != tokenizer:
            return pnode_pb2.HeldReleaseReply()
        return pnode_pb2.HeldReleaseReply(tokenizer=held.tokenizer, shards=held.shards)

    def _is_kept(self, network_id: str) -> bool:
        return self._kept is not None and network_id_of(self._kept) == network_id

    async def _read_log(self, network_id: str, log: Log) -> History:
        """A release's weights never change, so without a quorum this node's copy will do."""
        if not self._is_kept(network_id):
            return await log.history()
        held, me = await self._held.history(network_id), self._swarm.keypair.peer_id
        try:
            async with asyncio.timeout(None if held is None else QUORUM_TIMEOUT_S):
                return await log.history()
        except (UnreachableError, TimeoutError):
            if held is None and me not in self._swarm.policy().trusted:
                raise
        return held or await read_from_any(self._swarm, network_id, (me,))

    async def _hold(self, history: History, net: HostedNetwork) -> None:
        if self._is_kept(net.network_id):
            try:
                await self._held.keep(history, net.graph.tokenizer)
            except P2PNetError as error:  # the next request tries again
                logger.warning("%s still needs a trusted node to start: %s", net.graph.name, error)

    def _is_latest(self, manifest: common_pb2.Signed) -> bool:
        policy = self._swarm.policy()
        return policy.release is not None and policy.runs_release(manifest, policy.release)

    async def _load(self, request: pnode_pb2.ServeRequest) -> pnode_pb2.ServeReply:
        """Serves the latest release in place of earlier ones; raises as `Serving.serve`."""
        await self._keep(request.manifest)
        try:
            return await self._serving.serve(request, _NODE, self._wanted_until)
        except RefusedError as error:
            if error.code != NO_MEMORY or not self._serving.end_releases():
                raise
        return await self._serving.serve(request, _NODE, self._wanted_until)

    async def _keep(self, manifest: common_pb2.Signed | None) -> None:
        """Makes this the release on the disk. Replies in progress may finish with the last one."""
        async with self._switching:
            is_cached = not may_compute(self._swarm, self._swarm.keypair.peer_id, wall_ms())
            self._serving.stays_on_disk = network_id_of(manifest) if manifest and is_cached else ""
            if manifest == self._kept:
                return
            if self._kept is not None:
                self._serving.end_lease(network_id_of(self._kept), _NODE)
                if is_cached:  # a host's states may be the network's own copies
                    await self._blobs.discard(network_id_of(self._kept))
                await self._held.replace(pnode_pb2.HeldReleaseReply())
            self._kept = manifest
            self._blobs.own_release = network_id_of(manifest) if manifest else ""
            self.start()
            if self._file is not None:
                await asyncio.to_thread(_save, self._file, manifest)

    async def _follow(self) -> None:
        while (kept := self._kept) is not None:
            try:
                await self._replace_if_old(kept)
            except P2PNetError as error:  # the user's next request tries again, and reports it
                logger.info("the community's new release is not loaded: %s", error)
            await asyncio.sleep(RELEASE_EVERY_S)

    async def _replace_if_old(self, kept: common_pb2.Signed) -> None:
        policy = self._swarm.policy()
        if policy.community_id and (policy.release is None or self._is_latest(kept)):
            return
        if policy.release is None or loop_time() >= self._wanted_until:
            await self._keep(None)
            return
        key = name_key(policy.release.name)
        for record in await self._swarm.find_records(key, timeout_s=SLOW_LOOKUP_S):
            found = record.content
            if isinstance(found, records_pb2.NetworkRecord) and self._is_latest(found.manifest):
                request = pnode_pb2.ServeRequest(manifest=found.manifest, keepers=found.keepers)
                await self._load(request)
                return
        raise UnreachableError("it is not running on the trusted nodes yet")


def _load(file: Path | None) -> common_pb2.Signed | None:
    try:
        return _FORMAT.read(file)
    except LocalError as error:
        logger.warning("cannot read from %s which release is on this disk: %s", file, error)
        return None


def _save(file: Path, manifest: common_pb2.Signed | None) -> None:
    try:
        if manifest is None:
            file.unlink(missing_ok=True)
        else:
            write_whole(file, _FORMAT.seal(manifest))
    except (OSError, LocalError) as error:
        logger.warning("cannot note in %s which release is on this disk: %s", file, error)
