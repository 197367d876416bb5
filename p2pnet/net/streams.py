"""Requests and replies over a connection's streams, for clients and servers.

A stream starts with multistream-select (github.com/multiformats/multistream-select), whose lines
are framed like our messages. The client sends its lines together with its first message, and reuses
the stream, because opening one costs several times as much as a request. Runs on trio and does not
import libp2p.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Container, Mapping
from contextlib import asynccontextmanager
from typing import Protocol

import trio

from p2pnet.base.text import printable
from p2pnet.errors import MalformedError, RefusedError, UnreachableError
from p2pnet.net.muxed_connection import MuxedStream
from p2pnet.net.network import MESSAGE_BYTES_MAX, Handler
from p2pnet.net.varint import frame, take_frame

_MULTISTREAM = "/multistream/1.0.0"
_NOT_AVAILABLE = "na"
_REFUSED = "/p2pnet/refused/1.0.0 "  # replaces the first line; the reason follows
_WHY_CHARS_MAX = 200
_LINE_BYTES_MAX = 1024
_PROPOSALS_MAX = 16  # protocols that a peer may ask for on one stream
_NEGOTIATION_S = 10.0
_MESSAGE_S = 30.0  # from a message's first bytes to its last
_IDLE_S = 600.0  # between two messages
_STREAMS_PER_PROTOCOL = 8


class NotSpokenError(MalformedError):
    """The peer does not support the protocol. This is not a protocol violation."""


class Pipe(Protocol):
    """A byte stream in both directions. Its methods raise UnreachableError if it is broken."""

    async def read(self) -> bytes:
        """Some bytes; b"" once the peer has closed its side."""

    async def write(self, data: bytes) -> None:
        """Writes all of `data`."""


class StreamReader:
    """A buffered reader of a stream, for multistream lines, messages or raw bytes."""

    def __init__(self, stream: Pipe) -> None:
        self.stream = stream
        self._ahead = bytearray()  # read from the stream, not yet parsed

    async def line(self) -> str | None:
        """The next multistream line; None at the end of the stream."""
        while (data := take_frame(self._ahead, _LINE_BYTES_MAX)) is None:
            if not await self._more():
                return None
        return _line(data)

    async def message(self, idle_s: float) -> bytes | None:
        """The next message; None if the stream ends or stays silent for `idle_s`.

        Raises:
            MalformedError: the message is too large, or takes too long.
        """
        deadline, begun = trio.current_time() + idle_s, False
        while (message := take_frame(self._ahead, MESSAGE_BYTES_MAX)) is None:
            if self._ahead and not begun:
                deadline, begun = trio.current_time() + _MESSAGE_S, True
            with trio.CancelScope(deadline=deadline) as scope:
                if not await self._more():
                    return None
            if scope.cancelled_caught:
                if begun:
                    raise MalformedError(f"a message took over {_MESSAGE_S:.0f} s to arrive")
                return None
        return message

    async def exactly(self, size: int) -> bytes | None:
        """The next `size` plain bytes; None if the stream ends first."""
        while len(self._ahead) < size:
            if not await self._more():
                return None
        data, self._ahead = bytes(self._ahead[:size]), self._ahead[size:]
        return data

    def unparsed(self) -> bytes:
        """Removes and returns what was read from the stream but not yet parsed."""
        data, self._ahead = bytes(self._ahead), bytearray()
        return data

    async def _more(self) -> bool:
        data = await self.stream.read()
        self._ahead += data
        return bool(data)


# Takes over a stream once its protocol is negotiated.
StreamHandler = Callable[[StreamReader, str], Awaitable[None]]


def answering(handler: Handler) -> StreamHandler:
    """Wraps a `Handler` in a stream handler that answers each message."""

    async def serve(reader: StreamReader, peer_id: str) -> None:
        while (message := await reader.message(_IDLE_S)) is not None:
            reply = await handler(peer_id, message)
            if reply is not None:
                await reader.stream.write(frame(reply))

    return serve


async def answer(stream: MuxedStream, peer_id: str, handlers: Mapping[str, StreamHandler]) -> None:
    """Negotiates the protocol of a stream that a peer opened, and serves it to its end.

    Raises:
        MalformedError, and anything that a handler raises.
    """
    reader = StreamReader(stream)
    with trio.move_on_after(_NEGOTIATION_S) as scope:
        protocol = await settle(reader, handlers)
    if scope.cancelled_caught:
        raise MalformedError("the protocol negotiation of a stream timed out")
    if protocol is not None:
        await handlers[protocol](reader, peer_id)


async def settle(reader: StreamReader, spoken: Container[str]) -> str | None:
    """Negotiates as the server; returns the first proposed protocol that is in `spoken`.

    Returns None if the peer ends the stream without proposing one.

    Raises:
        MalformedError: not multistream-select, or too many unknown protocols.
    """
    if (hello := await reader.line()) is None:
        return None
    _check_refusal(hello)
    if hello != _MULTISTREAM:
        raise MalformedError("a stream does not begin with multistream-select")
    await reader.stream.write(_framed(_MULTISTREAM))
    for turn in range(_PROPOSALS_MAX):
        try:
            if (proposal := await reader.line()) is None:
                return None
        except MalformedError:
            if turn == 0:
                raise
            return None  # the message that followed the proposal of an unknown protocol
        if proposal in spoken:
            await reader.stream.write(_framed(proposal))
            return proposal
        await reader.stream.write(_framed(_NOT_AVAILABLE))
    raise MalformedError("the peer proposed too many unknown protocols")


async def propose(stream: Pipe, protocol: str, first: bytes = b"") -> StreamReader:
    """Negotiates as the client on a new stream, and sends `first` along.

    Raises:
        NotSpokenError: the peer does not speak the protocol.
        UnreachableError: the stream ended.
    """
    await stream.write(proposal(protocol) + first)
    reader = StreamReader(stream)
    await agreed(reader, protocol)
    return reader


def proposal(protocol: str) -> bytes:
    """The bytes that propose a protocol. Its first message may follow immediately."""
    return _framed(_MULTISTREAM) + _framed(protocol)


async def agreed(reader: StreamReader, protocol: str) -> None:
    """Waits until the peer has accepted a `proposal`; raises like `propose`."""
    for expected in (_MULTISTREAM, protocol):
        got = await reader.line()
        if got is None:
            raise UnreachableError("the peer closed the stream")
        _check_refusal(got)
        if got != expected:
            raise NotSpokenError(f"the peer does not speak {protocol}")


class Pool:
    """A pool of one connection's streams for one protocol, reused between requests.

    A stream carries one request at a time. A caller of `ask` must hold a `slot`; if the caller is
    cancelled, only its own stream ends.
    """

    def __init__(self, open_stream: Callable[[], Awaitable[MuxedStream]], protocol: str) -> None:
        self._slots = trio.Semaphore(_STREAMS_PER_PROTOCOL)
        self._open_stream = open_stream
        self._protocol = protocol
        self._idle: list[tuple[MuxedStream, StreamReader]] = []

    @asynccontextmanager
    async def slot(self) -> AsyncIterator[None]:
        """Permission for one request; waits while all slots are taken."""
        try:
            self._slots.acquire_nowait()  # saves an event loop iteration
        except trio.WouldBlock:
            await self._slots.acquire()
        try:
            yield
        finally:
            self._slots.release()

    async def ask(self, message: bytes, *, wants_reply: bool) -> bytes:
        """Sends a message and returns the reply, or b"" if none is wanted.

        The peer may have closed a reused stream meanwhile: if it ends before a reply,
        the request is retried once on a new one.

        Raises:
            UnreachableError: the stream ended before the reply.
            MalformedError: the reply is too large, or the peer does not speak the protocol.
        """
        while self._idle and wants_reply:
            stream, reader = self._idle.pop()
            if not stream.usable():
                await stream.reset()
                continue
            try:
                return await self._exchange(stream, reader, frame(message))
            except UnreachableError:
                break
        stream = await self._open_stream()
        try:
            reader = await propose(stream, self._protocol, frame(message))
            if not wants_reply:
                return await _end(stream)
        except BaseException:
            await stream.reset()
            raise
        return await self._exchange(stream, reader)

    async def _exchange(
        self, stream: MuxedStream, reader: StreamReader, request: bytes = b""
    ) -> bytes:
        try:
            if request:
                await stream.write(request)
            reply = await reader.message(float("inf"))  # the caller has the deadline
            if reply is None:
                raise UnreachableError("the peer ended the stream without a reply")
        except BaseException:
            await stream.reset()
            raise
        self._idle.append((stream, reader))
        return reply


async def _end(stream: MuxedStream) -> bytes:
    """Ends a stream whose only message wants no reply, and waits until the peer does too.

    This shows that the message was read. The stream cannot be reused: some peers reply
    anyway (py-libp2p echoes an ADD_PROVIDER, then resets), which must not be taken for
    the next reply.

    Raises:
        UnreachableError: the peer reset the stream without reading the message.
    """
    await stream.close()
    answered = False
    try:
        while await stream.read():
            answered = True
    except UnreachableError:
        if not answered:
            raise
    await stream.reset()
    return b""


def refusal(why: str) -> bytes:
    """The line that replaces the multistream header to tell a peer why it may not connect."""
    return _framed(_REFUSED + why[:_WHY_CHARS_MAX])


async def read_refusal(stream: Pipe) -> str:
    """Reads a peer's first line. Returns its reason if that is a `refusal`, and otherwise ""."""
    try:
        _check_refusal(await StreamReader(stream).line() or "")
    except RefusedError as error:
        return str(error)
    except (MalformedError, UnreachableError):
        pass
    return ""


def _check_refusal(line: str) -> None:
    """Raises RefusedError if the line is a `refusal`."""
    if line.startswith(_REFUSED):
        raise RefusedError(printable(line.removeprefix(_REFUSED)[:_WHY_CHARS_MAX]))


def _framed(line: str) -> bytes:
    return frame(line.encode() + b"\n")


def _line(data: bytes) -> str:
    if not data.endswith(b"\n"):
        raise MalformedError("a multistream line does not end in a newline")
    try:
        return data[:-1].decode()
    except UnicodeDecodeError:
        raise MalformedError("a multistream line is not UTF-8") from None
