"""Tracks which networks need which blobs, and therefore which may be deleted. Sans-I/O.

A blob may belong to several networks, because networks with the same initial weights share states.
Blobs found on disk at startup belong to their saved owners, or to none until a network references
them. Datasets own blobs in the same way as networks.
"""

from __future__ import annotations

from collections.abc import Collection, Container, Iterable, Mapping
from dataclasses import dataclass, field
from enum import IntEnum
from math import inf

# Grace period for a new blob, which a commit may be about to reference.
UNNAMED_KEPT_S = 60.0
# Uptime after which blobs found at startup, and not referenced since, are deleted. They are evicted
# earlier if space is short.
UNKNOWN_KEPT_S = 30 * 24 * 3600.0
SETTLING_S = 600.0  # but only after their networks have had time to come back
# How long after its last blob an interrupted upload can resume without resending.
UPLOAD_KEPT_S = 3600.0


class Need(IntEnum):
    """How much a network needs a blob."""

    UNKNOWN = -1  # not reported since this node started
    UNNAMED = 0  # a commit may be about to reference it
    SPARE = 1  # referenced by an earlier commit, which the owner may revert to
    NAMED = 2


@dataclass(frozen=True, slots=True)
class Owner:
    """A network's blobs; `uploader` is the peer that sent them, until it submits the network."""

    digests: tuple[bytes, ...]
    uploader: str = ""


@dataclass(slots=True)
class _Blob:
    since: float
    networks: dict[str, Need] = field(default_factory=dict)

    @property
    def is_unknown(self) -> bool:
        """Whether no network has reported needing it since startup."""
        return all(need is Need.UNKNOWN for need in self.networks.values())

    def note(self, network_id: str, need: Need) -> None:
        """Adds an owner, without overriding a need that it has reported since startup."""
        if self.networks.get(network_id, Need.UNKNOWN) is Need.UNKNOWN:
            self.networks[network_id] = need

    def is_evictable(self, now: float) -> bool:
        """Whether it may be evicted when space is short."""
        needs = self.networks.values()
        if Need.NAMED in needs:
            return False
        return self.since < now - UNNAMED_KEPT_S or set(needs) == {Need.SPARE}


