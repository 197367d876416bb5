"""Stores VNode states on this node and on peers, and transfers them over gRPC.

A state is stored locally and replicated to other PNodes before a commit references it. It is
fetched from the local disk or from any live holder. With `--state URL`, states go to that shared
store instead. A release's state may travel as a patch; see `p2pnet.storage.patches`.
"""

from __future__ import annotations

import asyncio
import io
import logging
import math
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Collection,
    Iterable,
    Mapping,
    Sequence,
)
from contextlib import nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import IO
from weakref import WeakValueDictionary

from p2pnet.base import clock
from p2pnet.base.core import keep_latest
from p2pnet.base.keys import sha256
from p2pnet.base.progress_shell import timeouts_paused
from p2pnet.errors import (
    MalformedError,
    NotFoundError,
    P2PNetError,
    RefusedError,
    RemoteError,
    ResourceError,
)
from p2pnet.graph.swarm_defaults import is_public_swarm
from p2pnet.hops.peers import Peers
from p2pnet.hops.refusals import (
    BAD_REQUEST,
    NO_ACCESS,
    NO_MEMORY,
    NOT_GRANTED,
    STATE_LOST,
    refused_as,
)
from p2pnet.log.entries import HOLDERS_MAX
from p2pnet.log.history import open_manifest_of
from p2pnet.net.rpc.methods import Caller, Method, served
from p2pnet.records.manifest import check_network_id, network_id_of
from p2pnet.storage import transfers
from p2pnet.storage.blob_access import BlobAccess
from p2pnet.storage.blob_downloads import BlobDownloads
from p2pnet.storage.blob_server import BlobServer
from p2pnet.storage.blob_store import BlobStore, NoRoomError, StateStore, open_state
from p2pnet.storage.community_networks import CommunityNetworks
from p2pnet.storage.delta_store import CHAIN_MAX, DeltaStore, StoredDelta
from p2pnet.storage.garbage_collector import GarbageCollector
from p2pnet.storage.patches import PATCH_BYTES_MAX, fetch_patch
from p2pnet.storage.replication import replicate
from p2pnet.storage.retention import BlobRetention
from p2pnet.storage.transfers import BLOB_BYTES_MAX as BLOB_BYTES_MAX
from p2pnet.storage.transfers import (
    DeltaOffered,
    content_of,
    next_chunk,
    receive,
    transfer_s,
)
from p2pnet.v1 import common_pb2, vnode_pb2

logger = logging.getLogger(__name__)

BLOBS_BYTES_MAX = 64 << 30  # on this disk; also the limit of a shared directory
WARN_EVERY_S = 600.0
_NO_NETWORK = "0" * 32  # an id that no manifest has
SHARED_MAX = 64
USES_KEPT_MAX = 4096  # whose last use is remembered
UNCHANGED_HOLDERS = 3  # for a state that successive commits reference

# (network id, caller, its claim): raises RefusedError if it does not orchestrate that network.
CheckClaimant = Callable[[str, str, common_pb2.Signed], Awaitable[None]]
# Raises RefusedError unless the caller may read the dataset that the request names.
CheckReader = Callable[[vnode_pb2.BlobGetRequest, Caller], Awaitable[None]]


