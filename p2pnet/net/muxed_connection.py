"""A multiplexed connection: yamux over Noise over TCP.

Runs on trio and does not import libp2p. Written data goes through a queue, so a cancelled writer
never leaves half a frame behind.
"""

from __future__ import annotations

from typing import Protocol

import trio

from p2pnet.errors import UnreachableError
from p2pnet.net.traffic import LIBP2P
from p2pnet.net.yamux import STREAMS_MAX, GoneAway, Opened, Stream, Yamux
from p2pnet.platforms.sockets import send_now

_READ_BYTES = 64 << 10
_PLAIN_BYTES_MAX = 65_535 - 16  # in a Noise message, whose length has two bytes
_LENGTH_BYTES = 2
_WRITE_S = 10.0  # a peer that accepts no data for this long is dead, or ignores the stream
_BACKLOG_BYTES = 64 << 10  # writers wait while this many bytes are unsent


class Cipher(Protocol):
    """The keys from the handshake. Raises an Exception for data that was tampered with."""

    def encrypt(self, data: bytes) -> bytes:
        """Encrypts a message for the peer."""

    def decrypt(self, data: bytes) -> bytes:
        """Decrypts a message from the peer."""


class SecureChannel:
    """An encrypted connection; a `streams.Pipe`.

    `ahead`: bytes already read from the TCP connection. Exceptions of trio and the cipher
    are passed on; the owner closes the socket.
    """

    def __init__(self, tcp: trio.SocketStream, ahead: bytes, cipher: Cipher) -> None:
        self.heard_at = trio.current_time()
        self._tcp = tcp
        self._ahead = bytearray(ahead)
        self._cipher = cipher
        self._unsent = b""

    async def read(self) -> bytes:
        """Returns all data that has arrived, at least one byte; b"" at EOF."""
        plain = b""
        while True:
            while (message := self._message()) is not None:
                plain += self._cipher.decrypt(message)
            if plain or not (data := await self._tcp.receive_some(_READ_BYTES)):
                return plain
            self.heard_at = trio.current_time()
            LIBP2P.received += len(data)
            self._ahead += data

    async def write(self, data: bytes) -> None:
        """Writes all of `data`. Must not be cancelled, unless the connection ends."""
        self.post(data)
        await self.flush()

    def busy(self) -> bool:
        """Whether data is left to `flush`."""
        return bool(self._unsent)

    def post(self, data: bytes) -> None:
        """Sends as much of `data` as the kernel accepts immediately, which is usually all of it.

        For a small message this saves two event loop iterations, a third of its cost. Must not be
        called while `busy`.
        """
        messages: list[bytes] = []
        for at in range(0, len(data), _PLAIN_BYTES_MAX):
            message = self._cipher.encrypt(data[at : at + _PLAIN_BYTES_MAX])
            messages += (len(message).to_bytes(_LENGTH_BYTES, "big"), message)
        sealed = b"".join(messages)
        LIBP2P.sent += len(sealed)
        sent = send_now(self._tcp.socket.fileno(), sealed)  # `flush` notices a broken connection
        self._unsent = sealed[sent:]

    async def flush(self) -> None:
        """Sends the rest. Must not be cancelled, unless the connection ends."""
        await self._tcp.send_all(self._unsent)
        self._unsent = b""

    def _message(self) -> bytes | None:
        size = _LENGTH_BYTES + int.from_bytes(self._ahead[:_LENGTH_BYTES], "big")
        if len(self._ahead) < size:
            return None
        message = bytes(self._ahead[_LENGTH_BYTES:size])
        del self._ahead[:size]
        return message


