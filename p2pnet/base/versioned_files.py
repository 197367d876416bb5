"""Files with a kind, a version and a checksum. Sans-I/O.

    "p2pnet" 0x00   kind, 4 bytes   version, 1 byte   SHA-256 of all the rest, 32 bytes   body

The checksum detects damage, such as disk errors and truncated writes. It does not protect
from users who can write to the data dir, so readers must still check the content.
"""

from __future__ import annotations

from typing import TypeVar

from google.protobuf.message import DecodeError, Message

from p2pnet.base.datadir import SEALED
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


def unseal_message(
    message: type[MessageT], kind: bytes, version: int, data: bytes, bytes_max: int
) -> MessageT:
    """Like `unseal`, and parses the body as a protobuf message.

    Raises:
        LocalError: see `unseal`; or the file exceeds `bytes_max`, or cannot be parsed.
    """
    body = unseal(kind, version, data)
    if len(data) > bytes_max:
        raise LocalError(f"it has {len(data)} bytes, over {bytes_max}")
    try:
        return message.FromString(body)
    except DecodeError:
        raise LocalError("it cannot be parsed") from None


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


def unusable(what: object, error: Exception, otherwise: str) -> LocalError:
    """The error for unreadable stored data: NewerError if that is the cause, else `otherwise`.

    The distinction matters because data of a newer p2pnet must not be deleted or overwritten.
    """
    return NewerError(str(what)) if isinstance(error, NewerError) else LocalError(otherwise)
