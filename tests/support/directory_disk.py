"""A simulated node's disk in a real directory, for tests that inspect or damage its files."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from p2pnet.base.keys import KeyPair
from p2pnet.hops.peers import Peers
from p2pnet.log.replication.replica_shell import LogReplicaService
from p2pnet.storage.blob_service import BlobService
from p2pnet.storage.blob_store import BlobStore
from p2pnet.storage.community_datasets import CommunityDatasets
from p2pnet.storage.dataset_service import DatasetService
from p2pnet.storage.delta_store import DeltaStore
from p2pnet.testing.nodes.disk import Disk
from p2pnet.testing.nodes.pnode import MEMORY_BYTES
from p2pnet.vnode.hosting.tenancy_shell import TenancyFiles


class DirectoryDisk(Disk):
    """Persistent storage in a real directory."""

    def __init__(self, path: Path, state_url: str = "") -> None:
        self._path, self._state_url = path, state_url
        self.guards, self.hosts = path / "guards", path / "hosts"
        self.blob_owners, self.release = path / "blob_owners", path / "release"

    def blobs(self) -> BlobStore:
        """See `Disk`."""
        return DeltaStore(self._path / "blobs", MEMORY_BYTES)

    @property
    def hosting(self) -> TenancyFiles | Path:
        """See `Disk`."""
        return self._path / "hosting"

    def log_replica(
        self, key: KeyPair, emit: Callable[..., None] | None = None
    ) -> LogReplicaService:
        """See `Disk`."""
        return LogReplicaService(key, self._path / "keeper", emit)

    def datasets(self, swarm: Peers, blobs: BlobService) -> DatasetService:
        """See `Disk`."""
        paths = self._path / "datasets", self._path / "dataset_statuses"
        return CommunityDatasets(swarm, blobs, *paths, state_url=self._state_url)
