"""The libp2p swarm: dials and accepts connections, and sends and serves requests.

This module does not import libp2p: an `Upgrade` turns a TCP connection into an authenticated,
multiplexed one. Every task belongs to one nursery, every wait has a deadline, and an error on one
stream or connection does not affect others.
"""

from __future__ import annotations

import logging
import math
import socket
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from weakref import WeakValueDictionary

import trio

from p2pnet.base.keys import peer_id_bytes, short
from p2pnet.errors import (
    CancelledByUs,
    LocalError,
    MalformedError,
    RefusedError,
    RemoteError,
    ResourceError,
    UnreachableError,
    UsageError,
    reraised,
)
from p2pnet.net import multiaddr
from p2pnet.net.connection_limits import group_of
from p2pnet.net.connections import Connection, Connections, enable_keepalive
from p2pnet.net.interfaces import is_offline, reachable_addrs
from p2pnet.net.listener import InboundHandshakes
from p2pnet.net.multiaddr import ip_group
from p2pnet.net.muxed_connection import MuxedConnection, MuxedStream
from p2pnet.net.nat import tunnel_shell
from p2pnet.net.network import (
    MESSAGE_BYTES_MAX,
    NEXT_DIAL_S,
    ConnectionChange,
    Handler,
    NotAdmittedError,
)
from p2pnet.net.streams import NotSpokenError, StreamHandler, answer, answering

_log = logging.getLogger(__name__)

_DIAL_S = 5.0  # the minimum timeout of a dial
_REDIAL_S = 1.0  # TCP resends a lost SYN after 1, 2 and 4 s; by then a new dial is faster
_STREAMS_MAX = 4096  # served concurrently, over all peers
_CONNECTION_STREAMS_MAX = 32  # served concurrently, per connection
_LINGER_S = 5.0  # for the peer to close its side of a stream too


# The security and muxer handshake of a new connection, given the peer that we dialled, or None for
# an inbound connection. It raises any Exception on failure; the caller closes the socket.
Upgrade = Callable[[trio.SocketStream, str | None], Awaitable[MuxedConnection]]


@dataclass(slots=True, eq=False)
class _Dial:
    """An attempt to connect to one address.

    It continues when the next address is tried (Happy Eyeballs, RFC 8305) or the caller gives up:
    reaching a distant relay can take longer than a failure detector's probe may last.
    """

    peer_id: str
    addr: str
    started_at: float
    scope: trio.CancelScope = field(default_factory=lambda: trio.CancelScope(deadline=-math.inf))
    over: trio.Event = field(default_factory=trio.Event)
    accepted: bool = False  # TCP has connected; the handshake follows
    error: RemoteError | None = None

    @property
    def failure(self) -> str:
        """The reason why the attempt has not produced a connection."""
        if self.error is not None:
            return str(self.error)
        return f"no answer within {trio.current_time() - self.started_at:.1f} s"


