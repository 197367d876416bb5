"""A blob store that can keep a blob as a delta: another blob, its base, and a patch.

    DIGEST-BASE-SIZE.delta   the patch, in a versioned file
    DIGEST.dropped           marks a deleted blob that stays only as the base of others

A blob may have both a delta and a full copy. Reading restores the copy, and `shrink` deletes it.
Restored copies are only a cache: they give way to any write, and one that finds no room is served
from memory. All methods block.
"""

from __future__ import annotations

import hashlib
import io
import logging
import math
import re
import threading
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import IO, NamedTuple

from p2pnet.base.core import add_count
from p2pnet.base.datadir import write_whole
from p2pnet.base.versioned_files import HEAD_BYTES, seal, unseal
from p2pnet.errors import LocalError, NewerError, NotFoundError, ResourceError
from p2pnet.storage.blob_store import BlobStore, NoRoomError
from p2pnet.storage.patches import apply_patch
from p2pnet.storage.transfers import CAN_COMPRESS

logger = logging.getLogger(__name__)

CHAIN_MAX = 7  # deltas that one read applies; the next blob of such a chain is stored in full
IN_MEMORY_BYTES_MAX = 256 << 20  # for restored blobs without room on disk, besides the newest
_DELTA = re.compile(r"([0-9a-f]{64})-([0-9a-f]{64})-([0-9]+)\.delta")
_DROPPED = ".dropped"
_KIND, _VERSION = b"dlta", 1


class _Delta(NamedTuple):
    base: str
    size_bytes: int


class StoredDelta(NamedTuple):
    """The digest of a blob's base, and its patch."""

    base: str
    patch: bytes


