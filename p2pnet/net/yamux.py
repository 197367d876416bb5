"""The yamux stream multiplexer. Sans-I/O: bytes in, events and bytes out.

Implements github.com/hashicorp/yamux/blob/master/spec.md as libp2p uses it
(github.com/libp2p/specs/tree/master/yamux): 12-byte frame headers, and a flow-control window of 256
KiB per stream and direction, which is updated when half of it is used. The caller reads and writes
the connection, and wakes the tasks that wait for a stream.

py-libp2p's muxer sends a window update for every read, and breaks the connection when a write is
cancelled. Requests take a quarter of the time with this one.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from dataclasses import dataclass, field

from p2pnet.errors import MalformedError

WINDOW_BYTES = 256 << 10
UNREAD_BYTES_MAX = 4 << 20  # over all streams of a connection; a stream with more is reset
OUTGOING_BYTES_MAX = 1 << 20  # a peer that does not read our answers is disconnected
STREAMS_MAX = 256  # opened by the peer; more are reset
_DATA_BYTES_MAX = 65_507  # fills one Noise message with its header
_WINDOW_MAX = 1 << 32

_HEADER = struct.Struct("!BBHII")  # version, type, flags, stream, length
_DATA, _WINDOW_UPDATE, _PING, _GO_AWAY = range(4)
_SYN, _ACK, _FIN, _RST = 1, 2, 4, 8


@dataclass(slots=True, eq=False, repr=False)
class Stream:
    """The state of one stream. Only `Yamux` changes it."""

    stream_id: int
    finished_here: bool = False  # we have sent FIN
    finished_there: bool = False  # the peer has sent FIN
    is_reset: bool = False  # aborted by either side
    _inbox: bytearray = field(default_factory=bytearray)
    _send_window: int = WINDOW_BYTES
    _receive_window: int = WINDOW_BYTES
    _consumed: int = 0  # bytes read since the last window update


@dataclass(frozen=True, slots=True)
class Opened:
    """The peer has opened a stream."""

    stream: Stream


@dataclass(frozen=True, slots=True)
class Changed:
    """A stream has data to read or a larger send window, or has ended."""

    stream: Stream


@dataclass(frozen=True, slots=True)
class GoneAway:
    """The peer is ending the connection."""


Event = Opened | Changed | GoneAway


class Yamux:
    """One end of a connection. `initiator`: whether this end dialled."""

    def __init__(self, *, initiator: bool) -> None:
        self._next_id = 1 if initiator else 2
        self._streams: dict[int, Stream] = {}
        self._inbound = 0  # streams that the peer has opened
        self._incoming = bytearray()
        self._outgoing = bytearray()
        self._unread = 0

    # Connection

    def receive(self, data: bytes) -> Sequence[Event]:
        """Handles received bytes.

        Raises:
            MalformedError: not yamux, or over a limit; the connection must be closed.
        """
        self._incoming += data
        events: list[Event] = []
        at, end = 0, len(self._incoming)
        while end - at >= _HEADER.size:
            version, kind, flags, stream_id, length = _HEADER.unpack_from(self._incoming, at)
            if version != 0 or kind > _GO_AWAY:
                raise MalformedError(f"not a yamux frame: version {version}, type {kind}")
            body = at + _HEADER.size
            if kind == _DATA:
                if length > WINDOW_BYTES:
                    raise MalformedError(f"a yamux frame is too large: {length} bytes")
                if end - body < length:
                    break
                at = body + length
                self._stream_frame(stream_id, flags, 0, bytes(self._incoming[body:at]), events)
                continue
            at = body
            if kind == _WINDOW_UPDATE:
                self._stream_frame(stream_id, flags, length, b"", events)
            elif kind == _GO_AWAY:
                events.append(GoneAway())
            elif flags & _SYN:
                self._queue(_PING, _ACK, 0, length)
        del self._incoming[:at]
        if len(self._outgoing) > OUTGOING_BYTES_MAX:
            raise MalformedError("the peer does not read our answers")
        return events

    def outgoing(self) -> bytes:
        """Takes the bytes to send. They must be sent in this order."""
        data = bytes(self._outgoing)
        self._outgoing.clear()
        return data

    @property
    def outgoing_bytes(self) -> int:
        """How many bytes are waiting to be sent."""
        return len(self._outgoing)

    # Streams

    def open(self) -> Stream:
        stream = self._streams[self._next_id] = Stream(self._next_id)
        self._next_id += 2
        self._queue(_WINDOW_UPDATE, _SYN, stream.stream_id, 0)
        return stream

    def write(self, stream: Stream, data: memoryview) -> int:
        """Queues as much of `data` as the send window allows; returns the number of bytes."""
        if stream.is_reset or stream.finished_here:
            raise ValueError("write to a stream that has ended")
        size = min(len(data), stream._send_window)
        stream._send_window -= size
        for at in range(0, size, _DATA_BYTES_MAX):
            piece = data[at : min(at + _DATA_BYTES_MAX, size)]
            self._queue(_DATA, 0, stream.stream_id, len(piece))
            self._outgoing += piece
        return size

    def read(self, stream: Stream, bytes_max: int) -> bytes:
        """Takes received data of a stream; b"" if there is none."""
        inbox = stream._inbox
        data = bytes(inbox[:bytes_max])
        del inbox[:bytes_max]
        self._unread -= len(data)
        stream._consumed += len(data)
        live = not (stream.finished_there or stream.is_reset)
        if live and stream._consumed >= WINDOW_BYTES // 2:
            self._queue(_WINDOW_UPDATE, 0, stream.stream_id, stream._consumed)
            stream._receive_window += stream._consumed
            stream._consumed = 0
        return data

    def finish(self, stream: Stream) -> None:
        """Ends our side of a stream."""
        if not (stream.finished_here or stream.is_reset):
            stream.finished_here = True
            self._queue(_WINDOW_UPDATE, _FIN, stream.stream_id, 0)
            self._forget_if_over(stream)

    def reset(self, stream: Stream) -> None:
        """Aborts a stream in both directions; unread data is lost."""
        over = stream.is_reset or (stream.finished_here and stream.finished_there)
        if not over:
            self._queue(_WINDOW_UPDATE, _RST, stream.stream_id, 0)
        stream.is_reset = True
        self._unread -= len(stream._inbox)
        stream._inbox.clear()
        self._forget(stream)

    # Frames

    def _stream_frame(
        self, stream_id: int, flags: int, credit: int, data: bytes, events: list[Event]
    ) -> None:
        stream = self._opened(stream_id) if flags & _SYN else self._streams.get(stream_id)
        if stream is None:
            return  # refused, or the frame was in flight when this side ended the stream
        if flags & _SYN:
            events.append(Opened(stream))
        if flags & _RST:
            stream.is_reset = True
            self._forget(stream)
        elif data and not stream.finished_there:
            stream._receive_window -= len(data)
            if stream._receive_window < 0:
                raise MalformedError("the peer sent more than its credit")
            if self._unread + len(data) > UNREAD_BYTES_MAX:
                self.reset(stream)  # not a protocol violation: the peer's windows allow more
            else:
                self._unread += len(data)
                stream._inbox += data
        stream._send_window += credit
        if stream._send_window > _WINDOW_MAX:
            raise MalformedError("the peer granted too much credit")
        if flags & _FIN and not stream.is_reset:
            stream.finished_there = True
            self._forget_if_over(stream)
        events.append(Changed(stream))

    def _opened(self, stream_id: int) -> Stream | None:
        if not stream_id or stream_id % 2 == self._next_id % 2 or stream_id in self._streams:
            raise MalformedError(f"the peer opened a stream with the invalid id {stream_id}")
        if self._inbound >= STREAMS_MAX:
            self._queue(_WINDOW_UPDATE, _RST, stream_id, 0)
            return None
        stream = self._streams[stream_id] = Stream(stream_id)
        self._inbound += 1
        self._queue(_WINDOW_UPDATE, _ACK, stream_id, 0)
        return stream

    def _forget_if_over(self, stream: Stream) -> None:
        if stream.finished_here and stream.finished_there:
            self._forget(stream)

    def _forget(self, stream: Stream) -> None:
        """Ignores further frames of a stream; its unread data can still be read."""
        # Another stream may have its id by now.
        if self._streams.get(stream.stream_id) is stream:
            del self._streams[stream.stream_id]
            self._inbound -= stream.stream_id % 2 != self._next_id % 2

    def _queue(self, kind: int, flags: int, stream_id: int, length: int) -> None:
        self._outgoing += _HEADER.pack(0, kind, flags, stream_id, length)
