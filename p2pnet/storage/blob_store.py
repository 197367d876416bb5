"""Content-addressed storage for states: one file per blob, named by its SHA-256.

Writes are atomic: a blob is written to a temporary file, synced, and then renamed. Later disk
corruption is detected when it is read. Nothing is cached in memory, so several processes can share
a directory.

All methods block: call them from a worker thread.
"""

from __future__ import annotations

import errno
import hashlib
import logging
import os
import re
import tempfile
import threading
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Protocol

from p2pnet.base.datadir import sync_folder
from p2pnet.base.units import format_size
from p2pnet.errors import MalformedError, NotFoundError, ResourceError
from p2pnet.net.object_store import Bucket, check_bucket_url, open_bucket, path_of

logger = logging.getLogger(__name__)

_DIGEST = re.compile(r"[0-9a-f]{64}")
_TEMPORARY = ".put-"
_DISK_FULL = (errno.ENOSPC, errno.EDQUOT)
AS_NEW_S = 900.0  # an older object is rewritten, because cleanup may be about to delete it
_WRITERS_MAX = 8  # assumed number of equally busy processes that share a directory


class NoRoomError(ResourceError):
    """The disk or the quota is full."""


class BlobStore:
    """A directory of blobs, created if it is missing. Digests are 64 lower-case hex digits.

    Args:
        bytes_max: the quota for all blobs together.

    Raises:
        ResourceError: the directory cannot be created.
    """

    def __init__(self, path: Path, bytes_max: int) -> None:
        self.path = path
        self.bytes_max = bytes_max
        self._lock = threading.Lock()  # one writer at a time, to enforce the quota
        self._free_bytes = 0  # left in the quota at the last count
        self._written_bytes = 0  # since then
        try:
            path.mkdir(mode=0o700, parents=True, exist_ok=True)
        except OSError as error:
            raise ResourceError(f"cannot store states in {path}: {error.strerror}") from error

    def put(self, data: bytes, digest: str = "") -> str:
        """Stores a blob and returns its digest; an existing one is not written again.

        `digest` may be given if the caller has just computed it.

        Raises:
            NoRoomError: the disk or the quota is full; no partial file remains.
            ResourceError: it is larger than the quota, or cannot be written.
        """
        digest = digest or hashlib.sha256(data).hexdigest()
        with self._lock:
            if self._is_intact(digest, data):
                with suppress(OSError):  # touch it, so that cleanup does not delete it now
                    os.utime(self.path / digest)
                return digest
            self._check_room(len(data))
            try:
                self._write(self.path / digest, data)
            except OSError as error:
                kind = NoRoomError if error.errno in _DISK_FULL else ResourceError
                raise kind(
                    f"a state of {format_size(len(data))} cannot be written to {self.path}: "
                    f"{error.strerror}"
                ) from error
        return digest

    def get(self, digest: str) -> bytes:
        """A blob, verified by its digest; a damaged one is deleted.

        Raises:
            NotFoundError: it is missing or damaged.
            ResourceError: it cannot be read.
        """
        path = self._file(digest)
        try:
            data = path.read_bytes()
        except FileNotFoundError:
            raise NotFoundError(f"the state {digest[:12]}… is not in {self.path}") from None
        except OSError as error:
            raise ResourceError(f"{path} cannot be read: {error.strerror}") from error
        if hashlib.sha256(data).hexdigest() != digest:
            logger.warning("%s is damaged, and is deleted", path)
            path.unlink(missing_ok=True)
            raise NotFoundError(f"the state {digest[:12]}… in {self.path} is damaged")
        return data

    def has(self, digest: str) -> bool:
        """Whether a blob exists; only `get` detects corruption."""
        return self._file(digest).is_file()

    def drop(self, digest: str) -> None:
        """Deletes a blob if it exists."""
        self._file(digest).unlink(missing_ok=True)

    def written_at(self) -> dict[str, float]:
        """When each blob was written, by digest; seconds since 1970."""
        return {name: stat.st_mtime for name, stat in self._files() if _DIGEST.fullmatch(name)}

    def tidy(self) -> None:
        """Deletes partial files left by a crash. Only if no other process uses the directory."""
        with self._lock:
            for name in sorted(os.listdir(self.path)):
                if name.startswith(_TEMPORARY):
                    (self.path / name).unlink(missing_ok=True)

    def used_bytes(self) -> int:
        """The size of all blobs together."""
        return sum(stat.st_size for _, stat in self._files())

    def _files(self) -> Iterator[tuple[str, os.stat_result]]:
        with os.scandir(self.path) as entries:
            for entry in entries:
                with suppress(FileNotFoundError):  # just deleted
                    yield entry.name, entry.stat()

    def _check_room(self, size_bytes: int) -> None:
        """Raises an error if the quota is full.

        A directory may hold the states of every commit since training began, so it is recounted
        only when the quota could have filled up since the last count.
        """
        if _WRITERS_MAX * (self._written_bytes + size_bytes) > self._free_bytes:
            used_bytes = self.used_bytes()
            self._free_bytes, self._written_bytes = self.bytes_max - used_bytes, 0
            if size_bytes > self._free_bytes:
                kind = NoRoomError if size_bytes <= self.bytes_max else ResourceError
                raise kind(
                    f"no space for a state of {format_size(size_bytes)} in {self.path}: "
                    f"{format_size(used_bytes)} of {format_size(self.bytes_max)} are used"
                )
        self._written_bytes += size_bytes

    def _file(self, digest: str) -> Path:
        return self.path / _check_digest(digest)

    def _is_intact(self, digest: str, data: bytes) -> bool:
        try:
            return self._file(digest).read_bytes() == data
        except OSError:
            return False

    def _write(self, path: Path, data: bytes) -> None:
        handle, temporary = tempfile.mkstemp(prefix=_TEMPORARY, dir=self.path)
        try:
            with os.fdopen(handle, "wb") as file:
                file.write(data)
                file.flush()
                os.fsync(file.fileno())
            os.replace(temporary, path)
        except BaseException:
            Path(temporary).unlink(missing_ok=True)
            raise
        sync_folder(self.path)