class DeltaStore(BlobStore):
    """The blobs of one process.

    Attributes:
        apply: returns a blob, given its base and its patch; None if this installation cannot.
    """

    def __init__(self, path: Path, bytes_max: int) -> None:
        super().__init__(path, bytes_max)
        # Like compression, merging needs numpy, which the light install lacks.
        self.apply: Callable[[bytes, bytes], bytes] | None = apply_patch if CAN_COMPRESS else None
        self._full_copies = BlobStore(path, bytes_max)  # only for reading
        names = [name for name, _ in self._files()]
        found = filter(None, map(_DELTA.fullmatch, names))
        self._deltas = {each[1]: _Delta(each[2], int(each[3])) for each in found}
        self._bases = Counter(delta.base for delta in self._deltas.values())
        self._dropped = {name.removesuffix(_DROPPED) for name in names if name.endswith(_DROPPED)}
        self._restored: dict[str, None] = {}  # full copies that reads have written, oldest first
        self._in_memory: dict[str, bytes] = {}  # likewise, those that found no room
        self._changing = threading.RLock()  # guards these five
        self._restoring = threading.Lock()  # so that readers of one blob share the work

    def accepts_delta(self, digest: str, base: str) -> bool:
        """Whether `add_delta` would add one. A blob that is a base already gets none."""
        with self._changing:
            return self._can_link(digest, base) and self.has(digest) and self.has(base)

    def _can_link(self, digest: str, base: str) -> bool:
        is_new = digest != base and digest not in self._deltas and digest not in self._bases
        return is_new and len(self._chain(base)) <= CHAIN_MAX

    def add_delta(self, digest: str, base: str, patch: bytes) -> None:
        """Adds a delta to a blob, whose full copy stays.

        Raises:
            NotFoundError: the base is missing or damaged, or the patch gives another blob.
            ResourceError: the delta cannot be written.
        """
        delta = StoredDelta(base, patch)
        size_bytes = len(self.merged(digest, delta))
        with self._changing:
            if self.accepts_delta(digest, base):
                self._write_delta(digest, size_bytes, delta)

    def merged(self, digest: str, delta: StoredDelta) -> bytes:
        """Applies a patch to a base here, even a dropped one, and verifies the result.

        Raises:
            NotFoundError: the base is missing or damaged, or the patch gives another blob.
            MalformedError: the patch is invalid.
        """
        data = self.apply(self._rebuilt(delta.base), delta.patch) if self.apply else None
        if data is None or hashlib.sha256(data).hexdigest() != digest:
            raise NotFoundError(f"the state {digest[:12]}… cannot be rebuilt from its base")
        return data

    def put_merged(self, data: bytes, digest: str, delta: StoredDelta) -> None:
        """Like `put`, for the result of `merged`. Usually only the patch needs room."""
        with self._changing:
            if not (self._can_link(digest, delta.base) and self.is_on_disk(delta.base)):
                self.put(data, digest)
                return
            self._with_room(partial(self._reserve, HEAD_BYTES + len(delta.patch)))
            self._write_delta(digest, len(data), delta)
            self.undrop(digest)
            self._cache(digest, data)

    def _reserve(self, size_bytes: int) -> None:
        with self._lock:
            self._check_room(size_bytes)

    def _write_delta(self, digest: str, size_bytes: int, delta: StoredDelta) -> None:
        entry = _Delta(delta.base, size_bytes)
        write_whole(self._delta_file(digest, entry), seal(_KIND, _VERSION, delta.patch))
        self._deltas[digest] = entry
        add_count(self._bases, delta.base, 1)

    def has_delta(self, digest: str) -> bool:
        """Whether a blob has a delta. Does not block."""
        return digest in self._deltas

    def delta_count(self) -> int:
        """How many blobs have a delta. Does not block."""
        return len(self._deltas)

    def is_dropped(self, digest: str) -> bool:
        """Whether a deleted blob stays as the base of others. Does not block."""
        return digest in self._dropped

    def is_on_disk(self, digest: str) -> bool:
        """Like `has`, but a dropped blob counts too."""
        return any(map(super().has, self._chain(digest)))

    def shrink(self, digest: str, age_s: float) -> None:
        """Deletes a blob's full copy if it is that old and has a delta; raises like `get`."""
        with self._changing:
            self._in_memory.pop(digest, None)
        with suppress(FileNotFoundError):
            if digest in self._deltas and self._file(digest).stat().st_mtime <= time.time() - age_s:
                self._from_delta(digest)  # the disk may have damaged it, or its base
                with self._changing:
                    if digest in self._deltas:
                        super().drop(digest)

    def has(self, digest: str) -> bool:
        return digest not in self._dropped and self.is_on_disk(digest)

    def size_of(self, digest: str) -> int:
        delta = self._deltas.get(digest)
        return (delta.size_bytes if delta else super().size_of(digest)) if self.has(digest) else 0

    def written_at(self) -> dict[str, float]:
        found = dict.fromkeys(self._deltas, 0.0) | super().written_at()
        return {digest: at for digest, at in found.items() if digest not in self._dropped}

    def drop(self, digest: str) -> None:
        with self._changing:
            self._restored.pop(digest, None)
            self._in_memory.pop(digest, None)
            if digest in self._bases:
                self._marker(digest).touch()
                self._dropped.add(digest)
                if digest in self._deltas:
                    super().drop(digest)
                return
            super().drop(digest)
            delta = self._forget_delta(digest)
            self.undrop(digest)
            if delta is not None and delta.base in self._dropped:
                self.drop(delta.base)

    def tidy(self) -> None:
        super().tidy()
        for unfinished in self.path.glob(".*.delta.*"):  # of `write_whole`
            unfinished.unlink()
        for digest in sorted(self._dropped):
            self.drop(digest)

    def _put(self, digest: str, size_bytes: int, write: Callable[[Path], None]) -> None:
        self.undrop(digest)
        self._with_room(partial(super()._put, digest, size_bytes, write))

    def _with_room(self, write: Callable[[], None]) -> None:
        """Evicts restored copies until a write succeeds."""
        while True:
            try:
                return write()
            except NoRoomError:
                if not self._evict_restored():
                    raise

    def _evict_restored(self) -> bool:
        """Shrinks the blob that was restored first; False if there is none left."""
        with self._changing:
            if (digest := next(iter(self._restored), None)) is None:
                return False
            del self._restored[digest]
        with suppress(NotFoundError):  # it can no longer be rebuilt, so its copy must stay
            self.shrink(digest, -math.inf)
        return True

    def open_unverified(self, digest: str) -> IO[bytes]:
        if digest in self._dropped:
            raise NotFoundError(f"the state {digest[:12]}… is not in {self.path}")
        if digest not in self._deltas:
            return super().open_unverified(digest)
        with suppress(NotFoundError):
            return super().open_unverified(digest)
        with self._restoring:
            with suppress(NotFoundError):  # unless another reader has just restored it
                return super().open_unverified(digest)
            return io.BytesIO(self._in_memory.get(digest) or self._restore(digest))

    def _restore(self, digest: str) -> bytes:
        """Rebuilds a blob, and keeps it for further reads, since each chunk is read separately."""
        data = self._from_delta(digest)
        with self._changing:
            if self.has(digest):  # unless it was deleted meanwhile
                self._cache(digest, data)
        return data

    def _cache(self, digest: str, data: bytes) -> None:
        try:
            self.put(data, digest)
            self._restored[digest] = None
        except ResourceError as error:
            logger.info("a rebuilt state is served from memory: %s", error)
            while sum(map(len, self._in_memory.values())) > IN_MEMORY_BYTES_MAX:
                del self._in_memory[next(iter(self._in_memory))]
            self._in_memory[digest] = data

    def _rebuilt(self, digest: str) -> bytes:
        """A blob, even a dropped one, without restoring its full copy."""
        with suppress(NotFoundError):
            return self._full_copies.get(digest)
        return self._from_delta(digest)

    def _from_delta(self, digest: str) -> bytes:
        return self.merged(digest, self.delta_of(digest))

    def delta_of(self, digest: str) -> StoredDelta:
        """Reads a blob's delta; raises like `get`."""
        if (delta := self._deltas.get(digest)) is None:
            raise NotFoundError(f"the state {digest[:12]}… is not in {self.path}")
        file = self._delta_file(digest, delta)
        try:
            patch = unseal(_KIND, _VERSION, file.read_bytes())
        except NewerError:
            raise NewerError(str(file)) from None
        except (LocalError, FileNotFoundError):
            logger.warning("%s is damaged, and is deleted", file)
            self._forget_delta(digest)
            raise NotFoundError(f"the state {digest[:12]}… in {self.path} is damaged") from None
        except OSError as error:
            raise ResourceError(f"{file} cannot be read: {error.strerror}") from error
        return StoredDelta(delta.base, patch)

    def _chain(self, digest: str) -> list[str]:
        """A blob, its base, that one's base, and so on."""
        delta = self._deltas.get(digest)
        return [digest] if delta is None else [digest, *self._chain(delta.base)]

    def _forget_delta(self, digest: str) -> _Delta | None:
        with self._changing:
            if (delta := self._deltas.pop(digest, None)) is not None:
                add_count(self._bases, delta.base, -1)
                self._delta_file(digest, delta).unlink(missing_ok=True)
            return delta

    def undrop(self, digest: str) -> None:
        """Makes a dropped blob readable again."""
        with self._changing:
            if digest in self._dropped:
                self._marker(digest).unlink(missing_ok=True)
                self._dropped.remove(digest)

    def _delta_file(self, digest: str, delta: _Delta) -> Path:
        return self.path / f"{digest}-{delta.base}-{delta.size_bytes}.delta"

    def _marker(self, digest: str) -> Path:
        return self.path / f"{digest}{_DROPPED}"
