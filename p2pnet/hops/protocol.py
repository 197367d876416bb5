"""The hop protocol: the calling side (`Requester`) and the serving side (`Responder`). Sans-I/O.

Many requests and replies are multiplexed on one stream. Their frames are interleaved, so a small
message waits for only one frame of each large one (no head-of-line blocking). Incoming data is
checked against the size in its first frame before anything is allocated. A peer that violates the
protocol loses its stream (MalformedError) and nothing else.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import cast

from p2pnet.base.progress import BYTES_PER_S_MIN, ProgressDeadline
from p2pnet.errors import MalformedError, RefusedError
from p2pnet.hops.frames import (
    EXCHANGES_MAX,
    NO_PAYLOAD,
    PAYLOAD_BYTES_MAX,
    QUOTA_BYTES,
    Assembly,
    Outbox,
    Quota,
    Request,
    read_frame,
    request_head,
    request_of,
)
from p2pnet.hops.refusals import BUSY, TOO_LARGE, refusal
from p2pnet.hops.timings import REPLY_S
from p2pnet.v1 import common_pb2, vnode_pb2

UNKNOWN_BYTES_MAX = 64 << 20  # payload for a network that this host does not know (yet)
ARRIVAL_STALL_S = 600.0  # between two frames of a payload, whatever its sender allows
ID_MAX = (1 << 63) - 1
NO_ROOM = "too many of your requests are in progress; retry later"


@dataclass(frozen=True, slots=True)
class Replied:
    """A reply has arrived completely."""

    id: int
    reply: vnode_pb2.HopReply
    payload: memoryview | None
    hlc: str


class Requester:
    """The calling side of a stream; `until` is when `late` should be called.

    A request's timeout is postponed while the payload of its reply arrives.
    """

    def __init__(self) -> None:
        self.outbox = Outbox()
        self.until = math.inf
        self._last = 0
        self._open: dict[int, tuple[int, ProgressDeadline]] = {}  # with the largest reply allowed
        self._incoming: dict[int, tuple[vnode_pb2.HopFrame, Assembly]] = {}
        self._incoming_bytes = 0

    @property
    def open(self) -> int:
        """The number of requests without a reply."""
        return len(self._open)

    def ask(
        self,
        request: Request,
        payload: memoryview | None,
        now: float,
        timeout_s: float,
        hlc: str,
        *,
        reply_bytes_max: int,
    ) -> int:
        """Sends a request; returns its id."""
        self._last += 1
        head = request_head(request)
        head.id = self._last
        head.timeout_ms = max(1, min(int(timeout_s * 1000), (1 << 32) - 1))
        head.hlc = hlc
        deadline = ProgressDeadline(now, timeout_s, BYTES_PER_S_MIN)
        self._open[self._last] = reply_bytes_max, deadline
        self.until = min(self.until, deadline.at)
        self.outbox.put(head, NO_PAYLOAD if payload is None else payload)
        return self._last

    def late(self, now: float) -> list[int]:
        """Cancels and returns the requests that have timed out."""
        out = [id for id, (_, deadline) in self._open.items() if deadline.is_expired(now)]
        for id in out:
            self.give_up(id)
        self.until = min((deadline.at for _, deadline in self._open.values()), default=math.inf)
        return out

    def give_up(self, id: int) -> None:
        """Cancels a request; does nothing if its reply has arrived."""
        if self._open.pop(id, None) is None:
            return
        coming = self._incoming.pop(id, None)
        if coming is not None:
            self._incoming_bytes -= coming[0].size_bytes
        self.outbox.give_up(id)

    def receive(self, raw: bytes, now: float) -> Replied | None:
        """Processes a received frame.

        Raises:
            MalformedError: the peer broke the protocol; close the stream.
        """
        frame, data = read_frame(raw)
        id = frame.id
        if not 0 < id <= self._last or request_of(frame) is not None:
            raise MalformedError(f"received a reply to hop {id}, which was never sent")
        if id not in self._open:
            return None  # cancelled
        most_bytes, deadline = self._open[id]
        if frame.HasField("reply"):
            if id in self._incoming:
                raise MalformedError(f"received two replies to hop {id}")
            size_bytes = frame.size_bytes
            if size_bytes > most_bytes:
                raise MalformedError(
                    f"the reply to hop {id} has {size_bytes} bytes, {most_bytes} are allowed"
                )
            self._incoming[id] = frame, Assembly(size_bytes)
            self._incoming_bytes += size_bytes
            if self._incoming_bytes > QUOTA_BYTES:
                raise MalformedError(f"{self._incoming_bytes} bytes of replies arrive at once")
        elif id not in self._incoming or not data:
            raise MalformedError(f"received a frame of hop {id} before the start of its reply")
        head, assembly = self._incoming[id]
        payload = assembly.add(data)
        if payload is None:
            deadline.advance(now, len(data))
            return None
        del self._incoming[id], self._open[id]
        self._incoming_bytes -= head.size_bytes
        if id in self.outbox:  # refused early: do not send the rest of the request
            self.outbox.give_up(id)
        return Replied(id, head.reply, payload if head.size_bytes else None, head.hlc)


@dataclass(frozen=True, slots=True)
class Requested:
    """A request has arrived completely."""

    id: int
    request: Request
    payload: memoryview | None
    timeout_s: float  # the caller's timeout, minus the time reserved for the reply
    hlc: str


@dataclass(frozen=True, slots=True)
class Cancelled:
    """The caller no longer waits for a reply: cancel the handler."""

    id: int


@dataclass(slots=True)
class _Open:
    """A request that is still arriving, or has no reply yet."""

    request: Request
    timeout_s: float
    hlc: str
    until: float
    room: Quota
    assembly: Assembly | None  # None: complete
    arrival: ProgressDeadline
    held_bytes: int = 0  # received
    unwanted: bool = False  # cancelled or timed out: send no reply


class Responder:
    """The serving side of a stream; `until` is when `late` should be called.

    Capacity is reserved for bytes received, not for bytes announced.

    Args:
        bytes_max: returns the largest payload allowed for a request, or None if its network is
            unknown. It raises RefusedError to refuse the request without reading its payload.
        room: the caller's quota.
        unknown: the part of that quota that requests for unknown networks may use.
    """

    def __init__(
        self, bytes_max: Callable[[Request], int | None], room: Quota, unknown: Quota
    ) -> None:
        self.outbox = Outbox()
        self.until = math.inf
        self._bytes_max = bytes_max
        self._room = room
        self._unknown = unknown
        self._last = 0
        self._open: dict[int, _Open] = {}
        self._refused: dict[int, int] = {}  # remaining bytes to skip, by request

    def receive(self, raw: bytes, now: float) -> Requested | Cancelled | None:
        """Processes a received frame; refusals are sent from here.

        Raises:
            MalformedError: the caller broke the protocol; close the stream.
        """
        frame, data = read_frame(raw)
        id = frame.id
        request = request_of(frame)
        if request is not None:
            return self._begin(frame, request, data, len(raw), now)
        if frame.HasField("reply"):
            raise MalformedError("the calling side of a stream sent a reply")
        if not data:
            return self._give_up(id)
        if id in self._refused:
            self._drain(id, data)
            return None
        entry = self._open.get(id)
        if entry is None or entry.assembly is None:
            raise MalformedError(f"received {len(data)} bytes for hop {id}, which expects none")
        return self._add(id, entry, data, len(raw), now)

    def answer(
        self, id: int, reply: vnode_pb2.HopReply, payload: memoryview | None, hlc: str
    ) -> None:
        """Sends the reply of a handler that has ended, unless the request was cancelled."""
        entry = self._leave(id)
        if entry is not None and not entry.unwanted:
            head = vnode_pb2.HopFrame(id=id, reply=reply, hlc=hlc)
            self.outbox.put(head, NO_PAYLOAD if payload is None else payload)

    def end(self, id: int) -> None:
        """Notes that a handler has ended without a reply."""
        self._leave(id)

    def late(self, now: float) -> list[Cancelled]:
        """Refuses requests that did not arrive, or were not answered, in time."""
        out = []
        for id in [id for id, entry in self._open.items() if entry.until <= now]:
            entry = self._open[id]
            entry.until = math.inf
            if entry.assembly is not None:
                self._refuse(
                    id, entry.assembly.left_bytes, BUSY, "the request did not arrive in time"
                )
                self._leave(id)
            else:
                self._reply(id, BUSY, "the request timed out")
                entry.unwanted = True
                out.append(Cancelled(id))
        self.until = min((pending.until for pending in self._open.values()), default=math.inf)
        return out

    def close(self) -> None:
        """Releases everything; call it when the stream has ended and no handler runs."""
        for id in list(self._open):
            self._leave(id)

    def _begin(
        self,
        frame: vnode_pb2.HopFrame,
        request: Request,
        data: memoryview,
        raw_bytes: int,
        now: float,
    ) -> Requested | None:
        id, size_bytes = frame.id, frame.size_bytes
        if not self._last < id <= ID_MAX:
            raise MalformedError(f"hop {id} was started after hop {self._last}; ids must increase")
        self._last = id
        if len(self._refused) >= EXCHANGES_MAX:
            raise MalformedError(f"the caller keeps sending {len(self._refused)} refused requests")
        try:
            limit_bytes, room = self._bytes_max(request), self._room
            if limit_bytes is None:
                limit_bytes, room = UNKNOWN_BYTES_MAX, self._unknown
            if size_bytes > min(limit_bytes, PAYLOAD_BYTES_MAX):
                detail = f"a payload of {size_bytes} bytes is over the limit of {limit_bytes}"
                raise RefusedError(detail, code=TOO_LARGE)
            if not room.take(1, 0):
                raise RefusedError(NO_ROOM, code=BUSY)
        except RefusedError as error:
            self._refuse(id, size_bytes, cast("common_pb2.RefusalCode", error.code), str(error))
            self._drain(id, data)
            return None
        timeout_s, assembly = frame.timeout_ms / 1000, Assembly(size_bytes)
        arrival = ProgressDeadline(now, min(timeout_s, ARRIVAL_STALL_S), BYTES_PER_S_MIN)
        self.until = min(self.until, arrival.at)
        entry = _Open(request, timeout_s, frame.hlc, arrival.at, room, assembly, arrival)
        self._open[id] = entry
        return self._add(id, entry, data, raw_bytes, now)

    def _add(
        self, id: int, entry: _Open, data: memoryview, raw_bytes: int, now: float
    ) -> Requested | None:
        assembly = entry.assembly
        assert assembly is not None
        if not entry.room.take(0, raw_bytes):
            self._refuse(id, assembly.left_bytes, BUSY, NO_ROOM)
            self._leave(id)
            self._drain(id, data)
            return None
        entry.held_bytes += raw_bytes
        payload = assembly.add(data)
        if payload is None:
            entry.arrival.advance(now, len(data))
            entry.until = entry.arrival.at
            return None
        entry.assembly = None
        timeout_s = entry.timeout_s - min(REPLY_S, entry.timeout_s / 10)
        entry.until = now + timeout_s
        self.until = min(self.until, entry.until)
        return Requested(id, entry.request, payload if payload else None, timeout_s, entry.hlc)

    def _leave(self, id: int) -> _Open | None:
        entry = self._open.pop(id, None)
        if entry is not None:
            entry.room.give_back(1, entry.held_bytes)
        return entry

    def _refuse(self, id: int, left_bytes: int, code: common_pb2.RefusalCode, detail: str) -> None:
        """Refuses a request and skips the rest of it, for which no capacity is needed."""
        self._reply(id, code, detail)
        if left_bytes:
            self._refused[id] = left_bytes

    def _reply(self, id: int, code: common_pb2.RefusalCode, detail: str) -> None:
        reply = vnode_pb2.HopReply(refusal=refusal(code, detail))
        self.outbox.put(vnode_pb2.HopFrame(id=id, reply=reply), NO_PAYLOAD)

    def _drain(self, id: int, data: memoryview) -> None:
        left = self._refused.get(id, 0) - len(data)
        if left < 0:
            raise MalformedError(f"hop {id} has more bytes than announced")
        if left:
            self._refused[id] = left
        else:
            self._refused.pop(id, None)

    def _give_up(self, id: int) -> Cancelled | None:
        if not 0 < id <= self._last:
            raise MalformedError(f"hop {id} was cancelled before it was started")
        self._refused.pop(id, None)
        entry = self._open.get(id)
        if entry is None or entry.unwanted:
            self.outbox.drop(id)  # the rest of its reply, if any
            return None
        if entry.assembly is not None:
            self._leave(id)
            return None
        entry.unwanted = True  # its capacity is released when its handler ends
        return Cancelled(id)
