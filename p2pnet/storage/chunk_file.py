"""A blob that arrives chunk by chunk, in any order, and is read by other peers meanwhile."""

from __future__ import annotations

import hashlib
import io
import threading
from collections.abc import Sequence
from typing import IO

from p2pnet.base.keys import sha256
from p2pnet.errors import file_errors
from p2pnet.platforms.files import read_into
from p2pnet.storage import transfers


def chunk_count(size_bytes: int) -> int:
    """The number of chunks in a blob of this size."""
    return -(-size_bytes // transfers.CHUNK_BYTES)


def chunk_digests(file: IO[bytes]) -> tuple[bytes, list[bytes]]:
    """The SHA-256 of a file, and of each of its chunks. Slow: call it in a thread."""
    whole, each = hashlib.sha256(), []
    file.seek(0)
    while data := file.read(transfers.CHUNK_BYTES):
        whole.update(data)
        each.append(sha256(data))
    return whole.digest(), each


class ChunkFile:
    """Random access to the chunks of a file from several threads. Methods block.

    Attributes:
        have: the chunks that are in the file, as in `chunk_picker`.
    """

    def __init__(self, file: IO[bytes], size_bytes: int, digests: Sequence[bytes]) -> None:
        """Keeps the chunks of an interrupted download that match their digests."""
        self.size_bytes, self.digests = size_bytes, digests
        self._file: IO[bytes] | None = file
        self._lock = threading.Lock()
        if file.seek(0, io.SEEK_END) > size_bytes:
            file.truncate(size_bytes)
        found = zip(chunk_digests(file)[1], digests, strict=False)
        self.have = sum(1 << index for index, (one, other) in enumerate(found) if one == other)

    def read(self, index: int) -> bytes | None:
        """A chunk that it has; None after `detach`."""
        at, size_bytes = index * transfers.CHUNK_BYTES, transfers.CHUNK_BYTES
        with self._lock:
            if self._file is None:
                return None
            if not isinstance(self._file, io.BytesIO):
                chunk = memoryview(bytearray(size_bytes))
                return bytes(chunk[: read_into(chunk, self._file.fileno(), at)])
            with self._file.getbuffer() as view:
                return bytes(view[at : at + size_bytes])

    def write(self, index: int, data: bytes) -> bool:
        """Adds a chunk; False if it does not match its digest. Raises ResourceError."""
        if sha256(data) != self.digests[index]:
            return False
        with self._lock:
            if self._file is not None and not self.have >> index & 1:
                with file_errors("a state cannot be written to disk"):
                    self._file.seek(index * transfers.CHUNK_BYTES)
                    self._file.write(data)
                    self._file.flush()
                self.have |= 1 << index
        return True

    def detach(self) -> None:
        """Stops using the file, once the thread that is using it has finished."""
        with self._lock:
            self._file = None
