"""Who gets the states on this peer, if their network's owner does not let everybody have them.

Whoever stores such a state here also shows its network's manifest. The network's log then says who
may fetch it: those whom the owner lets `export`, the orchestrator, and the VNode's hosts.

A host fetches states for others: any peer may submit a network of its own, and say that it begins
with another's states. So hosts name the network that they need a state for, and get only its own.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Container, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from p2pnet.base import versioned_files
from p2pnet.base.clock import wall_ms
from p2pnet.base.core import keep_latest
from p2pnet.base.datadir import finished_files, read_whole, write_private
from p2pnet.errors import LocalError, P2PNetError, RefusedError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.hops.peers import Peers
from p2pnet.hops.refusals import BUSY, NO_ACCESS
from p2pnet.log.cache import LOGS_MAX, LogCache
from p2pnet.log.entries import open_access
from p2pnet.log.history import History, open_charter
from p2pnet.log.tickets import ticketed
from p2pnet.net.rpc.server import Caller
from p2pnet.records.access import EXPORT, Access
from p2pnet.records.keyspace import network_key
from p2pnet.records.manifest import network_id_of
from p2pnet.v1 import common_pb2, kept_pb2, records_pb2

logger = logging.getLogger(__name__)

NETWORKS_MAX = 16  # with the same state
FRESH_S = 5.0  # how long a log counts as read
LEARNS_S = 0.5  # keepers may know a claim so much later than its hosts
READ_TIMEOUT_S = 10.0
LOOKUP_TIMEOUT_S = 3.0
FILE_BYTES_MAX = 1 << 20
_KIND, _VERSION = b"grd", 1


@dataclass(frozen=True, slots=True)
class Rights:
    """Who may fetch a network's states, as its log says it.

    `needing`: the hosts that need a state, by its digest.
    """

    name: str
    owner: bytes  # public key
    access: Access
    orchestrator: str
    needing: Mapping[bytes, Container[str]]

    def refuse(self, digest: bytes, proven: Sequence[str], ticketed: Container[str]) -> str:
        """Why a caller with these peer ids, and tickets for these uses, may not have a state."""
        needing = self.needing.get(digest, ())
        if any(peer_id == self.orchestrator or peer_id in needing for peer_id in proven):
            return ""
        return self.access.refuse(EXPORT, self.name, self.owner, proven, ticketed)


def rights_of(history: History, charter: records_pb2.Manifest, by_spec: Access) -> Rights:
    """The rights by a log; `by_spec` counts as long as the owner has not changed it there."""
    access = by_spec
    if history.access is not None:
        _, access = open_access(history.access, history.network_id, charter.owner)
    needing: dict[bytes, dict[str, None]] = {}
    for known in (history.genesis, *history.restorable.values()):
        for vnode, ref in () if known is None else known.states.items():
            hosts = (history.placement.get(vnode, ""), *history.standbys.get(vnode, ()))
            needing.setdefault(ref.digest, {}).update(dict.fromkeys(hosts))
    return Rights(charter.name, charter.owner, access, history.orchestrator, needing)


@dataclass(slots=True)
class _Known:
    """What was last derived from a network's log, and when the log was read."""

    by_spec: Access | None = None
    slot: int = 0  # the next one
    rights: Rights | None = None
    read_at: float = -math.inf
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)


