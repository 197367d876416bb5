"""Access control for stored states of networks that restrict `export`.

A peer that stores such a state here also presents the network's manifest, its *guard*. The
network's log then determines who may fetch the state: those with the `export` permission, the
orchestrator, the VNode's hosts, the owner's node, and a community's trusted nodes, which replicate
its states. In a public swarm, every node is a worker of a job in rounds, and so may fetch them.

Hosts could become confused deputies: any peer may submit a network whose initial states are those
of another network. So a host names the network that it needs a state for, and gets only states of
that network. Nobody gets a dataset's shard as a state; see `p2pnet.storage.dataset_access`.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Container, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from p2pnet.base.core import keep_latest
from p2pnet.base.datadir import finished_files, write_private
from p2pnet.base.keys import peer_id_of
from p2pnet.base.versioned_files import MessageFormat
from p2pnet.errors import LocalError, P2PNetError, RefusedError
from p2pnet.graph.compiler import from_json
from p2pnet.graph.swarm_defaults import is_public_swarm
from p2pnet.hops.peers import Peers, network_record_in
from p2pnet.hops.refusals import BUSY, NO_ACCESS
from p2pnet.log.cache import CACHED_LOGS_MAX, LogCache
from p2pnet.log.history import History, open_manifest_of
from p2pnet.log.permissions import Permissions
from p2pnet.log.trusted_nodes import trusted_nodes
from p2pnet.net.rpc.methods import Caller
from p2pnet.records.access import EXPORT
from p2pnet.records.keyspace import network_key
from p2pnet.records.manifest import community_of, network_id_of
from p2pnet.v1 import common_pb2, stored_pb2

logger = logging.getLogger(__name__)

SHARING_MAX = 16  # that share one state
RIGHTS_FRESH_S = 5.0  # how long the result of reading a log is reused
LEARNS_S = 0.5  # replicas may learn of a claim this much later than its hosts
READ_RIGHTS_S = 10.0
QUICK_LOOKUP_S = 3.0
_FORMAT = MessageFormat(stored_pb2.StoredGuard, b"grd", version=1, bytes_max=1 << 20)


@dataclass(slots=True)
class _Rights:
    """Who may fetch a network's states, as of the last read of its log."""

    permissions: Permissions | None = None
    orchestrator: str = ""
    owner_node: str = ""
    has_rounds: bool = False
    has_job: bool = False  # one that is running
    trusted: tuple[str, ...] = ()
    # by digest: the hosts that need that state
    hosts: dict[bytes, dict[str, None]] = field(default_factory=dict)
    next_slot: int = 0
    read_at: float = -math.inf
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)

    def update(self, history: History) -> None:
        assert self.permissions is not None
        self.permissions = self.permissions.updated(history.access)
        self.orchestrator, self.next_slot, self.hosts = history.orchestrator, history.next_slot, {}
        self.has_job = history.job is not None and history.job.end is None
        placement, standbys = history.placement, history.standbys
        for known in (history.genesis, *history.restorable.values()):
            for vnode, ref in () if known is None else known.states.items():
                hosts = (placement.get(vnode, ""), *standbys.get(vnode, ()))
                self.hosts.setdefault(ref.digest, {}).update(dict.fromkeys(hosts))

    def authorize(self, caller: Caller, digest: bytes, swarm: Peers) -> None:
        assert self.permissions is not None
        # Only the nodes themselves: their users' programs connect with other keys.
        nodes = [self.orchestrator, self.owner_node, *self.hosts.get(digest, ())]
        if self.has_rounds and self.has_job and is_public_swarm(swarm.policy()):
            nodes += (member.peer_id for member in swarm.members() if member.alive)
        if caller.peer_id not in filter(None, nodes):
            self.permissions.authorize(caller, EXPORT, self.trusted)


