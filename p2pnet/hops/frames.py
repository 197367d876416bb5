"""Frames of the hop protocol: encoding, interleaving, reassembly and memory limits. Sans-I/O.

Protobuf would copy a tensor three times when sending and twice when receiving. So the message's
last field, `data`, is encoded and decoded here (protobuf.dev, "Encoding"): it is copied once into a
sent frame, and is a zero-copy view of a received one.
"""

from __future__ import annotations

from collections import deque

from google.protobuf.message import Message

from p2pnet.base.keys import parse_message
from p2pnet.errors import MalformedError
from p2pnet.net.rpc.free_text import sanitized
from p2pnet.net.varint import encode_varint
from p2pnet.v1 import vnode_pb2

DATA_BYTES_MAX = 1 << 20  # per frame
HEAD_BYTES_MAX = 256 << 10  # per frame, without its data

CHUNK_BYTES = 512 << 10  # `benchmarks.runtime.bulk` measures the throughput
EXCHANGES_MAX = 256  # concurrent requests per peer
PAYLOAD_BYTES_MAX = 256 << 20
QUOTA_BYTES = 320 << 20  # received from one peer and not yet released; above one payload
OUTBOX_MAX = 2 * EXCHANGES_MAX  # messages queued for a peer
# A payload may have PARTS_FREE parts, plus one per PART_BYTES_MIN received bytes. A part this small
# has a memory overhead of half its size.
PARTS_FREE = 64
PART_BYTES_MIN = 512

assert CHUNK_BYTES <= DATA_BYTES_MAX

Request = (
    vnode_pb2.TrainRequest
    | vnode_pb2.ForwardRequest
    | vnode_pb2.CollectRequest
    | vnode_pb2.FollowRequest
    | vnode_pb2.DecidedRequest
    | vnode_pb2.SubgraphRequest
    | vnode_pb2.GradientRequest
    | vnode_pb2.SubgraphsRequest
    | vnode_pb2.StatedRequest
)

Buffer = bytes | bytearray | memoryview  # flat, of bytes

_FIELD_OF: dict[type[Message], str] = {
    type(getattr(vnode_pb2.HopFrame(), field.name)): field.name
    for field in vnode_pb2.HopFrame.DESCRIPTOR.oneofs_by_name["head"].fields
}
NO_PAYLOAD = memoryview(b"")
_ID = b"\x08"  # field 1, a varint
_DATA = b"\x7a"  # field 15, with its length
_VARINT, _FIXED64, _BYTES, _FIXED32 = 0, 1, 2, 5
_UINT64_BYTES_MAX = 10


def request_head(request: Request) -> vnode_pb2.HopFrame:
    """The first frame of a request; the caller adds id, timeout and clock."""
    return vnode_pb2.HopFrame(**{_FIELD_OF[type(request)]: request})  # type: ignore[arg-type]


def request_of(frame: vnode_pb2.HopFrame) -> Request | None:
    """The request in a frame; None for replies and later frames."""
    field = frame.WhichOneof("head")
    if field is None or field == "reply":
        return None
    request: Request = getattr(frame, field)
    return request


def first_frame(head: vnode_pb2.HopFrame, data: memoryview) -> bytes:
    """The encoded first frame of a request or reply."""
    raw = head.SerializeToString()
    return b"".join((raw, _DATA, encode_varint(len(data)), data)) if data else raw


def later_frame(id: int, data: memoryview) -> bytes:
    """An encoded frame that continues the payload of `id`; without data it cancels `id`."""
    if not data:
        return b"".join((_ID, encode_varint(id)))
    return b"".join((_ID, encode_varint(id), _DATA, encode_varint(len(data)), data))


def read_frame(raw: bytes) -> tuple[vnode_pb2.HopFrame, memoryview]:
    """Decodes a frame; its data is returned separately, as a view on `raw`.

    Raises:
        MalformedError: not a frame, or too large.
    """
    at, size = _find_data(raw)
    if at > HEAD_BYTES_MAX or size > DATA_BYTES_MAX:
        raise MalformedError(f"a hop frame is too large: {at} bytes of header, {size} of data")
    frame = sanitized(parse_message(vnode_pb2.HopFrame, raw[:at]))
    return frame, memoryview(raw)[len(raw) - size :] if size else NO_PAYLOAD


def _find_data(raw: bytes) -> tuple[int, int]:
    """Returns where the field `data` begins (or the frame ends), and the size of the data."""
    at, end = 0, len(raw)
    while at < end:
        tag = raw[at]
        if tag == _DATA[0]:
            size, begin = _read_varint(raw, at + 1)
            if begin + size != end:
                raise MalformedError("a hop frame does not end with its data")
            return at, size
        kind = tag & 7
        at = at + 1 if tag < 0x80 else _read_varint(raw, at)[1]
        if kind == _VARINT:
            _, at = _read_varint(raw, at)
        elif kind == _BYTES:
            size, at = _read_varint(raw, at)
            at += size
        elif kind == _FIXED64:
            at += 8
        elif kind == _FIXED32:
            at += 4
        else:
            raise MalformedError("bytes that are not a hop frame")
    return end, 0  # protobuf reports a truncated last field


