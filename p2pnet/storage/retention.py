"""Tracks which networks need which blobs, and so which may be deleted. No I/O.

A blob may belong to several networks: those with the same initial weights share states. Blobs
found on disk at the start belong to the networks that they were saved with, or to none until one
names them. Datasets own blobs as networks do.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from enum import IntEnum
from math import inf

# A commit may be about to name a new blob.
UNNAMED_KEPT_S = 60.0
# So long a node runs before it deletes what it found at its start and nobody has named since. If
# space is short, that goes earlier.
UNKNOWN_KEPT_S = 30 * 24 * 3600.0
SETTLING_S = 600.0  # but not before its networks had time to come back after the start
# So long after its last blob an interrupted upload can be resumed without sending them again.
UPLOAD_KEPT_S = 3600.0


class Need(IntEnum):
    """What a network needs a blob for."""

    UNKNOWN = -1  # it has not said since this node's start
    UNNAMED = 0  # perhaps a commit is about to name it
    SPARE = 1  # an earlier commit names it, to which the owner may want to return
    NAMED = 2


@dataclass(frozen=True, slots=True)
class Owner:
    """The blobs of a network; `uploader`: the peer that has sent them and has yet to submit it."""

    digests: tuple[bytes, ...]
    uploader: str = ""


@dataclass(slots=True)
class _Blob:
    since: float
    networks: dict[str, Need] = field(default_factory=dict)

    @property
    def is_unknown(self) -> bool:
        """Whether no network has said since the start that it needs it."""
        return all(need is Need.UNKNOWN for need in self.networks.values())

    def note(self, network_id: str, need: Need) -> None:
        """Adds an owner; what a network has said since the start stays."""
        if self.networks.get(network_id, Need.UNKNOWN) is Need.UNKNOWN:
            self.networks[network_id] = need

    def may_go(self, now: float) -> bool:
        """Whether it may be deleted if space is short."""
        needs = self.networks.values()
        if Need.NAMED in needs:
            return False
        return self.since < now - UNNAMED_KEPT_S or set(needs) == {Need.SPARE}


class BlobRetention:
    """The blobs on this disk. Times in seconds of the node's clock.

    Args:
        found: digests of the blobs on disk at the start, with their times.
        now: when that is.
    """

    def __init__(self, found: Mapping[bytes, float], now: float) -> None:
        self._began = now
        self._blobs = {digest: _Blob(since) for digest, since in found.items()}
        self._uploads: dict[str, tuple[str, float]] = {}  # by network: uploader, time of last blob

    def __contains__(self, digest: bytes) -> bool:
        return digest in self._blobs

    def put(self, network_id: str, digest: bytes, now: float, uploader: str = "") -> None:
        """Notes that a blob was stored for a network; `uploader`: see `Owner`."""
        if not uploader:
            self.submitted(network_id)
        elif network_id in self._uploads:
            self._uploads[network_id] = self._uploads[network_id][0], now
        elif not any(network_id in blob.networks for blob in self._blobs.values()):
            self._uploads[network_id] = uploader, now
        blob = self._blobs.setdefault(digest, _Blob(now))
        blob.since = now
        blob.note(network_id, Need.UNNAMED)

    def adopt(self, network_id: str, digest: bytes, *, is_holder: bool = False) -> None:
        """Notes that a network uses a blob, if it is here; `is_holder`: it relies on this copy."""
        if digest in self._blobs:
            self.submitted(network_id)
            self._blobs[digest].note(network_id, Need.NAMED if is_holder else Need.UNKNOWN)

    def retain(
        self,
        network_id: str,
        digests: Collection[bytes],
        now: float,
        spare: Collection[bytes] = (),
    ) -> list[bytes]:
        """Sets which blobs a network's commits name; returns the blobs to delete.

        `spare`: those of `digests` that may go if space is short.
        """
        self.submitted(network_id)
        named = dict.fromkeys(digests, Need.NAMED) | dict.fromkeys(spare, Need.SPARE)
        for digest, need in named.items():
            if digest in self._blobs:
                self._blobs[digest].networks[network_id] = need
        gone = []
        for digest, blob in self._blobs.items():
            if network_id in blob.networks and digest not in named:
                blob.networks[network_id] = Need.UNNAMED
                if blob.since < now - UNNAMED_KEPT_S:
                    del blob.networks[network_id]
                    if not blob.networks:
                        gone.append(digest)
            elif blob.is_unknown and self._began < now - UNKNOWN_KEPT_S:
                gone.append(digest)
        for digest in gone:
            del self._blobs[digest]
        return gone

    def release(self, network_id: str, digest: bytes) -> bool:
        """Gives up a blob that no commit of the network names; returns whether to delete it."""
        blob = self._blobs.get(digest)
        if blob is None or blob.networks.get(network_id) != Need.UNNAMED:
            return False
        del blob.networks[network_id]
        if blob.networks:
            return False
        del self._blobs[digest]
        return True

    def least_needed(self, now: float, network_id: str) -> bytes | None:
        """Removes and returns the blob to delete first for one of a network; None: all are needed.

        An upload never displaces its own blobs, however long it takes.
        """
        upload = network_id if network_id in self._uploads else None
        least = [
            (max((Need.UNNAMED, *blob.networks.values())), blob.since, digest)
            for digest, blob in self._blobs.items()
            if blob.may_go(now)
            and upload not in blob.networks
            and (not blob.is_unknown or now >= self._began + SETTLING_S)
        ]
        if not least:
            return None
        _, _, digest = min(least)
        del self._blobs[digest]
        return digest

    # Owners

    def owners(self) -> dict[str, Owner]:
        """The networks that have blobs here."""
        digests: dict[str, list[bytes]] = {}
        for digest, blob in self._blobs.items():
            for network_id in blob.networks:
                digests.setdefault(network_id, []).append(digest)
        uploaders = {network_id: peer for network_id, (peer, _) in self._uploads.items()}
        return {name: Owner(tuple(its), uploaders.get(name, "")) for name, its in digests.items()}

    def recall(self, owners: Mapping[str, Owner]) -> None:
        """Takes the `owners` of an earlier run. Uploads get their full time again."""
        for network_id, owner in owners.items():
            for digest in owner.digests:
                self.adopt(network_id, digest)
            if owner.uploader:
                self._uploads[network_id] = owner.uploader, self._began

    def without_owner(self) -> list[bytes]:
        """The blobs of unknown networks, as those that an earlier version has stored."""
        return [digest for digest, blob in self._blobs.items() if not blob.networks]

    def forget(self, network_ids: Iterable[str]) -> list[bytes]:
        """Networks have ended; returns the blobs to delete, which no other one has."""
        gone = []
        for network_id in network_ids:
            self._uploads.pop(network_id, None)
            for digest, blob in self._blobs.items():
                if blob.networks.pop(network_id, None) is not None and not blob.networks:
                    gone.append(digest)
        for digest in gone:
            del self._blobs[digest]
        return gone

    # Uploads

    def submitted(self, network_id: str) -> None:
        """A network is known to exist, so its blobs are no longer those of an upload."""
        self._uploads.pop(network_id, None)

    def withdraw(self, network_id: str, peer_id: str) -> None:
        """Gives an upload up at once, if this peer is its uploader."""
        if network_id in self._uploads and self._uploads[network_id][0] == peer_id:
            self._uploads[network_id] = peer_id, -inf

    def abandoned(self, now: float) -> list[str]:
        """The networks whose uploads were withdrawn, or have stopped long ago."""
        return [name for name, (_, at) in self._uploads.items() if at < now - UPLOAD_KEPT_S]
