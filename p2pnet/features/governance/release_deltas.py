"""Shrinks a community's superseded releases on a trusted node's disk to their adapters.

A merge has the same bits everywhere, so a merged layer can be rebuilt from its base and its
adapter. Those are recorded as its delta while the trained network still keeps the commit.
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
RESTORED_KEPT_S = 3600.0  # how long a full copy stays after it was written


class ReleaseDeltaRole(Role):
    """Adds deltas to the states of releases, and deletes the full copies that nothing runs on."""

    def __init__(self, node: NodeContext, roles: Roles) -> None:
        self._node, self._logs = node, roles.find(LogRole).replica
        self._store = roles.find(StorageRole).store
        self._store.apply = _apply
        self._recorded: set[str] = set()  # the releases' network ids
        self._tasks = TaskSet("shrinking superseded releases")

    def start(self) -> None:
        self._tasks.spawn(self._run())

    async def close(self) -> None:
        await self._tasks.close()

    async def _run(self) -> None:
        await asyncio.sleep(FIRST_SHRINK_S)
        while True:
            if self._node.keypair.peer_id in self._node.policy().trusted:
                await self._shrink()
            await asyncio.sleep(SHRINK_EVERY_S)

    async def _shrink(self) -> None:
        logs = [log for log in self._logs.histories() if log.manifest and log.closing is None]
        for release in await self._node.on_trio(self._releases):
            if release.network_id not in self._recorded:
                try:
                    if await add_deltas(self._store, release, logs):
                        self._recorded.add(release.network_id)
                except P2PNetError as error:
                    logger.info("the release %s is stored in full: %s", release.name, error)
        unused, used = set[bytes](), set[bytes]()
        policy = self._node.policy()
        for log in logs:
            # The current release's adapter is the likeliest one to be trained further.
            is_origin = policy.release is not None and policy.release.of in log.lineage
            digests = unused if is_storable(policy, log) and not is_origin else used
            digests.update(ref.digest for s in needed_states(log).values() for ref in s.values())
        for digest in sorted(unused - used):
            try:
                await asyncio.to_thread(self._store.shrink, digest.hex(), RESTORED_KEPT_S)
            except P2PNetError as error:
                logger.warning("a state of a superseded release stays in full: %s", error)

    async def _releases(self) -> list[Release]:
        """The community's releases, oldest first, so that a base gets its delta first."""
        charter = self._node.policy().charter
        versions = self._node.dht.lists.known.history(charter) if charter else []
        found = (version.charter.release for version in reversed(versions) if version.charter)
        return list({release.network_id: release for release in found if release.of}.values())


async def add_deltas(store: DeltaStore, release: Release, logs: Sequence[History]) -> bool:
    """Adds deltas to a release's states; False if a log or a state that it needs is not here."""
    sources = [log for log in logs if release.of in log.lineage and release.step in log.restorable]
    if not sources:
        return False
    made = next((log for log in logs if log.manifest and is_release(release, log.manifest)), None)
    if made is None:
        return False
    from p2pnet.features.language.export.lora_merge import patch_for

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


def _apply(base: bytes, patch: bytes) -> bytes:
    from p2pnet.features.language.export.lora_merge import apply_patch

    return apply_patch(base, patch)