def _read_varint(raw: bytes, at: int) -> tuple[int, int]:
    """Returns a varint and the position after it."""
    if at < len(raw) and (byte := raw[at]) < 0x80:  # the usual case, in a third of the time
        return byte, at + 1
    value = shift = 0
    for byte in raw[at : at + _UINT64_BYTES_MAX]:
        value |= (byte & 0x7F) << shift
        shift += 7
        if byte < 0x80:
            return value, at + shift // 7
    raise MalformedError("bytes that are not a hop frame")


class Outbox:
    """A stream's send queue, which interleaves messages round-robin without copying payloads."""

    def __init__(self, chunk_bytes: int = CHUNK_BYTES) -> None:
        self.unsent_bytes = 0  # of payloads
        self._chunk_bytes = chunk_bytes
        self._alone_bytes = min(2 * chunk_bytes, DATA_BYTES_MAX)
        self._heads: dict[int, vnode_pb2.HopFrame] = {}  # not sent yet
        self._rest: dict[int, memoryview] = {}  # of payloads
        self._turns: deque[int] = deque()

    def __bool__(self) -> bool:
        """Whether anything is left to send."""
        return bool(self._turns)

    def __contains__(self, id: int) -> bool:
        """Whether part of a message is still unsent."""
        return id in self._rest

    @property
    def is_full(self) -> bool:
        """Whether the peer triggers replies faster than it reads them."""
        return len(self._turns) > OUTBOX_MAX

    def put(self, head: vnode_pb2.HopFrame, payload: memoryview) -> None:
        """Queues a message and sets its size in `head`; `payload` is a flat view of bytes."""
        head.size_bytes = len(payload)
        self._heads[head.id] = head
        self._rest[head.id] = payload
        self._turns.append(head.id)
        self.unsent_bytes += len(payload)

    def take(self) -> bytes | None:
        """The next frame to send, or None."""
        while self._turns:
            id = self._turns.popleft()
            rest = self._rest.get(id)
            if rest is None:
                continue  # dropped
            size_bytes = self._chunk_bytes
            if not self._turns and len(rest) <= self._alone_bytes:
                size_bytes = self._alone_bytes  # nothing else waits, and one frame saves a copy
            data, rest = rest[:size_bytes], rest[size_bytes:]
            self.unsent_bytes -= len(data)
            if rest:
                self._rest[id] = rest
                self._turns.append(id)
            else:
                del self._rest[id]
            head = self._heads.pop(id, None)
            return later_frame(id, data) if head is None else first_frame(head, data)
        return None

    def drop(self, id: int) -> bool:
        """Discards the unsent rest of a message; returns whether any of it may have been sent."""
        rest = self._rest.pop(id, None)
        if rest is not None:
            self.unsent_bytes -= len(rest)
        return self._heads.pop(id, None) is None

    def give_up(self, id: int) -> None:
        """Like `drop`, but also notifies the receiver."""
        if self.drop(id):
            self._rest[id] = NO_PAYLOAD  # sends a frame without header and data
            self._turns.append(id)


class Assembly:
    """Reassembles a payload from its parts; one that arrives in a single part is not copied.

    Uses memory only for what has arrived, whatever size was announced.
    """

    def __init__(self, size_bytes: int) -> None:
        self._size_bytes = size_bytes
        self._filled = 0
        self._parts: list[memoryview] = []

    @property
    def left_bytes(self) -> int:
        """How many bytes are missing."""
        return self._size_bytes - self._filled

    def add(self, data: memoryview) -> memoryview | None:
        """Adds the next part; returns the payload once it is complete.

        Raises:
            MalformedError: more bytes than announced, or too many small parts.
        """
        parts = self._parts
        parts.append(data)
        self._filled += len(data)
        if self._filled > self._size_bytes:
            raise MalformedError(
                f"received {self._filled} bytes of a payload of {self._size_bytes}"
            )
        if self._filled < self._size_bytes:
            if len(parts) > PARTS_FREE + self._filled // PART_BYTES_MIN:
                raise MalformedError(f"received only {self._filled} bytes in {len(parts)} parts")
            return None
        return data if len(parts) == 1 else memoryview(b"".join(parts))


class Quota:
    """A limit on concurrent requests and their memory; usage also counts against all `within`."""

    def __init__(self, exchanges_max: int, bytes_max: int, *within: Quota) -> None:
        self.exchanges = 0
        self.held_bytes = 0
        self._exchanges_max = exchanges_max
        self._bytes_max = bytes_max
        self._all: tuple[Quota, ...] = (self, *(room for outer in within for room in outer._all))

    def take(self, exchanges: int, size_bytes: int) -> bool:
        """Reserves capacity. Returns False, and reserves nothing, if a limit would be exceeded."""
        for room in self._all:
            if (
                room.exchanges + exchanges > room._exchanges_max
                or room.held_bytes + size_bytes > room._bytes_max
            ):
                return False
        for room in self._all:
            room.exchanges += exchanges
            room.held_bytes += size_bytes
        return True

    def give_back(self, exchanges: int, size_bytes: int) -> None:
        """Releases reserved capacity."""
        for room in self._all:
            room.exchanges -= exchanges
            room.held_bytes -= size_bytes
