"""The local transport: a stream's messages over a Unix socket, between processes of one machine.

The gRPC call authenticates both sides and stays open, so its deadline, keepalive and final status
still apply. Only its messages bypass gRPC, its threads and TLS.

1. A caller that has dialled an address of its own network namespace listens on an abstract socket
   (unix(7)), and sends a random secret and that address with the call: an `Offer`.
2. A server that listens on that very address, and so is not behind a proxy, connects to the socket
   (`connect`) and says so when it accepts the call. Otherwise the messages go through gRPC.
3. Each side first sends a token, since any local user can open an abstract socket.

The socket's name and the tokens are HMACs of the secret and the server's certificate, so a peer can
neither choose the name nor pass an offer on. Abstract sockets belong to one network namespace, and
vanish with their process. Unlike in shared memory, a sender cannot change bytes that it has sent.
Linux only. Runs on the asyncio loop.
"""

from __future__ import annotations

import asyncio
import hmac
import ipaddress
import os
import secrets
import socket
from contextlib import suppress

from p2pnet.errors import ForgedError, MalformedError
from p2pnet.platforms import sockets, system

SWITCH = "P2PNET_LOCAL_TRANSPORT"  # an environment variable; "0" turns the transport off
SECRET_BYTES = 32  # a secret, a token
LOCAL_BYTES_MAX = 2 << 20  # above the largest hop frame
BUFFER_BYTES = 1 << 20  # of the kernel, for sending
YIELD_BYTES = 256 << 10  # after sending this much, other tasks get to run
BACKLOG = 8
_HEADER_BYTES = 4  # a message's length


def _is_enabled() -> bool:
    return system.IS_LINUX and os.environ.get(SWITCH) != "0"


def _derive(secret: bytes, certificate_digest: bytes) -> tuple[str, bytes, bytes]:
    """The socket's name, the caller's token and the server's token."""
    name, callers, servers = (
        hmac.digest(secret, label + certificate_digest, "sha256") for label in (b"n", b"c", b"s")
    )
    return f"\0p2pnet-{name.hex()}", callers, servers


def _is_own(target: str) -> bool:
    """Whether "host:port" has an IP address of this network namespace."""
    try:
        address = ipaddress.ip_address(target.rpartition(":")[0].strip("[]"))
        family = socket.AF_INET if address.version == 4 else socket.AF_INET6
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.bind((str(address), 0))
    except (ValueError, OSError):
        return False
    return True


class Offer:
    """The caller's side of the negotiation. Send `metadata` with the call, and `close` it after."""

    def __init__(self, listener: socket.socket, target: str, certificate_digest: bytes) -> None:
        secret = secrets.token_bytes(SECRET_BYTES)
        self.metadata = secret + target.encode()
        name, self._ours, self._theirs = _derive(secret, certificate_digest)
        self._listener = listener
        listener.setblocking(False)
        listener.bind(name)
        listener.listen(BACKLOG)

    def accept(self) -> LocalSocket:
        """The server's connection, which it made before it accepted the call.

        Raises:
            MalformedError: it has made none.
        """
        for _ in range(BACKLOG + 1):  # all that the kernel queues
            try:
                found, _ = self._listener.accept()
            except OSError:
                break
            with suppress(OSError):
                found.setblocking(False)
                if hmac.compare_digest(found.recv(SECRET_BYTES), self._theirs):
                    with suppress(OSError):  # it has ended the call already; the status says why
                        sockets.send_parts(found, [self._ours])
                    return LocalSocket(found)
            found.close()
        raise MalformedError("a peer claimed to be on this machine, but has not connected")

    def close(self) -> None:
        """Stops listening."""
        self._listener.close()


def offer(target: str, certificate_digest: bytes) -> Offer | None:
    """An offer for the server that was dialled at "host:port"; None if it cannot be local."""
    if not (_is_enabled() and _is_own(target)):
        return None
    listener = None
    try:
        listener = sockets.unix_socket()
        return Offer(listener, target, certificate_digest)
    except OSError:  # a sandbox forbids it
        if listener is not None:
            listener.close()
        return None


def connect(offered: bytes, addresses: set[str], certificate_digest: bytes) -> LocalSocket | None:
    """Takes up a caller's offer; None if the caller is elsewhere, or came through a proxy.

    Args:
        addresses: where this server listens, as "host:port".
    """
    secret, target = offered[:SECRET_BYTES], offered[SECRET_BYTES:].decode(errors="replace")
    port = target.rpartition(":")[2]
    if not _is_enabled() or addresses.isdisjoint((target, f"0.0.0.0:{port}", f"[::]:{port}")):
        return None
    name, theirs, ours = _derive(secret, certificate_digest)
    connection = None
    try:
        connection = sockets.unix_socket()
        connection.setblocking(False)
        connection.connect(name)  # a Unix socket connects at once, or fails
        connection.send(ours)
        return LocalSocket(connection, theirs)
    except OSError:
        if connection is not None:
            connection.close()
        return None


