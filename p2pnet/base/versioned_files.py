"""Files with a kind, a version and a checksum. Sans-I/O, except for `MessageFormat.read`.

    "p2pnet" 0x00   kind, 4 bytes   version, 1 byte   SHA-256 of all the rest, 32 bytes   body

The checksum detects damage, such as disk errors and truncated writes. It does not protect
from users who can write to the data dir, so readers must still check the content.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Generic, TypeVar

from google.protobuf.message import DecodeError, Message

from p2pnet.base.datadir import SEALED, read_whole
from p2pnet.base.keys import sha256
from p2pnet.errors import LocalError, NewerError

MessageT = TypeVar("MessageT", bound=Message)

_KIND_BYTES = 4
_DIGEST_BYTES = 32
HEAD_BYTES = len(SEALED) + _KIND_BYTES + 1 + _DIGEST_BYTES


def seal(kind: bytes, version: int, body: bytes) -> bytes:
    """Adds the header to a body. `kind` has up to 4 bytes; `version` is from 0 to 255."""
    head = SEALED + kind.ljust(_KIND_BYTES)[:_KIND_BYTES] + bytes([version])
    return b"".join((head, sha256(head + sha256(body)), body))


def unseal(kind: bytes, version: int, data: bytes) -> bytes:
    """Checks a file's header and checksum, and returns the body.

    Raises:
        NewerError: a newer p2pnet wrote the file.
        LocalError: the file is of another kind or an older version, or is damaged.
    """
    head = SEALED + kind.ljust(_KIND_BYTES)[:_KIND_BYTES]
    if not data.startswith(head) or len(data) < HEAD_BYTES:
        raise LocalError("it is another kind of file, or truncated")
    found = data[len(head)]
    if found > version:
        raise NewerError("it")
    if found < version:
        raise LocalError(f"it has version {found}, but this node reads {version}")
    head += bytes([version])
    body = data[HEAD_BYTES:]
    if sha256(head + sha256(body)) != data[len(head) : HEAD_BYTES]:
        raise LocalError("it is damaged")
    return body


@dataclass(frozen=True, slots=True)
class MessageFormat(Generic[MessageT]):
    """A kind of file whose body is one protobuf message."""

    message: type[MessageT]
    kind: bytes
    version: int
    bytes_max: int

    def seal(self, message: MessageT) -> bytes:
        """A file's content, which is the same for equal messages."""
        return seal(self.kind, self.version, message.SerializeToString(deterministic=True))

    def unseal(self, data: bytes) -> MessageT:
        """Reverses `seal`; raises LocalError if the file is unusable or exceeds `bytes_max`."""
        body = unseal(self.kind, self.version, data)
        if len(data) > self.bytes_max:
            raise LocalError(f"it has {len(data)} bytes, over {self.bytes_max}")
        try:
            return self.message.FromString(body)
        except DecodeError:
            raise LocalError("it cannot be parsed") from None

    def read(self, path: Path | None) -> MessageT | None:
        """The message in a file; None if there is no file. Raises LocalError."""
        data = None if path is None else read_whole(path, self.bytes_max)
        return None if data is None else self.unseal(data)


def unusable(what: object, error: Exception, otherwise: str) -> LocalError:
    """The error for unreadable stored data: NewerError if that is the cause, else `otherwise`.

    The distinction matters because data of a newer p2pnet must not be deleted or overwritten.
    """
    return NewerError(str(what)) if isinstance(error, NewerError) else LocalError(otherwise)