@dataclass(eq=False)
class Swarm:
    """Implements `Network`, except for the parts that need libp2p.

    A connection is kept until it fails, times out or is dropped. At `connections_max`, a
    new dial closes the one that has been idle longest.
    """

    peer_id: str
    _upgrade: Upgrade
    _nursery: trio.Nursery
    connections_max: int
    inbound_connections_max: int
    silence_s: float

    def __post_init__(self) -> None:
        self._connections = Connections(self.connections_max)
        self._handlers: dict[str, StreamHandler] = {}
        self._dials: dict[_Dial, None] = {}  # oldest first
        self._handshakes = InboundHandshakes(self._nursery, self._accept)
        self._group_locks: WeakValueDictionary[str, trio.Lock] = WeakValueDictionary()
        self._answering = 0
        self._addrs: tuple[str, ...] = ()
        self._bound: list[tuple[str, int]] = []  # empty if the addresses to announce were given
        self._relay_addrs: tuple[str, ...] = ()
        self._plain: dict[bytes, Callable[[trio.SocketStream], Awaitable[None]]] = {}
        self.listening: tuple[tuple[str, int], ...] = ()
        """The (host, port) pairs on which this node accepts connections."""

    def addrs(self) -> tuple[str, ...]:
        """The multiaddrs at which others may reach us, without /p2p/; none for a client."""
        return (*self._relay_addrs, *self._addrs)

    def own_addrs(self) -> tuple[str, ...]:
        """Like `addrs`, without the addresses of relays."""
        return self._addrs

    def announce_relays(self, relays: Sequence[str]) -> None:
        """Announces relays' addresses, ahead of this machine's own."""
        self._relay_addrs = tuple(relays)
        self._identity_changed()

    def refresh_addrs(self) -> bool:
        """Reads this machine's addresses again; returns whether `addrs` has changed.

        They change with a new network, DHCP lease or VPN. If only loopback is left, as while
        switching networks, the old addresses are kept.
        """
        found = reachable_addrs(self._bound)
        if not found or found == self._addrs or is_offline(found) > is_offline(self._addrs):
            return False
        self._addrs = found
        self._identity_changed()
        return True

    def _identity_changed(self) -> None:
        """Called when this node's addresses or protocols have changed; for subclasses."""

    def serve(self, protocol: str, handler: Handler) -> None:
        """Answers `protocol` with `handler` from now on."""

        async def fairly_queued(peer_id: str, message: bytes) -> bytes | None:
            # Fair queueing: each IP group starts one request per event loop iteration, so a group
            # that sends many delays only itself. The lock is held for just one iteration.
            group = ip_group(peer_id, self.seen_at(peer_id))
            async with self._group_locks.setdefault(group, trio.Lock()):
                pass
            return await handler(peer_id, message)

        self._handlers[protocol] = answering(fairly_queued)
        self._identity_changed()

    def serve_plain(
        self, first_byte: bytes, handler: Callable[[trio.SocketStream], Awaitable[None]]
    ) -> None:
        """Passes connections that start with `first_byte`, which libp2p never sends, to `handler`.

        Sharing the port avoids opening another in routers and firewalls. The handler has as much
        time as a handshake; then the socket is closed, but a `dup()` of it stays open.
        """
        self._plain[first_byte] = handler

    def watch(self, callback: Callable[[ConnectionChange], None]) -> None:
        """Calls `callback` when a peer's first connection opens and its last one closes."""
        self._connections.watch(callback)

    def connected(self) -> tuple[str, ...]:
        """The peers with a live connection, sorted."""
        return self._connections.peers()

    def seen_at(self, peer_id: str) -> str:
        """The observed multiaddr of a connected peer; "" if unknown."""
        connection = self._connections.best(peer_id)
        return connection.addr if connection is not None else ""

    def offences(self, peer_id: str) -> int:
        """How often a peer has recently violated a protocol."""
        return self._connections.offences(peer_id)

    async def drop(self, peer_id: str) -> None:
        """Closes every connection to a peer and forgets its addresses."""
        self._connections.forget(peer_id)
        await trio.lowlevel.checkpoint()

    # Requests

    async def request(
        self,
        peer_id: str,
        protocol: str,
        message: bytes,
        *,
        timeout_s: float,
        addrs: Sequence[str] = (),
        wants_reply: bool = True,
    ) -> bytes:
        """Sends one message and returns the reply; see `Network.request`."""
        if len(message) > MESSAGE_BYTES_MAX:
            raise ValueError(f"a message has {len(message)} bytes, over {MESSAGE_BYTES_MAX}")
        deadline = trio.current_time() + timeout_s
        if (connection := self._connections.best(peer_id)) is not None:
            try:
                return await self._ask(connection, protocol, message, wants_reply, deadline)
            except UnreachableError:
                # The connection may have died unnoticed since its last use: retry once on
                # a new one, but not if it is still alive.
                if connection.live or trio.current_time() >= deadline:
                    raise
        left_s = max(0.0, deadline - trio.current_time())
        await self.connect(peer_id, addrs, timeout_s=left_s)
        if (connection := self._connections.best(peer_id)) is None:
            raise UnreachableError(f"peer {short(peer_id)} closed the connection immediately")
        return await self._ask(connection, protocol, message, wants_reply, deadline)

    async def _ask(
        self, connection: Connection, protocol: str, message: bytes, wants_reply: bool, by: float
    ) -> bytes:
        who = f"peer {short(connection.peer_id)}"
        pool = connection.pool(protocol)
        started = False
        reply = b""
        connection.asking += 1
        try:
            with trio.CancelScope(deadline=by) as scope:
                async with pool.slot():
                    started = True
                    reply = await pool.ask(message, wants_reply=wants_reply)
        except UnreachableError as error:
            if not connection.muxed.alive():  # noticed here first
                self._connections.end(connection)
            raise UnreachableError(f"{who} did not answer: {error}") from error
        except RemoteError as error:
            if not isinstance(error, NotSpokenError):
                self._connections.offence(connection.peer_id, str(error))
            raise MalformedError(f"{who}: {error}") from error
        finally:
            connection.asking -= 1
            connection.used_at = trio.current_time()
        if not scope.cancelled_caught:
            return reply
        if started:  # otherwise only our own queue was too long
            self._on_timeout(connection)
        raise UnreachableError(f"{who} did not answer in time")

    def _on_timeout(self, connection: Connection) -> None:
        """Handles a request timeout: the peer may be slow, or gone.

        A slow peer stays connected: closing the connection would end all other requests
        there, and add handshakes to a busy swarm. A silent peer is disconnected (which
        frees a stuck write) and forgotten.
        """
        if trio.current_time() - connection.muxed.heard_at >= self.silence_s:
            self._connections.forget(connection.peer_id)

    # Dialling

    async def connect(self, peer_id: str, addrs: Sequence[str], *, timeout_s: float) -> None:
        dials: dict[str, _Dial] = {}
        with trio.move_on_after(timeout_s) as scope:
            candidates = list(addrs) or self._connections.remembered(peer_id)
            for number, addr in enumerate(candidates):
                if self._connections.best(peer_id) is not None:
                    return
                dial = dials[addr] = self._start_dial(peer_id, addr, timeout_s)
                with trio.move_on_after(NEXT_DIAL_S):
                    await dial.over.wait()
                if dial.accepted:  # concurrent handshakes would only slow busy machines down
                    left_s = max(0.0, scope.deadline - trio.current_time())
                    with trio.move_on_after(left_s / (len(candidates) - number)):
                        await dial.over.wait()
            for dial in dials.values():
                await dial.over.wait()
        if self._connections.best(peer_id) is None:
            for dial in dials.values():
                if isinstance(dial.error, NotAdmittedError):
                    raise NotAdmittedError(str(dial.error))
            failures = [f"{addr}: {dial.failure}" for addr, dial in dials.items()]
            why = "; ".join(failures) or ("no time" if scope.cancelled_caught else "no address")
            raise UnreachableError(f"no connection to peer {short(peer_id)}: {why}")

    def _start_dial(self, peer_id: str, addr: str, timeout_s: float) -> _Dial:
        """Starts dialling an address, or joins a dial to it that has just started."""
        now = trio.current_time()
        for dial in self._dials:
            if (dial.peer_id, dial.addr) == (peer_id, addr) and now < dial.started_at + _REDIAL_S:
                break
        else:
            dial = _Dial(peer_id, addr, now)
            self._dials[dial] = None
            self._nursery.start_soon(self._run_dial, dial)
        dial.scope.deadline = max(dial.scope.deadline, now + max(timeout_s, _DIAL_S))
        return dial

    async def _run_dial(self, dial: _Dial) -> None:
        try:
            with dial.scope:
                await self._dial(dial)
                for other in self._dials:
                    if other.peer_id == dial.peer_id and other is not dial:
                        other.scope.cancel()
        except RemoteError as error:
            dial.error = error
        finally:
            del self._dials[dial]
            dial.over.set()

    async def identify(self, addr: str, *, timeout_s: float) -> str:
        """Connects to a multiaddr that ends in /p2p/PEER_ID; returns the peer id.

        Raises:
            UnreachableError: no peer answers there, or another one.
            UsageError: the multiaddr is invalid.
        """
        end = _parse_user_addr(addr)
        if not end.peer_id:
            raise UsageError(f"{addr} has no peer id: it must end in /p2p/PEER_ID")
        await self.connect(end.peer_id, [end.where], timeout_s=timeout_s)
        return end.peer_id

    async def _dial(self, dial: _Dial) -> None:
        peer_id, addr = dial.peer_id, dial.addr
        end = multiaddr.parse(addr)
        is_relay = end.peer_id not in ("", peer_id)
        peer_id_bytes(peer_id)
        self._connections.make_room()
        try:
            tcp = await tunnel_shell.open_stream(end.host, end.port, peer_id if is_relay else "")
        except OSError as error:
            raise UnreachableError(_reason(error)) from error
        except ValueError as error:  # an invalid host name
            raise UnreachableError(f"{addr} has an invalid host name") from error
        dial.accepted = True
        connection: Connection | None = None
        try:
            enable_keepalive(tcp, len(self._connections))
            # Record the IP address, not the DNS name, which anyone can point anywhere.
            host, port = tcp.socket.getpeername()[:2]
            where = multiaddr.of_socket(host, port)
            connection = Connection(tcp, await self._upgrade(tcp, peer_id), where)
            self._nursery.start_soon(self._run_connection, connection)
            await connection.settled.wait()
        except UnreachableError:
            raise
        except Exception as error:
            raise UnreachableError(f"the handshake failed: {error!r}") from error
        finally:
            if connection is None or not connection.live:
                tcp.socket.close()
        if not connection.live:
            raise UnreachableError("the peer closed the connection immediately")
        self._connections.remember(peer_id, addr if is_relay else end.where)

    # Serving

    async def listen(self, listen: Sequence[str], announce: Sequence[str]) -> None:
        """Starts accepting connections; raises ResourceError and UsageError.

        With port 0, all addresses get the same port if possible, because the peers that test our
        reachability know only one of them.
        """
        listeners: list[trio.SocketListener] = []
        try:
            for addr in listen:
                end = _parse_user_addr(addr)
                port = end.port or (listeners[0].socket.getsockname()[1] if listeners else 0)
                try:
                    listeners += await _listeners(end.host, port, or_any=not end.port)
                except OSError as error:
                    raise ResourceError(f"cannot listen on {addr}: {_reason(error)}") from error
            bound = [listener.socket.getsockname()[:2] for listener in listeners]
            self._bound = [] if announce else bound
            self.listening = tuple(bound)
            announced = tuple(_parse_user_addr(addr).where for addr in announce)
            self._addrs = announced or reachable_addrs(bound)
        except BaseException:
            for listener in listeners:
                listener.socket.close()
            raise
        for listener in listeners:
            self._nursery.start_soon(self._handshakes.accept, listener)

    def close(self) -> None:
        """Ends every connection and task."""
        for peer_id in self.connected():
            self._connections.forget(peer_id)
        self._nursery.cancel_scope.cancel()

    async def _accept(self, tcp: trio.SocketStream) -> None:
        """Serves an inbound connection from handshake to end."""
        try:
            host, port = tcp.socket.getpeername()[:2]
        except OSError:
            return  # already disconnected
        group = group_of(host)
        if not self._has_room(group):
            return
        muxed: MuxedConnection | None = None
        try:
            with self._handshakes.handshake(group):
                enable_keepalive(tcp, len(self._connections))
                if handler := self._plain.get(await tcp.socket.recv(1, socket.MSG_PEEK)):
                    await handler(tcp)
                    return
                muxed = await self._upgrade(tcp, None)
        except Exception as error:
            _log.debug("the handshake of an inbound connection failed: %r", error)
        if muxed is None:
            return
        if self._connections.admits(muxed.peer_id) and self._has_room(group, make=True):
            await self._run_connection(Connection(tcp, muxed, multiaddr.of_socket(host, port)))

    def _has_room(self, group: str, *, make: bool = False) -> bool:
        """Whether an inbound connection fits. If `make`, closes the one that it replaces."""
        if len(self._connections) < self.inbound_connections_max:
            return True
        replaced = self._connections.replaceable(group)
        if replaced is not None and make:
            self._connections.end(replaced)
        return replaced is not None

    async def _run_connection(self, connection: Connection) -> None:
        """Runs a connection until it ends, and serves the streams that the peer opens."""
        try:
            async with trio.open_nursery() as nursery:

                async def run() -> None:
                    await connection.muxed.run()
                    nursery.cancel_scope.cancel()

                nursery.start_soon(run)
                await connection.muxed.ready()
                self._connections.add(connection)
                connection.settled.set()
                while True:
                    stream = await connection.muxed.accept_stream()
                    if self._is_full(connection):
                        # Let streams that have just ended update the counters.
                        await trio.lowlevel.checkpoint()
                    if self._is_full(connection):
                        await stream.reset()
                    else:
                        nursery.start_soon(self._answer, connection, stream)
                        await trio.lowlevel.checkpoint()  # lets it update the counters
        except* Exception as errors:
            _log.debug("the connection to peer %s ended: %r", short(connection.peer_id), errors)
        finally:
            self._connections.end(connection)
            connection.settled.set()

    def _is_full(self, connection: Connection) -> bool:
        """Whether the limit of inbound streams is reached."""
        full = self._answering >= _STREAMS_MAX
        return full or connection.answering >= _CONNECTION_STREAMS_MAX

    async def _answer(self, connection: Connection, stream: MuxedStream) -> None:
        """Serves one stream. Errors end only this stream."""
        who = short(connection.peer_id)
        connection.used_at = trio.current_time()
        connection.answering += 1
        self._answering += 1
        try:
            try:
                await answer(stream, connection.peer_id, self._handlers)
                await stream.close()
                with trio.move_on_after(_LINGER_S):
                    while await stream.read():
                        pass
            except (UnreachableError, RefusedError) as error:
                _log.debug("a stream of peer %s: %s", who, error)
            except CancelledByUs as error:
                _log.debug("peer %s was not served: %s", who, error)
            except LocalError as error:
                _log.warning("could not serve peer %s: %s", who, error)
            except RemoteError as error:
                self._connections.offence(connection.peer_id, str(error))
            except Exception:
                _log.exception("a handler failed on a message of peer %s", who)
                self._connections.offence(connection.peer_id, "a handler failed")
            await stream.reset()
        finally:
            connection.answering -= 1
            self._answering -= 1


async def _listeners(host: str, port: int, *, or_any: bool) -> list[trio.SocketListener]:
    """Listens on a port; if that is taken and `or_any` is set, on a free one."""
    try:
        return list(await trio.open_tcp_listeners(port, host=host))
    except OSError:
        if not (port and or_any):
            raise
    return list(await trio.open_tcp_listeners(0, host=host))


def _parse_user_addr(addr: str) -> multiaddr.Endpoint:
    with reraised(MalformedError, as_=UsageError):
        return multiaddr.parse(addr)


def _reason(error: OSError) -> str:
    """The system's error message, which trio wraps, for a dial in a group of attempts."""
    cause: BaseException | None = error
    while cause is not None:
        if isinstance(cause, OSError) and cause.strerror:
            return cause.strerror.rpartition(": ")[2]  # trio puts the address before it
        cause = cause.exceptions[0] if isinstance(cause, ExceptionGroup) else cause.__cause__
    return str(error)
