"""Follows a community's releases in the background.

A member does so once its user has chatted, or once it has trained a language model. It downloads
each release to its disk, and loads it only into memory that nothing else uses. Trusted nodes
and hosts with a governor's credential always do, and so become further replicas for all members.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable

from p2pnet.base.backoff import Backoff
from p2pnet.base.clock import wall_ms
from p2pnet.base.driver import TaskSet, loop_time
from p2pnet.base.tasks import wait_until_set
from p2pnet.base.units import format_size
from p2pnet.errors import P2PNetError, RefusedError, ResourceError
from p2pnet.hops.peers import Peers, may_compute
from p2pnet.hops.refusals import BAD_REQUEST, NO_ACCESS
from p2pnet.log.history import History
from p2pnet.records.manifest import network_id_of
from p2pnet.v1 import pnode_pb2
from p2pnet.vnode.hosting.admission import validate_history
from p2pnet.vnode.inference import release_download
from p2pnet.vnode.inference.own_release import OwnRelease
from p2pnet.vnode.inference.serving import THIS_NODE, Serving

logger = logging.getLogger(__name__)

RELEASE_EVERY_S = 5.0
UPDATE_WAIT_S = 30.0  # from the start of a download, for which chats wait for the new release
FOLLOW_RETRY_MAX_S = 600.0
RELOAD_AFTER_S = 60.0  # at first, if the release has found no free memory or has lost it
REPLICA_AFTER_S = 30.0  # in which the orchestrator places a new release, perhaps on this node
REPLICA_RENEW_S, REPLICA_LEASE_S = 15.0, 60.0  # a renewal also reads who may use the release


class ReleaseFollower:
    """Keeps `OwnRelease` up to date. Runs on the gRPC thread.

    Args:
        is_paused: whether the node has paused or is leaving.
    """

    def __init__(
        self, swarm: Peers, serving: Serving, own: OwnRelease, is_paused: Callable[[], bool]
    ) -> None:
        self._swarm, self._serving, self._own, self._is_paused = swarm, serving, own, is_paused
        self._blobs = serving.blobs
        self._target: tuple[str, int] | None = None  # see `_wanted`
        self._update: asyncio.Task[None] | None = None
        self._began_at = -math.inf
        self._settled = asyncio.Event()  # the update has ended, or cannot succeed as things are
        self._settled.set()
        self._load_at = self._renew_at = -math.inf
        self._release_id, self._released_at = "", math.inf  # as noticed here
        self._reloads = Backoff(RELOAD_AFTER_S, FOLLOW_RETRY_MAX_S)
        self._tasks = TaskSet("following the community's releases")

    def start(self) -> None:
        """Begins to watch the charter."""
        self._tasks.spawn(self._watch())

    async def close(self) -> None:
        await self._tasks.close()

    async def await_update(self) -> bool:
        """Waits for a download that has only just begun; returns whether it is still going on."""
        self._retarget()
        await wait_until_set(self._settled, self._began_at + UPDATE_WAIT_S - loop_time())
        return not self._settled.is_set()

    async def _watch(self) -> None:
        while True:
            try:
                await self._own.drop_if_foreign()
                self._note_release()
                self._retarget()
                await self._preload()
            except P2PNetError as error:  # the user's next request tries again, and reports it
                logger.info("the community's release is not loaded: %s", error)
            self._serving.mark_idle()
            await asyncio.sleep(RELEASE_EVERY_S)

    def _note_release(self) -> None:
        release = self._swarm.policy().release
        if release is not None and release.network_id != self._release_id:
            self._release_id, self._released_at = release.network_id, loop_time()

    def _is_replica(self) -> bool:
        """Whether this node should serve the current release to others."""
        is_due = loop_time() >= self._released_at + REPLICA_AFTER_S
        return is_due and may_compute(self._swarm, self._swarm.keypair.peer_id, wall_ms())

    # On the disk

    def _wanted(self) -> tuple[str, int] | None:
        """The id of the release, or else of the network trained here, and the generation."""
        policy, trained = self._swarm.policy(), self._blobs.last_trained
        if policy.charter is None or self._is_paused() or not self._serving.memory.limit_bytes:
            return None
        if policy.release is None:
            return (trained, policy.generation) if trained and not self._is_trusted() else None
        follows = self._own.is_used or self._is_replica() or self._has_trained(policy.release.of)
        return (policy.release.network_id, policy.generation) if follows else None

    def _is_trusted(self) -> bool:
        return self._swarm.keypair.peer_id in self._swarm.policy().trusted

    def _has_trained(self, origin: str) -> bool:
        """Whether this volunteer has weights from a job, and so probably the release's base."""
        blobs = self._blobs
        return not self._is_trusted() and (
            bool(blobs.last_trained) or origin in blobs.local.last_uses()
        )

    def _retarget(self) -> None:
        """Ends the update if its target is no longer wanted, and starts that of a new one."""
        if (target := self._wanted()) == self._target:
            return
        self._target = target
        if self._update is not None:
            self._update.cancel()
        self._settled.set()
        if target is not None:
            self._began_at, self._settled = loop_time(), asyncio.Event()
            self._load_at, self._reloads = -math.inf, Backoff(RELOAD_AFTER_S, FOLLOW_RETRY_MAX_S)
            self._update = self._tasks.spawn(self._keep_trying(self._settled))

    async def _keep_trying(self, settled: asyncio.Event) -> None:
        retries = Backoff(RELEASE_EVERY_S, FOLLOW_RETRY_MAX_S)
        while True:
            try:
                await self._fetch()
            except P2PNetError as error:
                code = error.code if isinstance(error, RefusedError) else None
                is_first = not settled.is_set()
                is_lasting = isinstance(error, ResourceError) or code == BAD_REQUEST
                level = logging.WARNING if is_lasting and is_first else logging.INFO
                logger.log(level, "the community's newest model is not on this machine: %s", error)
                if is_lasting or code == NO_ACCESS:
                    settled.set()
                if code == BAD_REQUEST:  # its states are pinned, so they will always be wrong
                    return
                await asyncio.sleep(retries.failed())
            else:
                settled.set()
                return

    async def _fetch(self) -> None:
        swarm, held = self._swarm, await self._own.held_manifest()
        if (release := swarm.policy().release) is not None:
            if not release_download.is_current(swarm.policy(), held):
                await self._hold(await release_download.find_release(swarm, release))
        elif held is None:
            base = await release_download.find_imported_base(swarm, self._blobs.last_trained)
            if base is not None:
                await self._await_training_download(base)
                if await self._own.held_manifest() is None:
                    await self._hold(base)

    async def _await_training_download(self, base: History) -> None:
        """Waits until a job has fetched the base. The next job or release ends the wait."""
        checks = Backoff(RELEASE_EVERY_S, FOLLOW_RETRY_MAX_S)
        while True:
            if await release_download.is_on_disk(self._blobs, base.network_id, base.states):
                return
            await asyncio.sleep(checks.failed())

    async def _hold(self, history: History) -> None:
        """Makes a model the held one, if this node has a use for it and could run it."""
        offer = validate_history(history, self._serving.limits, wall_ms())
        if not (self._own.is_used or self._is_replica() or offer.graph.tokenizer):
            return
        if (missing := offer.size_bytes - self._serving.memory.limit_bytes) > 0:
            logger.log(
                logging.WARNING if await self._own.held_manifest() else logging.INFO,
                "%s cannot run on this machine: raise --memory by %s",
                offer.graph.name,
                format_size(missing),
            )
            return
        net = offer.network(0)
        net.access_changed(history.access)
        await self._own.expect(net.manifest)
        if release_download.is_pinned_release(net.manifest):
            await release_download.download(
                self._blobs, net, history.states, is_trusted=self._is_trusted()
            )
        await self._own.switch_to(history, net)

    # In memory

    async def _preload(self) -> None:
        """Loads the current release into free memory, for others or a user who chatted lately."""
        now, until, is_replica = loop_time(), self._own.wanted_until, self._is_replica()
        if is_replica:
            until = max(until, now + REPLICA_LEASE_S)
        if self._is_paused() or until <= now:
            return
        held = await self._own.held_manifest()
        if held is None or not release_download.is_current(self._swarm.policy(), held):
            return
        network_id = network_id_of(held)
        if await self._own.is_hosted_whole():
            self._serving.end_lease(network_id, THIS_NODE)
            return
        self._serving.keep_loaded(network_id, until)  # loading may outlast a lease
        if network_id in self._serving.networks:
            if not is_replica or now < self._renew_at:
                return
        elif now < self._load_at:
            return
        else:
            self._load_at = now + self._reloads.failed()
        self._renew_at = now + REPLICA_RENEW_S
        await self._serving.serve(pnode_pb2.ServeRequest(manifest=held), THIS_NODE, until)
