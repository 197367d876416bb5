"""Holds a community's model on a member's disk, and serves it to that member's own user.

That is the current release, or before the first one an imported model. It is replaced only when
its successor is complete and verified, by a request of the user or by `release_follower.py`. With
its log and tokenizer (`held_release.py`), it answers while all other nodes are off.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable
from pathlib import Path

from p2pnet.base.datadir import write_whole
from p2pnet.base.driver import loop_time
from p2pnet.base.versioned_files import MessageFormat
from p2pnet.errors import LocalError, P2PNetError, RefusedError, UnreachableError
from p2pnet.hops.peers import Peers
from p2pnet.hops.refusals import NO_MEMORY
from p2pnet.log.history import History
from p2pnet.log.network_log import Log
from p2pnet.log.replication.single_replica import read_from_any
from p2pnet.records.datasets import dataset_id_of
from p2pnet.records.manifest import community_of, network_id_of
from p2pnet.v1 import common_pb2, pnode_pb2, records_pb2
from p2pnet.vnode.hosting.hosted_network import HostedNetwork
from p2pnet.vnode.inference.held_release import HeldRelease
from p2pnet.vnode.inference.release_download import is_current, is_pinned_release
from p2pnet.vnode.inference.serving import THIS_NODE, Serving

logger = logging.getLogger(__name__)

WANTED_S = 24 * 3600.0  # how long it stays in memory after the user's last request
QUORUM_TIMEOUT_S = 2.0  # for the release's log, if this node has a copy
_FORMAT = MessageFormat(common_pb2.Signed, b"rels", version=1, bytes_max=64 << 10)


class OwnRelease:
    """The held model, and the one that is expected to replace it. Runs on the gRPC thread.

    Args:
        file: names the expected model; None: both are forgotten at a restart.
        hosted: returns how many VNodes of a network are allocated to this node.

    Attributes:
        wanted_until: until when the model should stay in memory for the user.
    """

    def __init__(
        self, swarm: Peers, serving: Serving, file: Path | None, hosted: Callable[[str], int]
    ) -> None:
        self._swarm, self._serving, self._file, self._hosted = swarm, serving, file, hosted
        self._blobs = serving.blobs
        self._expected = _load(file)  # a manifest; the held model's, once that is up to date
        self._blobs.local.retention.own_release = (
            network_id_of(self._expected) if self._expected else ""
        )
        self._held = HeldRelease(swarm, file and file.with_name(f"{file.name}_log"))
        serving.read_log, serving.loaded = self._read_log, self._loaded
        self.wanted_until = -math.inf
        self._switching = asyncio.Lock()

    @property
    def is_used(self) -> bool:
        """Whether this node holds a model, or has tried to."""
        return self._expected is not None

    async def held_manifest(self) -> common_pb2.Signed | None:
        """The manifest of the model that is complete on this disk."""
        held = await self._held.history()
        return None if held is None else held.manifest

    async def is_hosted_whole(self) -> bool:
        """Whether all VNodes of the held model are allocated to this node."""
        held = await self._held.history()
        return held is not None and self._hosted(held.network_id) >= len(held.placement)

    async def serve(
        self, request: pnode_pb2.ServeRequest, *, stays_loaded: bool
    ) -> pnode_pb2.ServeReply:
        """Like `Serving.serve`, for the user, whose programs share one lease.

        Args:
            stays_loaded: the held model stays in memory for WANTED_S, and not only for that lease.
        """
        policy, me, manifest = self._swarm.policy(), self._swarm.keypair.peer_id, request.manifest
        is_first = request.hold and policy.charter is not None and policy.release is None
        if request.lease_s and (is_first or is_current(policy, manifest)):
            await self.expect(manifest)
        if not request.lease_s or network_id_of(manifest) not in await self._protect():
            return await self._serving.serve(request, me)
        self.wanted_until = loop_time() + WANTED_S
        try:
            reply = await self._serving.serve(request, me)
        except RefusedError as error:
            # Only the newer model displaces the other, or two chats would take turns loading.
            may_displace = error.code == NO_MEMORY and manifest == self._expected
            if not (may_displace and self._serving.end_frozen()):
                raise
            reply = await self._serving.serve(request, me)
        if stays_loaded and network_id_of(manifest) in self._serving.stays_on_disk:
            self._serving.keep_loaded(network_id_of(manifest), self.wanted_until)
        return reply

    async def describe(self, tokenizer: str) -> pnode_pb2.HeldReleaseReply:
        """Returns the held release's log, or its tokenizer if that has the given dataset id."""
        held = await self._held.read()
        if not tokenizer:
            return pnode_pb2.HeldReleaseReply(entries=held.entries)
        if dataset_id_of(held.tokenizer) != tokenizer:
            return pnode_pb2.HeldReleaseReply()
        return pnode_pb2.HeldReleaseReply(tokenizer=held.tokenizer, shards=held.shards)

    async def expect(self, manifest: common_pb2.Signed | None) -> None:
        """Names the next model, and deletes what has arrived of the one that was expected."""
        if manifest == self._expected:
            return
        async with self._switching:
            abandoned, self._expected = self._expected, manifest
            if self._file is not None:
                await asyncio.to_thread(_save, self._file, manifest)
            await self._let_go(abandoned)

    async def switch_to(self, history: History, net: HostedNetwork) -> None:
        """Holds a verified model, if it is still the expected one; raises P2PNetError.

        Replies in progress may finish with its predecessor.
        """
        async with self._switching:
            if net.manifest == self._expected and not net.graph.trainable:
                before = await self.held_manifest()
                await self._held.keep(history, net.graph.tokenizer)
                await self._let_go(before)

    async def drop_if_foreign(self) -> None:
        """Gives up the models of a community that this node has left."""
        await self._protect()
        if self._is_foreign(self._expected):
            await self.expect(None)
        if self._is_foreign(await self.held_manifest()):
            async with self._switching:
                held = await self.held_manifest()
                await self._held.replace(pnode_pb2.HeldReleaseReply())
                await self._let_go(held)

    def _is_foreign(self, signed: common_pb2.Signed | None) -> bool:
        joined = self._swarm.policy().community_id
        return signed is not None and community_of(signed) != joined

    async def _protect(self) -> list[str]:
        """Keeps the held and the expected model on the disk, and returns their ids."""
        manifests = await self.held_manifest(), self._expected
        self._serving.stays_on_disk = ids = [network_id_of(each) for each in manifests if each]
        self._serving.verified = ids[0] if manifests[0] else ""
        self._blobs.local.retention.own_release = ids[0] if ids else ""
        # A member that returns after weeks may find its release pruned, or moved.
        policy = self._swarm.policy()
        can_update = policy.release and self._swarm.keypair.peer_id not in policy.trusted
        self._blobs.reclaimer.spared = self._blobs.local.retention.own_release if can_update else ""
        return ids

    async def _let_go(self, manifest: common_pb2.Signed | None) -> None:
        """Frees a model unless it is held or expected. An imported one stays, as a base."""
        protected = await self._protect()
        if manifest is None or (network_id := network_id_of(manifest)) in protected:
            return
        self._serving.end_lease(network_id, THIS_NODE)
        # On these nodes, the states may be the network's own copies.
        storing = records_pb2.Manifest.FromString(manifest.payload).orchestrators
        is_storing = self._swarm.keypair.peer_id in (*storing, *self._swarm.policy().trusted)
        is_spare = is_pinned_release(manifest) or self._is_foreign(manifest)
        if is_spare and not (is_storing or self._hosted(network_id)):
            await self._blobs.discard(network_id)

    async def _read_log(self, network_id: str, log: Log) -> History:
        """The model's weights never change, so without a quorum this node's copy will do."""
        if network_id not in self._serving.stays_on_disk:
            return await log.history()
        policy, me = self._swarm.policy(), self._swarm.keypair.peer_id
        held = await self._held.history()
        if held is None or held.network_id != network_id:
            held = None
        elif policy.release and me not in policy.trusted and not is_current(policy, held.manifest):
            return held  # it answers until it is replaced, even if it was pruned
        try:
            async with asyncio.timeout(None if held is None else QUORUM_TIMEOUT_S):
                return await log.history()
        except (UnreachableError, TimeoutError):
            if held is None and me not in policy.trusted:
                raise
        return held or await read_from_any(self._swarm, network_id, (me,))

    async def _loaded(self, history: History, net: HostedNetwork) -> None:
        if net.manifest == self._expected:
            try:
                await self.switch_to(history, net)
            except P2PNetError as error:  # the next request tries again
                logger.warning("%s still needs a trusted node to start: %s", net.graph.name, error)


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