class StateStore(Protocol):
    """Storage for states that all hosts of a network can reach. Methods block."""

    def put(self, data: bytes, digest: str = "") -> str:
        """Stores a blob and returns its digest; raises ResourceError."""

    def get(self, digest: str) -> bytes:
        """A blob, verified by its digest; raises NotFoundError, ResourceError."""

    def written_at(self) -> dict[str, float]:
        """When each blob was last put, by digest; seconds since 1970. Raises ResourceError."""

    def drop(self, digest: str) -> None:
        """Deletes a blob if it exists; raises ResourceError."""


class BlobsInBucket:
    """States in an object store, under `states/`."""

    def __init__(self, bucket: Bucket, bytes_max: int) -> None:
        self._bucket = bucket
        self._bytes_max = bytes_max

    def put(self, data: bytes, digest: str = "") -> str:
        """Stores a blob; an existing one is uploaded again only if it is old."""
        digest = digest or hashlib.sha256(data).hexdigest()
        key = f"states/{_check_digest(digest)}"
        if not self._bucket.has(key, len(data), AS_NEW_S):
            self._bucket.put(key, data)
        return digest

    def written_at(self) -> dict[str, float]:
        """The modification time of each blob, by digest."""
        found = self._bucket.written_at("states")
        return {key.rpartition("/")[2]: at for key, at in found.items()}

    def drop(self, digest: str) -> None:
        """Deletes a blob if it exists."""
        self._bucket.delete(f"states/{_check_digest(digest)}")

    def get(self, digest: str) -> bytes:
        """Downloads a blob and verifies its digest."""
        data = self._bucket.get(f"states/{_check_digest(digest)}", self._bytes_max)
        if data is None:
            raise NotFoundError(f"the state {digest[:12]}… is not in {self._bucket.url}")
        if hashlib.sha256(data).hexdigest() != digest:
            raise NotFoundError(f"the state {digest[:12]}… in {self._bucket.url} is damaged")
        return data


def open_state(url: str, bytes_max: int) -> StateStore:
    """The store for `join --state URL`: a directory or bucket that all hosts can reach.

    Raises:
        UsageError: the URL is invalid.
        ResourceError: the directory cannot be created.
    """
    if url.startswith("s3://"):
        return BlobsInBucket(open_bucket(url), bytes_max)
    return BlobStore(path_of(url), bytes_max)


def check_state(url: str) -> None:
    """Raises UsageError for an invalid URL. Does not access the store."""
    if url.startswith("s3://"):
        check_bucket_url(url)
    else:
        path_of(url)


def store_exists(url: str) -> bool:
    """Whether the store's directory exists on this machine; always True for a bucket.

    Creates nothing. Raises UsageError as `check_state`.
    """
    check_state(url)
    return url.startswith("s3://") or path_of(url).is_dir()


def _check_digest(digest: str) -> str:
    if not _DIGEST.fullmatch(digest):  # also prevents paths outside the directory
        raise MalformedError(f"{digest[:80]!r} is not a SHA-256 in hex")
    return digest
