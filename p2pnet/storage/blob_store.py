"""Content-addressed storage for states: one file per blob, named by its SHA-256.

Writes are atomic: a blob is written to a temporary file, synced, and then renamed. Later disk
corruption is detected when it is read. Nothing is cached in memory, so several processes can share
a directory.

All methods block: call them from a worker thread.
"""

from __future__ import annotations

import errno
import hashlib
import io
import logging
import os
import re
import shutil
import tempfile
import threading
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import IO, Protocol

from p2pnet.base.datadir import open_locked
from p2pnet.base.units import format_size
from p2pnet.errors import MalformedError, NotFoundError, ResourceError, file_errors
from p2pnet.net.object_store import Bucket, check_bucket_url, open_bucket, path_of
from p2pnet.platforms import files
from p2pnet.storage.chunk_file import chunk_digests
from p2pnet.storage.transfers import LARGE_BYTES, digest_of_file

logger = logging.getLogger(__name__)

BLOBS_BYTES_MAX = 64 << 30  # on this disk; also the limit of a shared directory
_DIGEST = re.compile(r"[0-9a-f]{64}")
_TEMPORARY = ".put-"
_DOWNLOAD = re.compile(re.escape(_TEMPORARY) + _DIGEST.pattern)  # one that can be resumed
RESUMED_BYTES = 4 << 20  # a smaller download stays in memory, and a restart repeats it
DOWNLOADS_KEPT_S = 7 * 86400.0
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
        with file_errors(f"cannot store states in {path}"):
            path.mkdir(mode=0o700, parents=True, exist_ok=True)

    def put(self, data: bytes, digest: str = "") -> str:
        """Stores a blob and returns its digest; an existing one is not written again.

        `digest` may be given if the caller has just computed it.

        Raises:
            NoRoomError: the disk or the quota is full; no partial file remains.
            ResourceError: it is larger than the quota, or cannot be written.
        """
        digest = digest or hashlib.sha256(data).hexdigest()
        self._put(digest, len(data), partial(self._write, data))
        return digest

    @contextmanager
    def receiving(self, size_bytes: int, digest: str = "") -> Iterator[IO[bytes]]:
        """A temporary file for an incoming blob; in memory if it is small, or the disk is full.

        With a `digest`, the file outlasts a failed download or a crash, and the next one gets it.
        """
        file, resumes = None, _DIGEST.fullmatch(digest) is not None
        least_bytes = min(LARGE_BYTES, RESUMED_BYTES) if resumes else LARGE_BYTES
        with suppress(OSError):
            if least_bytes < size_bytes < shutil.disk_usage(self.path).free:
                file = open_locked(self.path / f"{_TEMPORARY}{digest}") if resumes else None
                resumes = file is not None  # not if another download is using it
                file = file or open_locked(self.path / f"{_TEMPORARY}{os.urandom(8).hex()}")
        if file is None:
            yield io.BytesIO()
            return
        keep = False
        try:
            yield file
        except BaseException as error:
            keep = resumes and not isinstance(error, ResourceError)
            raise
        finally:
            with suppress(OSError), file:
                stat = os.fstat(file.fileno())
                # Once it is stored, the name may be that of another download.
                if not (keep and stat.st_size) and os.path.samestat(stat, os.stat(file.name)):
                    os.unlink(file.name)
            with suppress(OSError):
                self._drop_downloads(self.bytes_max - self.used_bytes())

    def _drop_downloads(self, room_bytes: int) -> None:
        """Deletes the interrupted downloads that are stale, and the oldest of those beyond room."""
        found = [(stat, name) for name, stat in self._files() if _DOWNLOAD.fullmatch(name)]
        for stat, name in sorted(found, key=lambda each: -each[0].st_mtime):
            if stat.st_size <= room_bytes and time.time() - stat.st_mtime < DOWNLOADS_KEPT_S:
                room_bytes -= stat.st_size
            elif file := open_locked(self.path / name):
                with file:
                    os.unlink(file.name)

    def put_received(self, file: IO[bytes], digest: str) -> None:
        """Like `put`, for a file of `receiving` whose digest is verified."""
        if isinstance(file, io.BytesIO):
            self.put(file.getvalue(), digest)
        else:
            self._put(digest, file.seek(0, os.SEEK_END), partial(self._rename, file))

    def _put(self, digest: str, size_bytes: int, write: Callable[[Path], None]) -> None:
        with self._lock:
            if self._is_intact(digest):
                with suppress(OSError):  # touch it, so that cleanup does not delete it now
                    os.utime(self.path / digest)
                return
            self._check_room(size_bytes)
            try:
                write(self.path / digest)
            except OSError as error:
                kind = NoRoomError if error.errno in _DISK_FULL else ResourceError
                raise kind(
                    f"a state of {format_size(size_bytes)} cannot be written to {self.path}: "
                    f"{error.strerror}"
                ) from error

    def get(self, digest: str) -> bytes:
        """A blob, verified by its digest; a damaged one is deleted.

        Raises:
            NotFoundError: it is missing or damaged.
            ResourceError: it cannot be read.
        """
        with self._reading(digest), self.open_unverified(digest) as file:
            data = file.read()
        if hashlib.sha256(data).hexdigest() != digest:
            raise self._damaged(digest)
        return data

    def open(self, digest: str) -> IO[bytes]:
        """Like `get`, but returns the open file, so that the blob is never in memory whole."""
        with self._reading(digest), ExitStack() as stack:
            file = stack.enter_context(self.open_unverified(digest))
            if digest_of_file(file).hex() != digest:
                raise self._damaged(digest)
            stack.pop_all()
        return file

    def open_unverified(self, digest: str) -> IO[bytes]:
        """Like `open`, without the pass over the whole blob."""
        with self._reading(digest) as path:
            return files.open_shared(path)

    def chunk_digests(self, digest: str) -> list[bytes]:
        """The SHA-256 of each chunk of a blob. Verifies it and raises like `get`."""
        with self._reading(digest), self.open_unverified(digest) as file:
            whole, each = chunk_digests(file)
        if whole.hex() != digest:
            raise self._damaged(digest)
        return each

    @contextmanager
    def _reading(self, digest: str) -> Iterator[Path]:
        path = self._file(digest)
        try:
            yield path
        except FileNotFoundError:
            raise NotFoundError(f"the state {digest[:12]}… is not in {self.path}") from None
        except OSError as error:
            raise ResourceError(f"{path} cannot be read: {error.strerror}") from error

    def _damaged(self, digest: str) -> NotFoundError:
        logger.warning("%s is damaged, and is deleted", self._file(digest))
        files.delete(self._file(digest))
        return NotFoundError(f"the state {digest[:12]}… in {self.path} is damaged")

    def has(self, digest: str) -> bool:
        """Whether a blob exists; only `get` detects corruption."""
        return self._file(digest).is_file()

    def size_of(self, digest: str) -> int:
        """A blob's size in bytes; 0 if it does not exist."""
        try:
            return self._file(digest).stat().st_size
        except OSError:
            return 0

    def drop(self, digest: str) -> None:
        """Deletes a blob if it exists."""
        files.delete(self._file(digest))

    def written_at(self) -> dict[str, float]:
        """When each blob was written, by digest; seconds since 1970."""
        return {name: stat.st_mtime for name, stat in self._files() if _DIGEST.fullmatch(name)}

    def tidy(self) -> None:
        """Deletes what a crash left and cannot be resumed. No other process may be writing."""
        with self._lock:
            for name in sorted(os.listdir(self.path)):
                if name.startswith(_TEMPORARY) and not _DOWNLOAD.fullmatch(name):
                    (self.path / name).unlink(missing_ok=True)
            self._drop_downloads(self.bytes_max - self.used_bytes())

    def used_bytes(self) -> int:
        """The size of all blobs together, without those that are still arriving."""
        return sum(stat.st_size for name, stat in self._files() if not name.startswith(_TEMPORARY))

    def room_bytes(self, without: Collection[str]) -> int:
        """The room in the quota and on the disk, if these blobs were not there."""
        with file_errors(f"cannot measure the free space in {self.path}"):
            free_bytes = min(self.bytes_max - self.used_bytes(), shutil.disk_usage(self.path).free)
            their_bytes = sum(stat.st_size for name, stat in self._files() if name in without)
        return max(0, free_bytes + their_bytes)

    def _files(self) -> Iterator[tuple[str, os.stat_result]]:
        with os.scandir(self.path) as entries:
            for entry in entries:
                with suppress(FileNotFoundError):  # just deleted
                    yield entry.name, entry.stat()

    def _check_room(self, size_bytes: int) -> None:
        """Raises an error if the quota is full. Interrupted downloads give way.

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
            self._drop_downloads(self._free_bytes - size_bytes)
        self._written_bytes += size_bytes

    def _file(self, digest: str) -> Path:
        return self.path / _check_digest(digest)

    def _is_intact(self, digest: str) -> bool:
        try:
            with files.open_shared(self._file(digest)) as file:
                return digest_of_file(file).hex() == digest
        except OSError:
            return False

    def _rename(self, file: IO[bytes], path: Path) -> None:
        files.sync_file(file.fileno())
        files.replace(file.name, path)
        files.sync_folder(self.path)

    def _write(self, data: bytes, path: Path) -> None:
        handle, temporary = tempfile.mkstemp(prefix=_TEMPORARY, dir=self.path)
        try:
            with os.fdopen(handle, "wb") as file:
                file.write(data)
                file.flush()
                files.sync_file(file.fileno())
            files.replace(temporary, path)
        except BaseException:
            Path(temporary).unlink(missing_ok=True)
            raise
        files.sync_folder(self.path)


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
