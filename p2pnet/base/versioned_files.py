"""Files with a kind, a version and a checksum. Pure.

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
    """The content of a file. `kind` has 4 bytes; `version` is from 0 to 255."""
    head = SEALED + kind.ljust(_KIND_BYTES)[:_KIND_BYTES] + bytes([version])
    return b"".join((head, sha256(head + sha256(body)), body))


def unseal_message(
    message: type[MessageT], kind: bytes, version: int, data: bytes, bytes_max: int
) -> MessageT:
    """The body as a protobuf message; the whole file has at most `bytes_max`.

    Raises:
        LocalError: as `unseal`; or it is too long, or cannot be parsed.
    """
    body = unseal(kind, version, data)
    if len(data) > bytes_max:
        raise LocalError(f"it has {len(data)} bytes, over {bytes_max}")
    try:
        return message.FromString(body)
    except DecodeError:
        raise LocalError("it cannot be parsed") from None


def unseal(kind: bytes, version: int, data: bytes) -> bytes:
    """The body.

    Raises:
        NewerError: a newer p2pnet has written it.
        LocalError: it is another kind of file, has another version, or is damaged.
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
    """What to tell of something stored that cannot be read: a newer p2pnet wrote it, `otherwise`.

    What is newer must be neither deleted nor overwritten.
    """
    return NewerError(str(what)) if isinstance(error, NewerError) else LocalError(otherwise)