class BlobService:
    """This node's blob storage. Lives on the gRPC thread; worker threads do file I/O and hashing.

    Args:
        guards: a directory for the access restrictions of states.
        owners: a file that records which networks the blobs belong to.

    Attributes:
        check_claimant: verifies that a caller may decide which of a network's states to retain;
            if unset, nobody may.
        check_reader: verifies that a caller may read a shard; if unset, nobody may.
        frozen_states: a frozen network's states according to its log, known after
            `check_claimant`. No orchestrator can have them deleted.
        networks: those of this node's community.
        server, downloads: send blobs to peers, and fetch them.
        reclaimer: once started, deletes the blobs of closed networks.
        last_trained: the network that has pinned blobs last; "" if none has since the start.
    """

    def __init__(
        self, store: BlobStore, swarm: Peers, guards: Path | None = None, owners: Path | None = None
    ) -> None:
        self._store = store
        self._deltas = store if isinstance(store, DeltaStore) else None
        self._swarm = swarm
        self._shared: dict[str, StateStore] = {}  # shared state stores, by URL
        self.check_claimant: CheckClaimant | None = None
        self.check_reader: CheckReader | None = None
        self.frozen_states: Callable[[str], Mapping[str, common_pb2.BlobRef]] = lambda _: {}
        self._warn_again_at = -math.inf
        self._locks: WeakValueDictionary[bytes, asyncio.Lock] = WeakValueDictionary()
        self._copying = asyncio.Lock()  # so that only one large state is in memory for that
        self._merging = asyncio.Lock()  # likewise
        self._patching: WeakValueDictionary[bytes, asyncio.Lock] = WeakValueDictionary()
        store.tidy()
        # File times are wall clock; everything else uses the node's clock.
        ago_s, found = clock.wall_ms() / 1000 - swarm.now(), store.written_at()
        written_at = {bytes.fromhex(digest): at - ago_s for digest, at in found.items()}
        self._needs = BlobRetention(written_at, swarm.now())
        self._written_at, self._used_at = written_at, dict[str, float]()  # at startup; by owner
        self.last_trained = ""
        self._guards = BlobAccess(swarm, guards, found)
        self.networks = CommunityNetworks(swarm)
        self.server = BlobServer(store, swarm, self._check_state, self._check_shard)
        self.downloads = BlobDownloads(swarm, self.server)
        self.reclaimer = GarbageCollector(swarm, self._needs, self._delete, owners)

    def services(self) -> dict[str, Mapping[str, Method]]:
        """The gRPC services."""
        methods = served(self._put, timeout_s=transfer_s(BLOB_BYTES_MAX))
        methods |= self.server.methods()
        return {"Blob": methods | served(self._retain, self._room) | self.reclaimer.methods()}

    async def _check_state(self, digest: bytes, network_id: str, caller: Caller) -> None:
        owners = self._needs.owners_of(digest)
        if (download := self.server.downloads.get(digest)) is not None:
            owners.append(download.network_id)
        await self.networks.check_state(digest, owners, caller)
        await self._guards.check(digest, network_id, caller)

    async def _check_shard(self, request: vnode_pb2.BlobGetRequest, caller: Caller) -> None:
        if self.check_reader is None or not self._guards.may_be_shard(request.digest):
            raise _lost("this peer does not hold that dataset")
        await self.check_reader(request, caller)

    async def store(
        self,
        data: bytes,
        network_id: str,
        copy_to: Sequence[str],
        state_url: str,
        guard: common_pb2.Signed | None = None,
        digest: bytes = b"",
    ) -> common_pb2.BlobRef:
        """Stores a state locally and on the peers `copy_to`; the result lists its holders.

        `guard` is the network's manifest, if the network restricts `export`. `digest` may be given
        if the caller has just computed it.

        Raises:
            ResourceError: no peer could store it, or none of `copy_to` could.
        """
        digest = digest or await asyncio.to_thread(sha256, data)
        ref = common_pb2.BlobRef(digest=digest, size_bytes=len(data))
        if state_url:
            shared = self._shared.get(state_url) or open_state(state_url, BLOBS_BYTES_MAX)
            keep_latest(self._shared, state_url, shared, SHARED_MAX)
            await asyncio.to_thread(shared.put, data, digest.hex())
            return ref
        full: ResourceError | None = None
        try:
            await self._keep(network_id, data, digest, guard)
            ref.holders.append(self._swarm.keypair.peer_id)
        except ResourceError as error:  # copies on peers suffice
            self._log_not_kept(error)
            full = error

        has_delta = self._deltas is not None and self._deltas.has_delta(digest.hex())
        ref.holders.extend(
            await replicate(
                self._swarm, data, digest, network_id, copy_to, guard, has_delta=has_delta
            )
        )
        if not ref.holders:
            raise full or ResourceError("no peer stored the state")
        if copy_to and ref.holders == [self._swarm.keypair.peer_id]:
            raise ResourceError("no other peer stored a copy of the state")
        return ref

    async def keep_copies(
        self,
        ref: common_pb2.BlobRef,
        network_id: str,
        copy_to: Sequence[str],
        state_url: str,
        guard: common_pb2.Signed | None = None,
    ) -> common_pb2.BlobRef:
        """Re-replicates an unchanged state whose holders have failed.

        Returns the reference with its current holders. `guard` is as for `store`. Raises the errors
        of `fetch` and `store`.
        """
        me = self._swarm.keypair.peer_id
        alive = dict.fromkeys(m.peer_id for m in self._swarm.members() if m.alive)
        left = [holder for holder in ref.holders if holder in alive or holder == me]
        wanted = min(1 + len(copy_to), UNCHANGED_HOLDERS)
        if state_url or len(left) >= wanted:
            return ref
        others = [peer for peer in copy_to if peer not in left][: wanted - len({*left, me})]
        async with self._copying if ref.size_bytes > transfers.CHUNK_BYTES else nullcontext():
            data = await self.fetch(ref, network_id, state_url, guard)
            try:
                more = await self.store(data, network_id, others, state_url, guard)
            except ResourceError:
                if len(left) < 2:
                    raise
                return ref  # retried at the next snapshot
        holders = dict.fromkeys((*left, *more.holders))
        return common_pb2.BlobRef(digest=ref.digest, size_bytes=ref.size_bytes, holders=holders)

    async def fetch(
        self,
        ref: common_pb2.BlobRef,
        network_id: str,
        state_url: str,
        guard: common_pb2.Signed | None = None,
        uploader: str = "",
    ) -> bytes:
        """Reads a state from this disk, a holder or `state_url`, and verifies its digest.

        `guard` is as for `store`; for `uploader` see `Owner`.

        Raises:
            RefusedError: STATE_LOST if the state is missing or damaged in the store at `state_url`,
                or on all holders that are still members; NO_ACCESS if this peer may not have it.
            UnreachableError: a peer that may have it does not answer.
            ResourceError: the store at `state_url` does not answer.
        """
        if state_url:
            shared = open_state(state_url, BLOB_BYTES_MAX)
            try:
                return await asyncio.to_thread(shared.get, ref.digest.hex())
            except NotFoundError as error:
                if not ref.holders:  # only submitted states also have holders
                    raise _lost(str(error)) from error
        return await self._find(ref, network_id, guard, uploader, returns_data=True)

    async def open(
        self, ref: common_pb2.BlobRef, network_id: str, guard: common_pb2.Signed | None = None
    ) -> IO[bytes]:
        """Like `fetch` from peers, but a blob that is on this disk is not read into memory."""
        if await self.adopt(ref, network_id):
            with suppress(NotFoundError, ResourceError):  # it is damaged or unreadable
                return await asyncio.to_thread(self._store.open, ref.digest.hex())
        return io.BytesIO(await self.fetch(ref, network_id, "", guard))

    def open_unverified(self, digest: bytes) -> IO[bytes]:
        """Opens a state after `hold`, in any thread; raises NotFoundError or ResourceError."""
        return self._store.open_unverified(digest.hex())

    async def room_bytes(self, without: Iterable[bytes]) -> int:
        """The room for blobs on this disk, if those with these digests were not there."""
        return await asyncio.to_thread(self._store.room_bytes, {each.hex() for each in without})

    async def adopt(self, ref: common_pb2.BlobRef, network_id: str) -> bool:
        """Whether a state is on this disk and the network may use it; it is then kept for it."""
        if not (self._guards.is_for(ref.digest, network_id) and await self._has(ref.digest)):
            return False
        self._needs.adopt(network_id, ref.digest)
        self._use(network_id)
        return True

    async def hold(
        self,
        ref: common_pb2.BlobRef,
        network_id: str,
        guard: common_pb2.Signed | None = None,
        uploader: str = "",
        bytes_max: int = 0,
        is_public: bool = False,
    ) -> None:
        """Like `fetch` from peers, but only to this disk: a large state is never in memory.

        With `bytes_max`, a larger blob counts as lost, even if it is on this disk. With
        `is_public`, a community's members may fetch its chunks meanwhile, in spite of a `guard`.
        """
        if bytes_max and await asyncio.to_thread(self._store.size_of, ref.digest.hex()) > bytes_max:
            raise _lost(f"a blob has over {bytes_max} bytes, the limit")
        await self._find(ref, network_id, guard, uploader, bytes_max=bytes_max, is_public=is_public)

    async def hold_for_caller(
        self, ref: common_pb2.BlobRef, network_id: str, uploader: str = ""
    ) -> None:
        """Like `hold` without a guard, because another peer has asked for that.

        That peer could then fetch the state from here. So this node must not use its own right to
        a restricted one: in a swarm, it does not tell the holders which network the state is for.
        """
        asked_for = network_id if self._swarm.policy().trusted else _NO_NETWORK
        await self._find(ref, network_id, None, uploader, asked_for=asked_for)

    async def _find(
        self,
        ref: common_pb2.BlobRef,
        network_id: str,
        guard: common_pb2.Signed | None,
        uploader: str,
        *,
        returns_data: bool = False,
        is_public: bool = False,
        bytes_max: int = 0,
        base_of: tuple[bytes, ...] = (),
        asked_for: str = "",
    ) -> bytes:
        """Verifies a state on this disk, or else merges or downloads it, and stores it.

        `base_of` has the digests of the chain of states whose merges wait for this one. `asked_for`
        is the network id that holders are told, if it is another.
        """
        digest, is_unreadable = ref.digest.hex(), False
        can_merge = self._deltas is not None and self._deltas.apply is not None and not bytes_max
        self._use(network_id)

        def read() -> bytes:
            if returns_data:
                return self._store.get(digest)
            self._store.open(digest).close()
            return b""

        async def download(into: IO[bytes], accepts_delta: bool = False) -> bytes:
            async with self.downloads.download(
                ref,
                asked_for or network_id,
                into,
                is_public=is_public or guard is None,
                is_unreadable=is_unreadable,
                bytes_max=bytes_max,
                accepts_delta=accepts_delta,
            ):
                try:
                    await self._keep(network_id, into, ref.digest, guard, uploader)
                except ResourceError as error:  # a full disk does not stop the VNode
                    self._log_not_kept(error)
            return await content_of(into) if returns_data else b""

        async def merge_or_download(into: IO[bytes]) -> bytes:
            try:
                return await download(into, accepts_delta=can_merge and not is_unreadable)
            except DeltaOffered as offer:
                try:
                    await self._fetch_delta(offer, ref, network_id, guard, uploader, base_of)
                    return await asyncio.to_thread(read) if returns_data else b""
                except P2PNetError as error:
                    logger.info("a state is downloaded whole instead of merged: %s", error)
            return await download(into)

        async with self.downloads.turn(ref):
            try:
                is_withheld = not bytes_max and self._is_withheld(ref.digest, network_id)
                if is_withheld and await self.downloads.is_permitted(ref, network_id):
                    await self._reuse(network_id, ref.digest, guard, uploader)
                if self._guards.is_for(ref.digest, network_id):
                    self._needs.adopt(network_id, ref.digest)
                    return await asyncio.to_thread(read)
            except NotFoundError:
                pass
            except ResourceError as error:
                logger.warning("cannot read a state from this disk: %s", error)
                is_unreadable = True
            try:
                with self._store.receiving(ref.size_bytes, digest) as file:
                    return await merge_or_download(file)
            except ResourceError as error:  # the disk filled up during the download
                if returns_data:
                    return await download(io.BytesIO())
                self._log_not_kept(error)
                return b""

    def _is_withheld(self, digest: bytes, network_id: str) -> bool:
        """Whether a state is here only for other networks, or only as the base of deltas."""
        is_dropped = self._deltas is not None and self._deltas.is_dropped(digest.hex())
        return is_dropped or not self._guards.is_for(digest, network_id)

    async def _reuse(
        self, network_id: str, digest: bytes, guard: common_pb2.Signed | None, uploader: str
    ) -> bool:
        """Like `_keep`, with the copy on this disk; False if there is none. Checks no access."""
        is_on_disk = self._store.has if self._deltas is None else self._deltas.is_on_disk
        async with self._lock(digest):
            if not await asyncio.to_thread(is_on_disk, digest.hex()):
                return False
            await self._guard(digest, guard)
            if self._deltas is not None:
                await asyncio.to_thread(self._deltas.undrop, digest.hex())
            self._needs.put(network_id, digest, self._swarm.now(), uploader)
            return await self._has(digest)  # a dropped one goes with its last delta

    async def _fetch_delta(
        self,
        offer: DeltaOffered,
        ref: common_pb2.BlobRef,
        network_id: str,
        guard: common_pb2.Signed | None,
        uploader: str,
        base_of: tuple[bytes, ...],
    ) -> None:
        """Stores a state by its patch; raises P2PNetError if it must be downloaded whole.

        The base may be any network's: the holder would have sent the whole state too.
        """
        assert self._deltas is not None
        base, chain = offer.base.digest.hex(), (*base_of, ref.digest)
        if offer.base.digest in chain or len(chain) > CHAIN_MAX:
            raise MalformedError("a peer offered a chain of deltas that is too long")
        has_base = partial(self._deltas.is_on_disk, base)
        if self._is_trusted() and not await asyncio.to_thread(has_base):
            # It needs the base anyway, which other releases share.
            await self._find(offer.base, network_id, guard, uploader, base_of=chain)
        if not await asyncio.to_thread(has_base):
            raise NotFoundError("its base is not on this disk")
        async with self._patching.setdefault(ref.digest, asyncio.Lock()):
            if not await self.adopt(ref, network_id):  # unless another download was faster
                patch = await fetch_patch(self._swarm, offer, ref, network_id)
                await self._merge(network_id, ref.digest, StoredDelta(base, patch), guard, uploader)

    async def _merge(
        self,
        network_id: str,
        digest: bytes,
        delta: StoredDelta,
        guard: common_pb2.Signed | None,
        uploader: str,
    ) -> None:
        """Merges, verifies and stores a state. Raises as `DeltaStore.merged` and `put`."""
        assert self._deltas is not None
        with timeouts_paused():  # no bytes arrive meanwhile
            async with self._merging:
                data = await asyncio.to_thread(self._deltas.merged, digest.hex(), delta)
                put = partial(self._deltas.put_merged, data, digest.hex(), delta)
                await self._write(network_id, put, digest, guard, uploader, evict=True)
        self._swarm.emit(
            "downloaded",
            digest=digest.hex(),
            trusted_bytes=len(delta.patch),
            volunteer_bytes=0,
            base=delta.base,
        )

    def _is_trusted(self) -> bool:
        return self._swarm.keypair.peer_id in self._swarm.policy().trusted

    async def prefetch(
        self,
        refs: Sequence[common_pb2.BlobRef],
        manifest: common_pb2.Signed,
        *,
        is_public: bool = False,
    ) -> tuple[bytes, ...]:
        """Fetches states that may be needed soon; returns the digests of those that are new here.

        They are stored as restricted, so the network's log decides who may fetch them from here.
        Prefetching stops early if this peer itself has no access until a claim names it.

        Raises the same errors as `fetch`; for `is_public` see `hold`.
        """
        new = []
        for ref in refs:
            is_new = not await self._has(ref.digest)
            try:
                await self.hold(ref, network_id_of(manifest), manifest, is_public=is_public)
            except RefusedError as error:
                if error.code == NO_ACCESS:
                    break
                raise
            if is_new:
                new.append(ref.digest)
        return tuple(new)

    async def release(self, digests: Sequence[bytes], network_id: str) -> None:
        """Deletes prefetched states of a network that was placed elsewhere."""
        for digest in digests:
            if self._needs.release(network_id, digest):
                await self._delete(digest)

    async def pin(
        self, network_id: str, digests: Iterable[bytes], spared: Collection[bytes] = ()
    ) -> None:
        """Replaces the set of a network's blobs that neither `Retain` nor eviction may delete.

        They need not be stored yet, and a restart empties the set. A blob that leaves it is deleted
        at once, unless another network needs it, or the last `Retain` has named it: keep a commit's
        states pinned until the `Retain` that follows the commit.
        """
        self.last_trained = network_id
        self._use(network_id)
        for digest in self._needs.pin(network_id, digests, spared):
            await self._delete(digest)

    def last_uses(self) -> dict[str, float]:
        """When each network or dataset with blobs here last used one; at first, wrote one."""
        return {
            name: self._used_at[name]
            if name in self._used_at
            else max(self._written_at.get(digest, -math.inf) for digest in owner.digests)
            for name, owner in self._needs.owners().items()
        }

    def _use(self, owner: str) -> None:
        keep_latest(self._used_at, owner, self._swarm.now(), USES_KEPT_MAX)

    @property
    def own_release(self) -> str:
        """See `BlobRetention`."""
        return self._needs.own_release

    @own_release.setter
    def own_release(self, network_id: str) -> None:
        self._needs.own_release = network_id

    @property
    def bytes_max(self) -> int:
        """The quota for all blobs on this disk."""
        return self._store.bytes_max

    async def receive_shard(
        self,
        owner: str,
        first: vnode_pb2.BlobChunk,
        rest: AsyncIterator[vnode_pb2.BlobChunk],
        *,
        evict: bool,
    ) -> None:
        """Stores a dataset's uploaded shard. Raises as `receive`; for `evict` see `keep_all`."""
        with self._store.receiving(first.size_bytes) as file:
            if not await receive(first, rest, file):
                raise RefusedError("a shard has no data", code=BAD_REQUEST)
            await self._keep(owner, file, first.digest, evict=evict, is_shard=True)

    def recall_shards(self, dataset_id: str, digests: Sequence[bytes]) -> None:
        """Restricts the shards of a dataset that was stored before this node's start."""
        for digest in digests:
            if digest in self._needs:
                self._needs.adopt(dataset_id, digest)
                self._guards.recall_shard(digest)

    async def fetch_shard(
        self, ref: common_pb2.BlobRef, dataset_id: str, network_id: str = ""
    ) -> bytes:
        """Like `fetch`, for a shard that a job of this network needs. It stays as a cache."""
        self._use(dataset_id)
        if await self._has_shard(dataset_id, ref.digest):
            self._needs.adopt(dataset_id, ref.digest)
            with suppress(NotFoundError, ResourceError):  # it is damaged or unreadable
                return await asyncio.to_thread(self._store.get, ref.digest.hex())
        data = io.BytesIO()
        await self.downloads.download_shard(ref, dataset_id, network_id, data)
        try:
            await self._keep(dataset_id, data, ref.digest, is_shard=True)
        except ResourceError as error:
            self._log_not_kept(error)
        return data.getvalue()

    async def _has_shard(self, dataset_id: str, digest: bytes) -> bool:
        """Whether a blob on this disk may serve as a shard of a dataset.

        Anybody can sign a descriptor with the digests of other people's data. So in a public swarm,
        a shard must have arrived for this very dataset. Trusted nodes demand an upload anyway.
        """
        is_its_own = dataset_id in self._needs.owners_of(digest)
        if is_public_swarm(self._swarm.policy()) and not is_its_own:
            return False
        return self._guards.may_be_shard(digest) and await self._has(digest)

    async def discard(self, owner: str) -> None:
        """Deletes a dataset's or network's blobs at once, except those that others need."""
        for digest in self._needs.forget([owner]):
            await self._delete(digest)

    async def keep_all(
        self,
        owner: str,
        digests: Sequence[bytes],
        holders: Sequence[str],
        *,
        evict: bool = True,
        network_id: str = "",
    ) -> None:
        """Retains a dataset's blobs, and fetches missing ones from `holders`.

        Its other blobs are released, though recently written ones are not deleted at once. Without
        `evict`, no other blob is deleted to make room. `network_id` is as for `fetch_shard`.

        Raises:
            NotFoundError: no holder has one of them.
            ResourceError: there is no space.
        """
        for digest in digests:
            if await self._has_shard(owner, digest):
                continue
            data, size_bytes = io.BytesIO(), transfers.CHUNK_BYTES  # sets only the timeout
            ref = common_pb2.BlobRef(digest=digest, size_bytes=size_bytes, holders=holders)
            try:
                await self.downloads.download_shard(ref, owner, network_id, data)
            except RemoteError as error:
                raise NotFoundError(
                    "a shard of the dataset is missing on all its holders"
                ) from error
            await self._keep(owner, data, digest, evict=evict, is_shard=True)
        for digest in self._needs.retain(owner, digests, self._swarm.now()):
            await self._delete(digest)

    async def _has(self, digest: bytes) -> bool:
        return await asyncio.to_thread(self._store.has, digest.hex())

    async def _delete(self, digest: bytes) -> None:
        async with self._lock(digest):
            if digest not in self._needs:  # another network may have stored it in the meantime
                await asyncio.to_thread(self._store.drop, digest.hex())
                await self._guards.drop(digest)
                self.server.forget(digest)

    def _lock(self, digest: bytes) -> asyncio.Lock:
        """The lock that stops one network from deleting a blob while another stores it."""
        return self._locks.setdefault(digest, asyncio.Lock())

    async def _keep(
        self,
        network_id: str,
        data: bytes | IO[bytes],
        digest: bytes,
        guard: common_pb2.Signed | None = None,
        uploader: str = "",
        *,
        evict: bool = True,
        is_shard: bool = False,
    ) -> None:
        """Stores a blob, evicting the least needed ones first if space is short.

        A blob that is already stored without restrictions stays public. For `uploader` see `Owner`.
        """
        file = io.BytesIO(data) if isinstance(data, bytes) else data  # not a copy
        put = partial(self._store.put_received, file, digest.hex())
        await self._write(network_id, put, digest, guard, uploader, evict=evict, is_shard=is_shard)

    async def _write(
        self,
        network_id: str,
        put: Callable[[], None],
        digest: bytes,
        guard: common_pb2.Signed | None,
        uploader: str,
        *,
        evict: bool,
        is_shard: bool = False,
    ) -> None:
        while True:
            try:
                async with self._lock(digest):
                    await self._guard(digest, guard, is_shard=is_shard)
                    await asyncio.to_thread(put)
                    self._needs.put(network_id, digest, self._swarm.now(), uploader)
                    self._use(network_id)
                return
            except NoRoomError:
                old = self._needs.least_needed(self._swarm.now(), network_id) if evict else None
                if old is None:
                    raise
                await self._delete(old)

    async def _guard(
        self, digest: bytes, guard: common_pb2.Signed | None, *, is_shard: bool = False
    ) -> None:
        if guard is None and not is_shard:
            await self._guards.drop(digest)
        elif self._guards.covers(digest) or not await self._has(digest):
            await (
                self._guards.put_shard(digest) if guard is None else self._guards.put(digest, guard)
            )

    def _log_not_kept(self, error: ResourceError) -> None:
        """Logs a warning at most every WARN_EVERY_S, and otherwise at level INFO."""
        now, level = self._swarm.now(), logging.INFO
        if now >= self._warn_again_at:
            self._warn_again_at, level = now + WARN_EVERY_S, logging.WARNING
        logger.log(level, "cannot store a state on this node: %s", error)

    async def _put(
        self, chunks: AsyncIterator[vnode_pb2.BlobChunk], caller: Caller
    ) -> vnode_pb2.BlobPutReply:
        first = await next_chunk(chunks)
        if first is None:
            raise RefusedError("the bytes do not match the digest", code=BAD_REQUEST)
        check_network_id(first.network_id)
        uploader = caller.peer_id if first.provisional else ""
        try:
            if first.base:
                return await self._put_patch(first, chunks, caller, uploader)
            with self._store.receiving(first.size_bytes) as file:
                if not await receive(first, chunks, file):
                    return await self._put_by_reference(first, caller, uploader)
                await self._keep(first.network_id, file, first.digest, _guard_in(first), uploader)
        except ResourceError as error:
            raise RefusedError(str(error), code=NO_MEMORY) from None
        return vnode_pb2.BlobPutReply()

    async def _put_patch(
        self,
        first: vnode_pb2.BlobChunk,
        rest: AsyncIterator[vnode_pb2.BlobChunk],
        caller: Caller,
        uploader: str,
    ) -> vnode_pb2.BlobPutReply:
        if self._deltas is None or not self._guards.is_governed_by(first.base, caller):
            raise RefusedError("this peer takes no such patch: send the state", code=BAD_REQUEST)
        if first.size_bytes > PATCH_BYTES_MAX:
            raise RefusedError("the patch is too large: send the state", code=BAD_REQUEST)
        guard, patch = _guard_in(first), io.BytesIO()
        await receive(first, rest, patch)
        if not await asyncio.to_thread(self._deltas.is_on_disk, first.base.hex()):
            raise _lost("the patch's base is not here: send it")
        delta = StoredDelta(first.base.hex(), patch.getvalue())
        with refused_as(BAD_REQUEST, NotFoundError), refused_as(BAD_REQUEST, MalformedError):
            await self._merge(first.network_id, first.digest, delta, guard, uploader)
        return vnode_pb2.BlobPutReply()

    async def _put_by_reference(
        self, asked: vnode_pb2.BlobChunk, caller: Caller, uploader: str
    ) -> vnode_pb2.BlobPutReply:
        """Handles a Put without data: adds a network as an owner of a public state stored here.

        A governor may also name a dropped state, or with a guard a restricted one. Otherwise the
        state is fetched from `holders`, if the caller names any.
        """
        async with self._lock(asked.digest):
            if await self._has(asked.digest) and not self._guards.covers(asked.digest):
                self._needs.put(asked.network_id, asked.digest, self._swarm.now(), uploader)
                return vnode_pb2.BlobPutReply()
        lifts_guard = self._guards.covers(asked.digest) and not asked.HasField("guard")
        if (
            self._guards.is_governed_by(asked.digest, caller)
            and not lifts_guard
            and await self._reuse(asked.network_id, asked.digest, _guard_in(asked), uploader)
        ):
            return vnode_pb2.BlobPutReply()
        if not asked.holders:
            raise _lost("this state is not here: send it")
        holders = asked.holders[:HOLDERS_MAX]
        ref = common_pb2.BlobRef(digest=asked.digest, size_bytes=asked.size_bytes, holders=holders)
        if (guard := _guard_in(asked)) is None:
            await self.hold_for_caller(ref, asked.network_id, uploader)
        else:
            await self.hold(ref, asked.network_id, guard, uploader)
        if not await self._has(asked.digest):
            raise RefusedError("this disk has no room for the state", code=NO_MEMORY)
        return vnode_pb2.BlobPutReply()

    async def _room(self, request: vnode_pb2.RoomRequest, caller: Caller) -> vnode_pb2.RoomReply:
        if not self._is_trusted():
            raise RefusedError("this peer is no community's trusted node", code=NOT_GRANTED)
        available = self._needs.available_to(request.network_id, set(request.digests))
        return vnode_pb2.RoomReply(room_bytes=await self.room_bytes(available))

    async def _retain(
        self, request: vnode_pb2.RetainRequest, caller: Caller
    ) -> vnode_pb2.RetainReply:
        check_network_id(request.network_id)
        if self.check_claimant is None:
            raise RefusedError(
                "this peer cannot check who orchestrates the network", code=NOT_GRANTED
            )
        await self.check_claimant(request.network_id, caller.peer_id, request.claim)
        frozen = {ref.digest: None for ref in self.frozen_states(request.network_id).values()}
        named = [*request.digests, *frozen]
        spare = [digest for digest in request.spare if digest not in frozen]
        for digest in self._needs.retain(request.network_id, named, self._swarm.now(), spare):
            await self._delete(digest)
        return vnode_pb2.RetainReply()


def _guard_in(chunk: vnode_pb2.BlobChunk) -> common_pb2.Signed | None:
    """The manifest that restricts access to a blob, if any; verified."""
    if not chunk.HasField("guard"):
        return None
    open_manifest_of(chunk.network_id, chunk.guard)
    return chunk.guard


def _lost(detail: str) -> RefusedError:
    return RefusedError(detail, code=STATE_LOST)