class BlobRetention:
    """The ownership of the blobs on this disk. Times are in seconds on the node's clock.

    Args:
        found: the digests of the blobs on disk at startup, with their write times.
        now: the time of startup.

    Attributes:
        own_release: the network that answers this node's user, or "". It is never evicted.
    """

    def __init__(self, found: Mapping[bytes, float], now: float) -> None:
        self._began = now
        self.own_release = ""
        self._blobs = {digest: _Blob(since) for digest, since in found.items()}
        self._uploads: dict[str, tuple[str, float]] = {}  # by network: uploader, time of last blob
        self._pinned: dict[str, dict[bytes, None]] = {}  # by network

    def __contains__(self, digest: bytes) -> bool:
        return digest in self._blobs

    def put(self, network_id: str, digest: bytes, now: float, uploader: str = "") -> None:
        """Records that a blob was stored for a network; for `uploader` see `Owner`."""
        if not uploader:
            self.submitted(network_id)
        elif network_id in self._uploads:
            self._uploads[network_id] = self._uploads[network_id][0], now
        elif not any(network_id in blob.networks for blob in self._blobs.values()):
            self._uploads[network_id] = uploader, now
        blob = self._blobs.setdefault(digest, _Blob(now))
        blob.since = now
        blob.note(network_id, Need.UNNAMED)
        for pinning, digests in self._pinned.items():
            if digest in digests:
                blob.networks.setdefault(pinning, Need.UNNAMED)

    def pin(
        self, network_id: str, digests: Iterable[bytes], spared: Container[bytes] = ()
    ) -> list[bytes]:
        """Replaces the blobs that a network needs besides its commits'; returns those to delete."""
        before, pinned = self._pinned.pop(network_id, {}), dict.fromkeys(digests)
        if pinned:
            self._pinned[network_id] = pinned
        for digest in pinned:
            if (blob := self._blobs.get(digest)) is not None:
                need = Need.UNKNOWN if blob.is_unknown else Need.UNNAMED
                blob.networks.setdefault(network_id, need)
        return [
            digest for digest in before if digest not in spared and self.release(network_id, digest)
        ]

    def _is_pinned(self, digest: bytes) -> bool:
        is_own = bool(self.own_release) and self.own_release in self._blobs[digest].networks
        return is_own or any(digest in digests for digests in self._pinned.values())

    def adopt(self, network_id: str, digest: bytes, *, is_holder: bool = False) -> None:
        """Records that a network uses a stored blob; `is_holder`: it relies on this copy."""
        if digest in self._blobs:
            self.submitted(network_id)
            self._blobs[digest].note(network_id, Need.NAMED if is_holder else Need.UNKNOWN)

    def require(self, network_id: str, digest: bytes) -> None:
        """Records that a network needs a stored blob for as long as it is open."""
        if digest in self._blobs:
            self._blobs[digest].networks[network_id] = Need.NAMED

    def retain(
        self,
        network_id: str,
        digests: Collection[bytes],
        now: float,
        spare: Collection[bytes] = (),
    ) -> list[bytes]:
        """Sets which blobs a network's commits reference; returns the blobs to delete.

        `spare` is the subset of `digests` that may be evicted when space is short.
        """
        self.submitted(network_id)
        named = dict.fromkeys(digests, Need.NAMED) | dict.fromkeys(spare, Need.SPARE)
        for digest, need in named.items():
            if digest in self._blobs:
                self._blobs[digest].networks[network_id] = need
        gone, pinned = [], self._pinned.get(network_id, {})
        for digest, blob in self._blobs.items():
            if network_id in blob.networks and digest not in named:
                blob.networks[network_id] = Need.UNNAMED
                if blob.since < now - UNNAMED_KEPT_S and digest not in pinned:
                    del blob.networks[network_id]
                    if not blob.networks:
                        gone.append(digest)
            elif blob.is_unknown and self._began < now - UNKNOWN_KEPT_S:
                gone += () if self._is_pinned(digest) else (digest,)
        for digest in gone:
            del self._blobs[digest]
        return gone

    def release(self, network_id: str, digest: bytes) -> bool:
        """Releases a blob that no commit of the network references; True if it can be deleted."""
        blob = self._blobs.get(digest)
        if blob is None or blob.networks.get(network_id) != Need.UNNAMED:
            return False
        if digest in self._pinned.get(network_id, ()):
            return False
        del blob.networks[network_id]
        if blob.networks:
            return False
        del self._blobs[digest]
        return True

    def least_needed(self, now: float, network_id: str) -> bytes | None:
        """Removes and returns the blob to evict for a network's new one; None if all are needed.

        An upload never evicts its own blobs, however long it takes.
        """
        upload = network_id if network_id in self._uploads else None
        least = [
            (max((Need.UNNAMED, *blob.networks.values())), blob.since, digest)
            for digest, blob in self._blobs.items()
            if blob.is_evictable(now)
            and upload not in blob.networks
            and not self._is_pinned(digest)
            and (not blob.is_unknown or now >= self._began + SETTLING_S)
        ]
        if not least:
            return None
        _, _, digest = min(least)
        del self._blobs[digest]
        return digest

    def available_to(self, network_id: str, shared: Container[bytes]) -> list[bytes]:
        """The blobs that are a network's own, or `shared` with it, or would be evicted for it."""
        return [
            digest
            for digest, blob in self._blobs.items()
            if network_id in blob.networks
            or digest in shared
            or (blob.is_evictable(inf) and not blob.is_unknown and not self._is_pinned(digest))
        ]

    # Owners

    def owners(self) -> dict[str, Owner]:
        """The networks that have blobs here."""
        digests: dict[str, list[bytes]] = {}
        for digest, blob in self._blobs.items():
            for network_id in blob.networks:
                digests.setdefault(network_id, []).append(digest)
        uploaders = {network_id: peer for network_id, (peer, _) in self._uploads.items()}
        return {
            name: Owner(tuple(blobs), uploaders.get(name, "")) for name, blobs in digests.items()
        }

    def recall(self, owners: Mapping[str, Owner]) -> None:
        """Restores the `owners` saved before a restart. Uploads get a full grace period again."""
        for network_id, owner in owners.items():
            for digest in owner.digests:
                self.adopt(network_id, digest)
            if owner.uploader:
                self._uploads[network_id] = owner.uploader, self._began

    def owners_of(self, digest: bytes) -> list[str]:
        """The networks and datasets for which a blob is stored."""
        return list(self._blobs[digest].networks) if digest in self._blobs else []

    def without_owner(self) -> list[bytes]:
        """The blobs with no known owner, such as those stored by an earlier version."""
        return [digest for digest, blob in self._blobs.items() if not blob.networks]

    def forget_without_owner(self) -> list[bytes]:
        """Removes the blobs with no known owner, and returns them for deletion."""
        gone = self.without_owner()
        for digest in gone:
            del self._blobs[digest]
        return gone

    def forget(self, network_ids: Iterable[str]) -> list[bytes]:
        """Removes closed networks; returns the blobs that no other network owns, for deletion."""
        gone = []
        for network_id in network_ids:
            self._uploads.pop(network_id, None)
            self._pinned.pop(network_id, None)
            for digest, blob in self._blobs.items():
                if blob.networks.pop(network_id, None) is not None and not blob.networks:
                    gone.append(digest)
        for digest in gone:
            del self._blobs[digest]
        return gone

    # Uploads

    def submitted(self, network_id: str) -> None:
        """Records that a network exists, so its blobs are no longer a provisional upload."""
        self._uploads.pop(network_id, None)

    def withdraw(self, network_id: str, peer_id: str) -> None:
        """Abandons an upload immediately, if `peer_id` is its uploader."""
        if network_id in self._uploads and self._uploads[network_id][0] == peer_id:
            self._uploads[network_id] = peer_id, -inf

    def abandoned(self, now: float) -> list[str]:
        """The networks whose uploads were withdrawn or have timed out."""
        return [name for name, (_, at) in self._uploads.items() if at < now - UPLOAD_KEPT_S]