class LocalSocket:
    """Length-prefixed messages over a connected socket, for one reader and one writer at a time.

    It reads only while `read` is awaited, so a slow reader slows the sender down.

    Args:
        token: what the peer must send first, if it has not done so yet.
    """

    def __init__(self, connection: socket.socket, token: bytes = b"") -> None:
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, BUFFER_BYTES)
        self._socket = connection
        self._loop = asyncio.get_running_loop()
        self._token = token
        self._missing_bytes = len(token) or _HEADER_BYTES  # of a token, header or message
        self._in_message = False
        self._pieces: list[bytes] = []
        self._is_watched = False  # stays set between reads, which saves two system calls each
        self._reader: asyncio.Future[bytes | None] | None = None
        self._writer: asyncio.Future[None] | None = None
        self._unyielded_bytes = 0

    async def read(self) -> bytes | None:
        """The next message; None once either side has ended the connection.

        Raises:
            ForgedError: the peer's token is wrong.
            MalformedError: the message is too large.
        """
        if self._socket.fileno() < 0:
            return None
        if not self._is_watched:
            self._loop.add_reader(self._socket.fileno(), self._on_readable)
            self._is_watched = True
        self._reader = self._loop.create_future()
        return await self._reader

    def __aiter__(self) -> LocalSocket:
        return self

    async def __anext__(self) -> bytes:
        if (message := await self.read()) is None:
            raise StopAsyncIteration
        return message

    async def write(self, message: bytes) -> None:
        """Sends a message; raises OSError if the connection has ended."""
        header = len(message).to_bytes(_HEADER_BYTES, "big")
        sent, size_bytes = 0, _HEADER_BYTES + len(message)
        try:
            while sent < size_bytes:
                rest = header[sent:], memoryview(message)[max(0, sent - _HEADER_BYTES) :]
                with suppress(BlockingIOError):
                    sent += sockets.send_parts(self._socket, rest)
                if sent < size_bytes:
                    await self._until_writable()
        except asyncio.CancelledError:
            self.shut_down()  # nothing can follow half a message
            raise
        self._unyielded_bytes += size_bytes
        if self._unyielded_bytes >= YIELD_BYTES:
            self._unyielded_bytes = 0
            await asyncio.sleep(0)

    def shut_down(self, how: int = socket.SHUT_RDWR) -> None:
        """Ends the connection; messages that have arrived can still be read."""
        with suppress(OSError):
            self._socket.shutdown(how)

    def close(self) -> None:
        """Closes the socket, and wakes its reader and writer. A second call does nothing."""
        if (file := self._socket.fileno()) < 0:
            return
        self._loop.remove_reader(file)
        self._loop.remove_writer(file)
        self._socket.close()
        for waiter in (self._reader, self._writer):
            if waiter is not None and not waiter.done():
                waiter.set_result(None)

    async def _until_writable(self) -> None:
        self._writer = self._loop.create_future()
        self._loop.add_writer(self._socket.fileno(), self._on_writable)
        await self._writer

    def _on_writable(self) -> None:
        self._loop.remove_writer(self._socket.fileno())
        if self._writer is not None and not self._writer.done():
            self._writer.set_result(None)

    def _on_readable(self) -> None:
        reader = self._reader
        if reader is None or reader.done():
            self._loop.remove_reader(self._socket.fileno())
            self._is_watched = False
            return
        try:
            reader.set_result(self._receive())
        except BlockingIOError:
            pass
        except OSError:  # reset by the peer
            reader.set_result(None)
        except (ForgedError, MalformedError) as error:
            reader.set_exception(error)
            self.close()

    def _receive(self) -> bytes | None:
        """Reads on to the end of a message; raises BlockingIOError if that has not arrived."""
        while True:
            while self._missing_bytes:
                if not (piece := self._socket.recv(self._missing_bytes)):
                    return None
                self._pieces.append(piece)
                self._missing_bytes -= len(piece)
            data = b"".join(self._pieces)  # a single piece is not copied
            self._pieces.clear()
            self._missing_bytes = _HEADER_BYTES
            if self._token:
                if not hmac.compare_digest(data, self._token):
                    raise ForgedError("the local socket does not belong to the caller")
                self._token = b""
            elif self._in_message:
                self._in_message = False
                return data
            elif (size_bytes := int.from_bytes(data, "big")) > LOCAL_BYTES_MAX:
                raise MalformedError(f"a message of {size_bytes} bytes is too large")
            else:
                self._in_message, self._missing_bytes = True, size_bytes
