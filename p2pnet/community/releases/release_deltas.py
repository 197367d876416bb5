"""Shrinks a community's superseded releases on a trusted node's disk to their adapters.

A merge has the same bits everywhere, so a merged layer can be rebuilt from its base and its
adapter. Usually it has arrived as that delta. If it came whole, the delta is recorded here, while
the trained network still keeps the commit.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence

from p2pnet.base.driver import TaskSet
from p2pnet.errors import P2PNetError
from p2pnet.graph.adapters import adapters_of
from p2pnet.graph.compiler import from_json
from p2pnet.log.frozen import frozen_states
from p2pnet.log.history import History
from p2pnet.log.role import LogRole
from p2pnet.log.stored_networks import is_storable
from p2pnet.node.context import NodeContext
from p2pnet.node.roles import Role, Roles
from p2pnet.records.charter import is_release
from p2pnet.storage.delta_store import DeltaStore
from p2pnet.storage.referenced_states import needed_states
from p2pnet.storage.role import StorageRole
from p2pnet.v1.records_pb2 import Release

logger = logging.getLogger(__name__)

FIRST_SHRINK_S, SHRINK_EVERY_S = 10.0, 600.0
SHRINK_MOVED_EVERY_S = 5.0
RESTORED_KEPT_S = 3600.0  # how long a full copy stays after it was written


class ReleaseDeltaRole(Role):
    """Adds deltas to the states of releases, and deletes the full copies that nothing runs on."""

    def __init__(self, node: NodeContext, roles: Roles) -> None:
        self._node, self._logs = node, roles.find(LogRole).replica
        self._store = roles.find(StorageRole).store
        self._recorded: set[str] = set()  # the releases' network ids
        self._tasks = TaskSet("shrinking superseded releases")

    def start(self) -> None:
        self._tasks.spawn(self._run())
        self._tasks.spawn(self._follow_moves())

    async def close(self) -> None:
        await self._tasks.close()

    async def _run(self) -> None:
        await asyncio.sleep(FIRST_SHRINK_S)
        while True:
            if logs := self._open_logs():
                await self._record(logs)
                await self._shrink(logs, logs, RESTORED_KEPT_S)
            await asyncio.sleep(SHRINK_EVERY_S)

    async def _follow_moves(self) -> None:
        """A move merges all past releases to verify them, and nobody needs those full copies."""
        last_seen: object = None
        while True:
            await asyncio.sleep(SHRINK_MOVED_EVERY_S)
            logs = self._open_logs() if self._node.policy().generation else []
            moved = [log for log in logs if len(log.lineage) > 1]
            seen = self._store.delta_count(), [log.commit is None for log in moved]
            if moved and seen != last_seen:
                last_seen = seen
                await self._shrink(logs, moved, 0.0)

    def _open_logs(self) -> list[History]:
        """The logs of the open networks; none unless this node is trusted."""
        if self._node.keypair.peer_id not in self._node.policy().trusted:
            return []
        return [log for log in self._logs.histories() if log.manifest and log.closing is None]

    async def _record(self, logs: Sequence[History]) -> None:
        for release in await self._node.on_trio(self._releases):
            if release.network_id not in self._recorded:
                try:
                    if await add_deltas(self._store, release, logs):
                        self._recorded.add(release.network_id)
                except P2PNetError as error:
                    logger.info("the release %s is stored in full: %s", release.name, error)

    async def _shrink(self, logs: Sequence[History], of: Sequence[History], age_s: float) -> None:
        """Deletes the full copies `of` some networks' states, unless one of `logs` runs on them."""
        policy = self._node.policy()
        # The current release's adapter is the likeliest one to be trained further.
        origin = "" if policy.release is None else policy.release.of
        continued = {network_id for log in logs for network_id in log.lineage[1:]}
        latest = [log for log in logs if log.network_id not in continued]
        used = [log for log in latest if not is_storable(policy, log) or origin in log.lineage]
        for digest in sorted(filter(self._store.has_delta, _digests(of) - _digests(used))):
            try:
                await asyncio.to_thread(self._store.shrink, digest, age_s)
            except P2PNetError as error:
                logger.warning("a state of a superseded release stays in full: %s", error)

    async def _releases(self) -> list[Release]:
        """The community's releases, oldest first, so that a base gets its delta first."""
        charter = self._node.policy().charter
        versions = self._node.dht.lists.known.history(charter) if charter else []
        found = (version.charter.release for version in reversed(versions) if version.charter)
        return list({release.network_id: release for release in found if release.of}.values())


def _digests(logs: Sequence[History]) -> set[str]:
    commits = (states for log in logs for states in needed_states(log).values())
    return {ref.digest.hex() for states in commits for ref in states.values()}


async def add_deltas(store: DeltaStore, release: Release, logs: Sequence[History]) -> bool:
    """Adds deltas to a release's states; False if a log or a state that it needs is not here."""
    sources = [log for log in logs if release.of in log.lineage and release.step in log.restorable]
    if not sources:
        return False
    made = next((log for log in logs if log.manifest and is_release(release, log.manifest)), None)
    if made is None:
        return False
    from p2pnet.language.export.lora_merge import patch_for

    merged, is_complete = frozen_states(made.genesis), True
    for log in sources:
        assert log.genesis is not None
        graph, states = from_json(log.genesis.graph), log.restorable[release.step].states
        for vnode, adapter in adapters_of(graph).items():
            if vnode not in merged or not graph.is_frozen(vnode) or {vnode, adapter.id} - {*states}:
                continue
            digest, base = merged[vnode].digest.hex(), states[vnode].digest.hex()
            if not await asyncio.to_thread(all, map(store.has, (digest, base))):
                is_complete = False
            elif await asyncio.to_thread(store.accepts_delta, digest, base):
                state = await asyncio.to_thread(store.get, states[adapter.id].digest.hex())
                patch = patch_for(log.genesis.graph, vnode, state)
                await asyncio.to_thread(store.add_delta, digest, base, patch)
    return is_complete
