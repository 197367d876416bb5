"""A simulated node's disk: the production stores, with their files in memory."""

from __future__ import annotations

import io
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Any

from p2pnet.base.keys import KeyPair
from p2pnet.errors import NotFoundError
from p2pnet.hops.peers import Peers
from p2pnet.log.replication.replica import Forget, LogReplica, Persist
from p2pnet.log.replication.replica_shell import LogReplicaService
from p2pnet.storage.background_fetch import BackgroundFetcher
from p2pnet.storage.blob_service import BlobService
from p2pnet.storage.blob_store import BLOBS_BYTES_MAX, RESUMED_BYTES, BlobStore, NoRoomError
from p2pnet.storage.chunk_file import chunk_digests
from p2pnet.storage.community_datasets import CommunityDatasets
from p2pnet.storage.dataset_service import DatasetService
from p2pnet.testing.environment.event_loop import running
from p2pnet.v1 import common_pb2
from p2pnet.v1.data_pb2 import StoreStatesRequest
from p2pnet.vnode.hosting.tenancy_events import Persist as PersistTenancy
from p2pnet.vnode.hosting.tenancy_shell import TenancyFiles


class Disk:
    """A node's persistent storage, in memory. `files` survives restarts."""

    guards: Path | None = None
    hosts: Path | None = None
    release: Path | None = None
    blob_owners: Path | None = None

    def __init__(self, files: dict[str, Any]) -> None:
        self._files = files

    def blobs(self) -> BlobStore:
        return _Blobs(self._files.setdefault("blobs", {}), self._files.setdefault("downloads", {}))

    @property
    def hosting(self) -> TenancyFiles | Path:
        """The storage for hosted networks' metadata."""
        return _Tenancy(self._files.setdefault("hosting", {}))

    def log_replica(
        self, key: KeyPair, emit: Callable[..., None] | None = None
    ) -> LogReplicaService:
        return _LogReplica(key, self._files.setdefault("logs", {}), emit)

    def datasets(self, swarm: Peers, blobs: BlobService) -> DatasetService:
        """Opens the dataset store."""
        fetcher = _BackgroundFetcher(swarm, blobs, self._files.setdefault("promised", {}))
        return _Datasets(swarm, blobs, self._files.setdefault("datasets", {}), fetcher)


class _Blobs(BlobStore):
    def __init__(self, blobs: dict[str, bytes], downloads: dict[str, io.BytesIO]) -> None:
        self._blobs, self._downloads = blobs, downloads
        self.bytes_max = BLOBS_BYTES_MAX

    def used_bytes(self) -> int:
        return sum(map(len, self._blobs.values()))

    def room_bytes(self, without: Collection[str]) -> int:
        return max(0, self.bytes_max - self.used_bytes() + sum(map(self.size_of, without)))

    def put(self, data: bytes, digest: str = "") -> str:
        if digest not in self._blobs and self.used_bytes() + len(data) > self.bytes_max:
            raise NoRoomError("the quota has no room for a state")
        self._blobs[digest] = data
        return digest

    def get(self, digest: str) -> bytes:
        if digest not in self._blobs:
            raise NotFoundError(f"the state {digest[:12]}… is not here")
        return self._blobs[digest]

    def open(self, digest: str) -> IO[bytes]:
        return io.BytesIO(self.get(digest))

    open_unverified = open

    def chunk_digests(self, digest: str) -> list[bytes]:
        return chunk_digests(self.open(digest))[1]

    @contextmanager
    def receiving(self, size_bytes: int, digest: str = "") -> Iterator[IO[bytes]]:
        file = self._downloads.pop(digest, None) or io.BytesIO()
        try:
            yield file
        except BaseException:  # also when the process is killed
            if digest and size_bytes * running().machine.world.blob_scale > RESUMED_BYTES:
                self._downloads[digest] = file
            raise

    def has(self, digest: str) -> bool:
        return digest in self._blobs

    def size_of(self, digest: str) -> int:
        return len(self._blobs.get(digest, b""))

    def drop(self, digest: str) -> None:
        self._blobs.pop(digest, None)

    def written_at(self) -> dict[str, float]:
        return dict.fromkeys(self._blobs, 0.0)

    def tidy(self) -> None:
        pass


class _Tenancy(TenancyFiles):
    def __init__(self, files: dict[str, bytes]) -> None:
        self._files = files

    def read_all(self) -> dict[str, bytes]:
        return dict(sorted(self._files.items()))

    def write(self, effect: PersistTenancy) -> None:
        if effect.data is None:
            self._files.pop(effect.network_id, None)
        else:
            self._files[effect.network_id] = effect.data


class _BackgroundFetcher(BackgroundFetcher):
    def __init__(self, swarm: Peers, blobs: BlobService, files: dict[str, bytes]) -> None:
        super().__init__(swarm, blobs, Path("/nonexistent"), enabled=True)
        self._files = files

    def start(self) -> None:
        for _, data in sorted(self._files.items()):
            self._fetch_later(StoreStatesRequest.FromString(data))

    def _write(self, request: StoreStatesRequest) -> None:
        self._files[request.network_id] = request.SerializeToString(deterministic=True)

    def _unlink(self, network_id: str) -> None:
        self._files.pop(network_id, None)


class _Datasets(CommunityDatasets):
    def __init__(
        self, swarm: Peers, blobs: BlobService, files: dict[str, bytes], fetcher: BackgroundFetcher
    ) -> None:
        super().__init__(swarm, blobs, Path("/nonexistent"))
        self._states = fetcher
        self._files = files
        for name, data in sorted(files.items()):
            self._recall(name, lambda data=data: data)  # type: ignore[misc]

    def _write(self, name: str, signed: common_pb2.Signed) -> None:
        self._files[name] = signed.SerializeToString(deterministic=True)

    def _unlink(self, name: str) -> None:
        self._files.pop(name, None)


class _LogReplica(LogReplicaService):
    def __init__(
        self,
        key: KeyPair,
        files: dict[tuple[str, int], bytes],
        emit: Callable[..., None] | None,
    ) -> None:
        super().__init__(key, Path("/nonexistent"), emit)
        self._core = LogReplica.load(key, files)
        self._files = files

    def _write(self, kept: Sequence[Persist | Forget]) -> None:
        for effect in kept:
            if isinstance(effect, Persist):
                self._files[effect.network_id, effect.slot] = effect.data
            else:
                for name in [name for name in self._files if effect.covers(*name)]:
                    del self._files[name]
