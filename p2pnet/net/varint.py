"""Length-prefixed messages on a stream, as kad-dht and most libp2p protocols use them.

The length is an unsigned varint (github.com/multiformats/unsigned-varint): base 128,
little-endian, at most 9 bytes.
"""

from __future__ import annotations

from p2pnet.errors import MalformedError

_VARINT_BYTES_MAX = 9


def encode_varint(value: int) -> bytes:
    """The varint of a number from 0 to 2**63 - 1; raises ValueError outside."""
    if not 0 <= value < 1 << 63:
        raise ValueError(f"{value} does not fit a varint")
    out = bytearray()
    while value > 0x7F:
        out.append(value & 0x7F | 0x80)
        value >>= 7
    out.append(value)
    return bytes(out)


def decode_varint(data: bytes | bytearray, at: int = 0) -> tuple[int, int] | None:
    """The varint at an offset and the offset after it; None if it is incomplete.

    Raises:
        MalformedError: it is longer than a varint may be.
    """
    value = 0
    for i, byte in enumerate(data[at : at + _VARINT_BYTES_MAX]):
        value |= (byte & 0x7F) << 7 * i
        if not byte & 0x80:
            return value, at + i + 1
    if len(data) - at >= _VARINT_BYTES_MAX:
        raise MalformedError("a length or code is not a varint")
    return None


def frame(message: bytes) -> bytes:
    """A message with its length in front."""
    return encode_varint(len(message)) + message


def take_frame(buffer: bytearray, message_bytes_max: int) -> bytes | None:
    """Removes the first message from a stream's buffer; None if it is not complete yet.

    Raises:
        MalformedError: its length is too large or not a varint. This is checked as soon as the
            length has arrived.
    """
    if (header := decode_varint(buffer)) is None:
        return None
    length, start = header
    if length > message_bytes_max:
        raise MalformedError(f"a message has {length} bytes, the limit is {message_bytes_max}")
    if len(buffer) < start + length:
        return None
    message = bytes(buffer[start : start + length])
    del buffer[: start + length]
    return message