class BlobAccess:
    """The access-restricted states and the shards on this node. Lives on the gRPC thread.

    Args:
        directory: holds a file for each restricted blob; None: nothing is persisted.
        stored: the digests of the states on disk, in hex.
    """

    def __init__(
        self, swarm: Peers, directory: Path | None = None, stored: Container[str] = ()
    ) -> None:
        self._swarm = swarm
        self._directory = directory
        self._manifests: dict[bytes, dict[str, common_pb2.Signed]] = {}  # by digest and network id
        self._shards: set[bytes] = set()
        self._rights: dict[str, _Rights] = {}
        self._logs = LogCache(swarm)
        for path in () if directory is None else finished_files(directory):
            if path.name not in stored:
                path.unlink()
                continue
            digest, kept = bytes.fromhex(path.name), _load(path)
            if kept.is_shard:
                self._shards.add(digest)
            if kept.manifests or not kept.is_shard:
                self._manifests[digest] = {network_id_of(each): each for each in kept.manifests}

    def covers(self, digest: bytes) -> bool:
        """Whether access to a blob is restricted."""
        return digest in self._manifests or digest in self._shards

    def may_be_shard(self, digest: bytes) -> bool:
        """False for a restricted state, which a dataset must not expose by listing its digest."""
        return digest in self._shards or digest not in self._manifests

    def _is_only_shard(self, digest: bytes) -> bool:
        return digest in self._shards and digest not in self._manifests

    def is_for(self, digest: bytes, network_id: str) -> bool:
        """Whether this host may use a state on its own disk for this network."""
        if self._is_only_shard(digest):
            return False
        return network_id in self._manifests.get(digest, {network_id: None})

    def is_governed_by(self, digest: bytes, caller: Caller) -> bool:
        """Whether the caller is a governor, and a state is unrestricted or the community's.

        Such a caller could download and upload the state, and so may use it by its digest.
        """
        policy = self._swarm.policy()
        if not any(peer_id in policy.governors for peer_id in caller.peer_ids):
            return False
        manifests = self._manifests.get(digest)
        return manifests is None or policy.community_id in map(community_of, manifests.values())

    async def put(self, digest: bytes, manifest: common_pb2.Signed) -> None:
        """Restricts a state before it is stored; it may belong to several networks.

        Raises:
            ResourceError: the restriction cannot be saved.
        """
        manifests = dict(self._manifests.get(digest, {}))
        keep_latest(manifests, network_id_of(manifest), manifest, SHARING_MAX)
        await self._save(digest, manifests, is_shard=digest in self._shards)
        self._manifests[digest] = manifests

    async def put_shard(self, digest: bytes) -> None:
        """Like `put`, for a dataset's shard."""
        await self._save(digest, self._manifests.get(digest, {}), is_shard=True)
        self._shards.add(digest)

    def recall_shard(self, digest: bytes) -> None:
        """Restricts a stored dataset's shard. Releases before 0.7.0 saved no restriction for it."""
        if digest not in self._manifests:
            self._shards.add(digest)

    async def _save(
        self, digest: bytes, manifests: Mapping[str, common_pb2.Signed], *, is_shard: bool
    ) -> None:
        if self._directory is not None:
            data = _FORMAT.seal(
                stored_pb2.StoredGuard(manifests=manifests.values(), is_shard=is_shard)
            )
            await asyncio.to_thread(write_private, self._directory / digest.hex(), data)

    async def drop(self, digest: bytes) -> None:
        """Lifts the restriction, because the state is public or was deleted."""
        was_restricted = self.covers(digest)
        self._manifests.pop(digest, None)
        self._shards.discard(digest)
        if was_restricted and self._directory is not None:
            path = self._directory / digest.hex()
            await asyncio.to_thread(path.unlink, missing_ok=True)

    async def check(self, digest: bytes, network_id: str, caller: Caller) -> None:
        """Raises RefusedError unless the caller may fetch a state.

        `network_id` is the network that the caller needs it for; "" means any.
        """
        if self._is_only_shard(digest):
            why = "that is a dataset's shard, which only its holders send, and only to its readers"
            raise RefusedError(why, code=NO_ACCESS)
        if digest not in self._manifests:
            return
        why = "the state belongs to another network, which restricts access to it"
        no = RefusedError(why, code=NO_ACCESS)
        for owner_id, manifest in list(self._manifests[digest].items()):
            if network_id in ("", owner_id):
                try:
                    await self._check(digest, owner_id, manifest, caller)
                    return
                except RefusedError as error:  # another network with this state may allow it
                    no = error
        raise no

    async def _check(
        self, digest: bytes, network_id: str, manifest: common_pb2.Signed, caller: Caller
    ) -> None:
        if peer_id_of(manifest.public_key) in caller.peer_ids:
            return None  # the owner always may, also while the log cannot be read
        if self._swarm.policy().may_continue(manifest, caller.peer_ids):
            return None
        rights = await self._read(network_id, manifest, self._swarm.now() - RIGHTS_FRESH_S)
        with suppress(RefusedError):
            return rights.authorize(caller, digest, self._swarm)
        await asyncio.sleep(LEARNS_S)
        rights = await self._read(network_id, manifest, self._swarm.now())
        return rights.authorize(caller, digest, self._swarm)

    async def _read(self, network_id: str, manifest: common_pb2.Signed, since: float) -> _Rights:
        """The rights as of that time or later; raises RefusedError (BUSY) if they are unknown."""
        rights = self._rights.get(network_id) or _Rights()
        keep_latest(self._rights, network_id, rights, CACHED_LOGS_MAX)
        try:
            async with asyncio.timeout(READ_RIGHTS_S), rights.lock:
                if rights.read_at < since:
                    await self._refresh(rights, network_id, manifest)
        except (P2PNetError, TimeoutError) as error:
            why = "cannot check access to the state, because the network's log cannot be read"
            raise RefusedError(f"{why}: {str(error) or 'timed out'}", code=BUSY) from None
        return rights

    async def _refresh(self, rights: _Rights, network_id: str, manifest: common_pb2.Signed) -> None:
        replicas = () if network_id in self._logs else await self._log_replicas(network_id)
        now = self._swarm.now()
        history = await self._logs.open(network_id, manifest, replicas).history()
        if rights.permissions is None:
            compiled = b"" if history.genesis is None else history.genesis.graph
            graph = await asyncio.to_thread(from_json, compiled)
            opened = open_manifest_of(network_id, manifest)
            rights.permissions = Permissions.of(network_id, opened.owner, graph)
            rights.trusted, rights.owner_node = trusted_nodes(opened), opened.owner_node
            rights.has_rounds = bool(graph.rounds)
        if rights.next_slot != history.next_slot:
            rights.update(history)
        rights.read_at = now

    async def _log_replicas(self, network_id: str) -> Sequence[str]:
        """Looks up the log's current replicas in the DHT, since the first ones may be gone."""
        key = network_key(network_id)
        try:
            found = await self._swarm.find_records(key, timeout_s=QUICK_LOOKUP_S)
        except P2PNetError:
            return ()
        record = network_record_in(found)
        return () if record is None else tuple(record.log_replicas)


def _load(path: Path) -> stored_pb2.StoredGuard:
    """Loads a file written by `BlobAccess.put`. If it is damaged, nobody gets that state."""
    try:
        return _FORMAT.read(path) or stored_pb2.StoredGuard()
    except LocalError as error:
        logger.warning("cannot read the access restrictions of a state from %s: %s", path, error)
        return stored_pb2.StoredGuard()