class Guards:
    """The networks whose states are guarded here. Lives on the gRPC thread.

    Args:
        directory: has a file for each such state; None: they are forgotten at the end.
        stored: the digests of the states on disk, in hex.
    """

    def __init__(
        self, swarm: Peers, directory: Path | None = None, stored: Container[str] = ()
    ) -> None:
        self._swarm = swarm
        self._directory = directory
        self._manifests: dict[bytes, dict[str, common_pb2.Signed]] = {}  # by digest and network id
        self._known: dict[str, _Known] = {}
        self._logs = LogCache(swarm)
        for path in () if directory is None else finished_files(directory):
            if path.name in stored:
                self._manifests[bytes.fromhex(path.name)] = _recall(path)
            else:
                path.unlink()

    def covers(self, digest: bytes) -> bool:
        """Whether not everybody may have a state."""
        return digest in self._manifests

    def is_for(self, digest: bytes, network_id: str) -> bool:
        """Whether a host may use a state that is on its disk for this network."""
        return network_id in self._manifests.get(digest, {network_id: None})

    async def put(self, digest: bytes, manifest: common_pb2.Signed) -> None:
        """Guards a state, before it is stored; it may belong to several networks.

        Raises:
            ResourceError: that cannot be written down.
        """
        manifests = dict(self._manifests.get(digest, {}))
        keep_latest(manifests, network_id_of(manifest), manifest, NETWORKS_MAX)
        if self._directory is not None:
            kept = kept_pb2.KeptGuard(manifests=manifests.values())
            data = versioned_files.seal(_KIND, _VERSION, kept.SerializeToString(deterministic=True))
            await asyncio.to_thread(write_private, self._directory / digest.hex(), data)
        self._manifests[digest] = manifests

    async def drop(self, digest: bytes) -> None:
        """Everybody may have the state, or it is deleted."""
        if self._manifests.pop(digest, None) is not None and self._directory is not None:
            path = self._directory / digest.hex()
            await asyncio.to_thread(path.unlink, missing_ok=True)

    async def check(self, digest: bytes, network_id: str, caller: Caller) -> None:
        """Raises RefusedError if a caller does not get a state.

        `network_id`: for which network it needs it; "": for any.
        """
        if digest not in self._manifests:
            return
        why = "the state is of another network, whose owner says who may have it"
        no = RefusedError(why, code=NO_ACCESS)
        for its_id, manifest in list(self._manifests[digest].items()):
            if network_id in ("", its_id):
                try:
                    await self._check(digest, its_id, manifest, caller)
                    return
                except RefusedError as error:  # it may be of another network, too
                    no = error
        raise no

    async def _check(
        self, digest: bytes, network_id: str, manifest: common_pb2.Signed, caller: Caller
    ) -> None:
        proven, owner = caller.peer_ids, manifest.public_key
        why, at_least = "", self._swarm.now() - FRESH_S
        for pause_s in (LEARNS_S, 0.0):
            try:
                async with asyncio.timeout(READ_TIMEOUT_S):
                    rights = await self._read(network_id, manifest, at_least)
            except (P2PNetError, TimeoutError) as error:
                why = "the network's log, which says who may have the state, cannot be read now"
                raise RefusedError(f"{why}: {str(error) or 'not in time'}", code=BUSY) from None
            tickets, revoked = caller.tickets, rights.access.revoked
            lets = ticketed(tickets, network_id, owner, proven, wall_ms(), revoked)
            why = rights.refuse(digest, proven, lets)
            if not why:
                return
            await asyncio.sleep(pause_s)
            at_least = self._swarm.now()
        raise RefusedError(why, code=NO_ACCESS)

    async def _read(self, network_id: str, manifest: common_pb2.Signed, at_least: float) -> Rights:
        """What the log says, as of that time or later."""
        known = self._known.get(network_id) or _Known()
        keep_latest(self._known, network_id, known, LOGS_MAX)
        async with known.lock:
            if known.rights is not None and known.read_at >= at_least:
                return known.rights
            replicas = () if network_id in self._logs else await self._log_replicas(network_id)
            now = self._swarm.now()
            history = await self._logs.open(network_id, manifest, replicas).history()
            if known.by_spec is None:
                graph = b"" if history.genesis is None else history.genesis.graph
                known.by_spec = (await asyncio.to_thread(CompiledGraph.from_json, graph)).access
            if known.rights is None or known.slot != history.next_slot:
                charter = open_charter(network_id, manifest)
                known.rights = rights_of(history, charter, known.by_spec)
            known.slot, known.read_at = history.next_slot, now
            return known.rights

    async def _log_replicas(self, network_id: str) -> Sequence[str]:
        """The log's newest keepers, by the DHT: the first ones may be gone."""
        try:
            found = await self._swarm.find_records(
                network_key(network_id), timeout_s=LOOKUP_TIMEOUT_S
            )
        except P2PNetError:
            return ()
        known = (it.content for it in found if isinstance(it.content, records_pb2.NetworkRecord))
        return next((tuple(it.keepers) for it in known), ())


def _recall(path: Path) -> dict[str, common_pb2.Signed]:
    """What `Guards.put` has written; nobody gets a state of which that is damaged."""
    try:
        data = read_whole(path, FILE_BYTES_MAX) or b""
        kept = versioned_files.unseal_message(
            kept_pb2.KeptGuard, _KIND, _VERSION, data, FILE_BYTES_MAX
        )
    except LocalError as error:
        logger.warning("%s, which says who may have a state, cannot be used: %s", path, error)
        return {}
    return {network_id_of(manifest): manifest for manifest in kept.manifests}