class MuxedConnection:
    """Multiplexes streams over a secure channel. `ahead` has bytes already read from it.

    Its streams use `yamux` and then call `send_queued`. Writers wait at `room` for a full queue.
    """

    def __init__(
        self, channel: SecureChannel, peer_id: str, *, initiator: bool, ahead: bytes = b""
    ) -> None:
        self._channel = channel
        self.peer_id = peer_id
        self._ahead = ahead
        self._ended = False
        self._started = trio.Event()
        self.yamux = Yamux(initiator=initiator)
        self._streams: dict[int, MuxedStream] = {}
        self._opened, self._to_accept = trio.open_memory_channel[MuxedStream](STREAMS_MAX)
        self._writer = trio.lowlevel.ParkingLot()
        self.room = trio.lowlevel.ParkingLot()

    @property
    def heard_at(self) -> float:
        """When the last byte arrived, on trio's clock."""
        return self._channel.heard_at

    async def run(self) -> None:
        """Reads and writes the streams' frames until the connection ends."""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._write_all)
                self._started.set()
                await self._read_all()
                nursery.cancel_scope.cancel()
        finally:
            self._ended = True
            self._opened.close()
            self.room.unpark_all()
            for stream in self._streams.values():
                stream.changed.unpark_all()

    async def ready(self) -> None:
        """Waits until `run` has begun."""
        await self._started.wait()

    def alive(self) -> bool:
        """Whether the connection still works, as far as is known."""
        return not self._ended

    async def open_stream(self) -> MuxedStream:
        """A new stream to the peer; raises UnreachableError."""
        if self._ended:
            raise UnreachableError("the connection is closed")
        return self._stream(self.yamux.open())

    async def accept_stream(self) -> MuxedStream:
        """The next stream that the peer opens; UnreachableError when the connection ends."""
        try:
            return await self._to_accept.receive()
        except trio.EndOfChannel:
            raise UnreachableError("the connection is closed") from None

    async def _read_all(self) -> None:
        data, self._ahead = self._ahead, b""
        while data or (data := await self._channel.read()):
            for event in self.yamux.receive(data):
                if isinstance(event, GoneAway):
                    return
                if isinstance(event, Opened):
                    opened = self._stream(event.stream)
                    try:
                        self._opened.send_nowait(opened)
                    except trio.WouldBlock:
                        self.end(opened)
                elif (stream := self._streams.get(event.stream.stream_id)) is not None:
                    stream.changed.unpark_all()
            self.send_queued()
            data = b""

    async def _write_all(self) -> None:
        while True:
            while not self._channel.busy():
                await self._writer.park()
            with trio.fail_after(_WRITE_S):
                await self._channel.flush()
            self.send_queued()
            self.room.unpark_all()

    def send_queued(self) -> None:
        """Sends what is queued, unless the writing task is busy with earlier data."""
        if self.yamux.outgoing_bytes and not self._channel.busy():
            self._channel.post(self.yamux.outgoing())
            if self._channel.busy():
                self._writer.unpark_all()

    def _stream(self, stream: Stream) -> MuxedStream:
        muxed = self._streams[stream.stream_id] = MuxedStream(self, stream)
        return muxed

    def end(self, stream: MuxedStream) -> None:
        """Aborts a stream in both directions."""
        self.yamux.reset(stream.state)
        if self._streams.get(stream.state.stream_id) is stream:
            del self._streams[stream.state.stream_id]
        stream.changed.unpark_all()
        self.send_queued()


class MuxedStream:
    """One stream of a `MuxedConnection`; a `streams.Pipe`."""

    def __init__(self, connection: MuxedConnection, state: Stream) -> None:
        self.state = state
        self.changed = trio.lowlevel.ParkingLot()
        self._connection = connection

    async def read(self) -> bytes:
        """Some bytes; b"" once the peer has closed its side."""
        while not (data := self._connection.yamux.read(self.state, _READ_BYTES)):
            if self.state.is_reset or not self._connection.alive():
                raise UnreachableError("the stream was reset")
            if self.state.finished_there:
                return b""
            await self.changed.park()
        self._connection.send_queued()  # reading may have queued a window update
        return data

    async def write(self, data: bytes) -> None:
        """Sends all of `data`; waits for capacity in the queue and in the flow-control window."""
        connection, left = self._connection, memoryview(data)
        while left:
            if not (connection.alive() and self.writable()):
                raise UnreachableError("the stream was reset")
            if connection.yamux.outgoing_bytes >= _BACKLOG_BYTES:
                await connection.room.park()
                continue
            size = connection.yamux.write(self.state, left[:_BACKLOG_BYTES])
            left = left[size:]
            connection.send_queued()
            if not size:
                with trio.move_on_after(_WRITE_S) as scope:
                    await self.changed.park()
                if scope.cancelled_caught:
                    raise UnreachableError(f"the peer read nothing for {_WRITE_S:.0f} s")

    async def close(self) -> None:
        """Ends our side of the stream. Never raises."""
        self._connection.yamux.finish(self.state)
        self._connection.send_queued()

    async def reset(self) -> None:
        """Aborts the stream in both directions. Never raises."""
        self._connection.end(self)

    def writable(self) -> bool:
        """Whether our side is open. The flow-control window may still be exhausted."""
        return not (self.state.is_reset or self.state.finished_here)

    def usable(self) -> bool:
        """Whether neither side has closed it."""
        return self.writable() and not self.state.finished_there and self._connection.alive()
