"""The only module that uses py-libp2p: Noise and yamux over TCP, identify and ping.

It uses py-libp2p's Noise handshake and identify message, but not its host and swarm, whose defects
have no workaround: a handler that raises stops the host, inbound connections keep their slots until
the node stops, an unresponsive peer blocks `connect()` and `close()` forever, and callers cannot
choose which addresses are dialled. `swarm.Swarm` replaces them, and `muxed_connection` replaces the
muxer.
"""

from __future__ import annotations

import importlib.util
import logging
import sys
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass, field
from typing import Any

import trio
from google.protobuf.message import DecodeError

from p2pnet.base.core import keep_latest
from p2pnet.base.keys import KeyPair, parse_message, public_key_of, short
from p2pnet.errors import MalformedError, RefusedError, RemoteError, UnreachableError
from p2pnet.net import multiaddr
from p2pnet.net.allowlist import Admits, MembershipCheck, Refuses, admit_all
from p2pnet.net.connections import Connection, Identity
from p2pnet.net.muxed_connection import MuxedConnection, SecureChannel
from p2pnet.net.network import NotAdmittedError, duplicate_identity_warning
from p2pnet.net.streams import (
    Pipe,
    StreamReader,
    agreed,
    proposal,
    propose,
    read_refusal,
    refusal,
    settle,
)
from p2pnet.net.swarm import Swarm
from p2pnet.net.traffic import LIBP2P
from p2pnet.net.varint import frame
from p2pnet.v1.session_pb2 import Credentials

# Their `__init__` files import transports, metrics and a resolver that no node uses. Parents first.
DEFERRED = (
    "libp2p",
    "libp2p.identity",
    "libp2p.identity.identify",
    "libp2p.network",
    "libp2p.security",
    "libp2p.transport",
)


@contextmanager
def _deferred_inits(names: Sequence[str]) -> Iterator[None]:
    """Lets packages' submodules be imported without running the packages' `__init__`.

    An `__init__` is deferred until someone accesses an attribute of the package itself.
    tests/net/test_libp2p_import.py fails if libp2p changes in a way that makes this unsafe.
    """
    for name in names:
        if name not in sys.modules:
            _defer_init(name)
    yield


def _defer_init(name: str) -> None:
    spec = importlib.util.find_spec(name)
    if spec is None or (loader := spec.loader) is None:
        return
    package = importlib.util.module_from_spec(spec)

    def load_all(attribute: str) -> Any:
        if attribute.startswith("__"):
            raise AttributeError(attribute)
        del package.__getattr__
        loader.exec_module(package)
        return getattr(package, attribute)

    package.__getattr__ = load_all  # type: ignore[method-assign]
    sys.modules[name] = package
    parent, _, child = name.rpartition(".")
    if parent:
        setattr(sys.modules[parent], child, package)


with _deferred_inits(DEFERRED):
    from libp2p.crypto.ed25519 import create_new_key_pair
    from libp2p.crypto.x25519 import create_new_key_pair as create_x25519
    from libp2p.identity.identify.pb.identify_pb2 import Identify
    from libp2p.io.trio import TrioTCPStream
    from libp2p.network.connection.raw_connection import RawConnection
    from libp2p.peer.id import ID
    from libp2p.security.noise.exceptions import PeerIDMismatchesPubkey
    from libp2p.security.noise.messages import NoiseExtensions, NoiseHandshakePayload
    from libp2p.security.noise.patterns import PatternXX
    from libp2p.security.noise.transport import PROTOCOL_ID as NOISE

_log = logging.getLogger(__name__)

_READ_BYTES = 64 * 1024
_IDENTIFY_S = 10.0
_ADDRS_MAX = 16  # kept per peer
_PROTOCOLS_MAX = 1024
_PROTOCOL_CHARS_MAX = 16 << 10  # over all protocols of a peer
_REFUSAL_S = 1.0
_LOGGED_MAX = 100  # remembered peers whose refusal was logged
STALE_PEER_ID = "the node there has another peer id: ask its owner for its current link or address"
_AGENT = "p2pnet"
_YAMUX = "/yamux/1.0.0"
_IDENTIFY = "/ipfs/id/1.0.0"
_PUSH = "/ipfs/id/push/1.0.0"
_PUSH_AFTER_S = 0.2  # debounces changes into one identify push
_PING = "/ipfs/ping/1.0.0"
_ED25519_PUBLIC_KEY_PREFIX = bytes.fromhex("08011220")  # libp2p's PublicKey protobuf


class _Tcp(TrioTCPStream):
    """The TCP stream for the handshake, including the proposal of its protocol.

    The proposal is sent with the first message, which saves two round trips. Reads are
    buffered, because the library reads two bytes, then a body, each with a system call.
    """

    def __init__(self, stream: trio.SocketStream, proposed: str = "") -> None:
        super().__init__(stream)
        self.ahead = b""
        self._proposed = proposed
        self._first = proposal(proposed) if proposed else b""

    async def write(self, data: bytes) -> None:
        data, self._first = self._first + data, b""
        LIBP2P.sent += len(data)
        await super().write(data)

    async def read(self, n: int | None = None) -> bytes:
        if self._proposed:
            proposed, self._proposed = self._proposed, ""
            reader = StreamReader(self)
            await agreed(reader, proposed)
            self.ahead = reader.unparsed()
        if not self.ahead:
            self.ahead = await super().read(_READ_BYTES)
            LIBP2P.received += len(self.ahead)
        data, self.ahead = self.ahead[:n], self.ahead[n:] if n is not None else b""
        return data


class _Noise(PatternXX):
    """One Noise XX handshake, in which both sides also send their credentials."""

    def __init__(self, keys: Any, static: Any, shown: bytes) -> None:
        super().__init__(ID.from_pubkey(keys.public_key), keys.private_key, static)
        self._credentials_data = shown
        self._payload = b""
        self.peer_static = b""  # the peer's static Noise key, which is new in each of its runs

    def make_handshake_payload(
        self, extensions: NoiseExtensions | None = None
    ) -> NoiseHandshakePayload:
        """Adds our credentials as early data, which other libp2p peers ignore."""
        if self._credentials_data:
            extensions = NoiseExtensions(early_data=self._credentials_data)
        return super().make_handshake_payload(extensions)

    def create_noise_state(self, prologue: bytes | None = None) -> Any:
        """Captures the peer's last handshake payload, of which the library keeps only the key."""
        state = super().create_noise_state(prologue)
        read = state.read_message

        def read_message_hook(data: bytes) -> bytes:
            handshake = state.noise_protocol.handshake_state  # deleted after the last message
            self._payload = bytes(read(data))
            self.peer_static = getattr(handshake.rs, "public_bytes", b"")  # not known at first
            return self._payload

        state.read_message = read_message_hook
        return state

    def credentials(self) -> Credentials:
        """The credentials that the peer has sent."""
        shown = NoiseHandshakePayload.deserialize(self._payload).get_early_data() or b""
        try:
            return Credentials.FromString(shown)
        except DecodeError:  # early data of other software
            return Credentials()


@dataclass(eq=False)
class _Upgrader:
    """A `swarm.Upgrade` with Noise and yamux only; the library's default allows plaintext."""

    keypair: KeyPair = field(repr=False)
    admits: Admits
    refuses: Refuses | None
    credentials: Sequence[bytes]
    membership: MembershipCheck | None
    reports_refusals: bool

    def __post_init__(self) -> None:
        self._keys = create_new_key_pair(self.keypair.seed)
        static = create_x25519()
        self._static = static.private_key
        self._own_static = static.public_key.to_bytes()
        self._logged: dict[str, str] = {}

    async def __call__(self, tcp: trio.SocketStream, peer_id: str | None) -> MuxedConnection:
        initiator = peer_id is not None
        stream = _Tcp(tcp, NOISE if initiator else "")
        raw = RawConnection(stream, initiator)
        secure: Any
        own = Credentials(credentials=self.credentials)
        if self.membership is not None:
            own.membership = self.membership.own_membership()
        noise = _Noise(self._keys, self._static, own.SerializeToString())
        if peer_id is not None:
            try:
                secure = await noise.handshake_outbound(raw, ID.from_base58(peer_id))
            except PeerIDMismatchesPubkey:
                raise UnreachableError(STALE_PEER_ID) from None
        else:
            stream.ahead = (await _accept_protocol(stream, NOISE)).unparsed()
            secure = await noise.handshake_inbound(raw)
        remote = secure.get_remote_peer().to_base58()
        if remote == self.keypair.peer_id:
            raise UnreachableError(self._explain_own_identity(tcp, noise.peer_static))
        # From here on only the keys of the library's session are used; see `muxed_connection`.
        channel = SecureChannel(tcp, stream.ahead, secure.conn.noise_state)
        if why := await self._refusal(remote, noise):
            with trio.move_on_after(_REFUSAL_S):
                await channel.write(refusal(why))
                # Closing with unread data could discard our reply.
                if (theirs := await read_refusal(channel)) and initiator:
                    raise self._not_admitted(remote, theirs)
            raise UnreachableError(f"this node refuses it, and has told it: {why}")
        if not self.admits(remote):
            raise RefusedError(f"peer {short(remote)} is not a member of this closed swarm")
        try:
            reader = await (propose if initiator else _accept_protocol)(channel, _YAMUX)
        except RefusedError as error:
            raise self._not_admitted(remote, str(error)) from None
        return MuxedConnection(channel, remote, initiator=initiator, ahead=reader.unparsed())

    def _not_admitted(self, remote: str, why: str) -> NotAdmittedError:
        """Reports a peer's refusal, and returns the error to raise."""
        error = NotAdmittedError(f"peer {short(remote)} refuses this node: {why}")
        if self.reports_refusals:
            self._warn_once(remote, str(error))
            if self.membership is not None:
                self.membership.refused_by(remote, why)
        return error

    async def _refusal(self, remote: str, noise: _Noise) -> str:
        """Why a peer may not connect, given what it has shown in the handshake; "" if it may."""
        why = ""
        if self.refuses is not None:
            why = self.refuses(remote, list(noise.credentials().credentials))
        if self.membership is not None and not why:
            why = await self.membership.check_membership(remote, noise.credentials().membership)
        return why

    def _explain_own_identity(self, tcp: trio.SocketStream, static: bytes) -> str:
        """Explains why a peer has our own identity; warns if it is a different node."""
        if static == self._own_static:
            return "a node does not connect to itself"
        host = multiaddr.parse(multiaddr.of_socket(*tcp.socket.getpeername()[:2])).host
        why = duplicate_identity_warning(host)
        self._warn_once(host, why)
        return why

    def _warn_once(self, about: str, warning: str) -> None:
        if self._logged.get(about) != warning:
            keep_latest(self._logged, about, warning, _LOGGED_MAX)
            _log.warning("%s", warning)


async def _accept_protocol(stream: Pipe, protocol: str) -> StreamReader:
    """The server's side of `propose`."""
    reader = StreamReader(stream)
    if await settle(reader, (protocol,)) is None:
        raise UnreachableError("the peer closed the connection")
    return reader


class Libp2pNetwork(Swarm):
    """A `network.Network` of libp2p peers. Created by `open_network`."""

    _push_scheduled = False  # whether an identify push is scheduled

    async def connect(self, peer_id: str, addrs: Sequence[str], *, timeout_s: float) -> None:
        """See `Network.connect`. Also runs identify in the background."""
        known = self._connections.best(peer_id) is not None
        await super().connect(peer_id, addrs, timeout_s=timeout_s)
        if not known and (connection := self._connections.best(peer_id)) is not None:
            self._nursery.start_soon(_identify, connection, _IDENTIFY_S)

    async def protocols(self, peer_id: str, *, timeout_s: float) -> tuple[str, ...]:
        connection = self._connections.best(peer_id)
        if connection is None:
            return ()
        await _identify(connection, timeout_s)
        return connection.identity.protocols if connection.identity else ()

    def listen_addrs(self, peer_id: str) -> tuple[str, ...]:
        connection = self._connections.best(peer_id)
        return connection.identity.addrs if connection and connection.identity else ()

    async def ping(self, peer_id: str, size_bytes: int, *, timeout_s: float) -> bool:
        """Whether a connected peer echoes `size_bytes`, a multiple of 32, within the timeout.

        Raises:
            UnreachableError: the connection ends, or the peer does not support libp2p's ping.
        """
        if (connection := self._connections.best(peer_id)) is None:
            raise UnreachableError(f"peer {short(peer_id)} is not connected")
        with trio.move_on_after(timeout_s) as timeout:
            stream = await connection.muxed.open_stream()
            try:
                echo = await propose(stream, _PING)
                await stream.write(bytes(size_bytes))
                if await echo.exactly(size_bytes) is None:
                    raise UnreachableError(f"peer {short(peer_id)} ended a ping")
            except MalformedError as error:
                raise UnreachableError(f"peer {short(peer_id)}: {error}") from error
            finally:
                await stream.reset()
        return not timeout.cancelled_caught

    def serve_libp2p(self) -> None:
        """Serves the standard protocols identify, identify/push and ping (libp2p/specs)."""
        self._handlers[_IDENTIFY] = self._identify_us
        self._handlers[_PUSH] = self._identity_pushed
        self._handlers[_PING] = _echo

    def _identity_changed(self) -> None:
        """Schedules an identify/push to all connected peers."""
        if not self._push_scheduled and self.connected():
            self._push_scheduled = True
            self._nursery.start_soon(self._push_to_all)

    async def _push_to_all(self) -> None:
        """Sends identify/push. Stock peers ask only once, and would keep taking us for a client."""
        await trio.sleep(_PUSH_AFTER_S)
        self._push_scheduled = False
        for peer_id in self.connected():
            if (connection := self._connections.best(peer_id)) is not None:
                self._nursery.start_soon(self._push_identity, connection)

    async def _push_identity(self, connection: Connection) -> None:
        with trio.move_on_after(_IDENTIFY_S):
            try:
                stream = await connection.muxed.open_stream()
                try:
                    await propose(stream, _PUSH)
                    await stream.write(self._identity_for(connection))
                    await stream.close()
                except BaseException:
                    await stream.reset()
                    raise
            except RemoteError as error:  # not every peer supports it
                _log.debug("identify/push failed for peer %s: %s", short(connection.peer_id), error)

    async def _identity_pushed(self, reader: StreamReader, peer_id: str) -> None:
        connection = self._connections.best(peer_id)
        pushed = await _read_identity(reader, peer_id)
        if connection is None:
            return
        if (known := connection.identity) is not None:  # a push may contain only the changed fields
            protocols, addrs = pushed.protocols or known.protocols, pushed.addrs or known.addrs
            connection.identity = Identity(protocols, addrs)
        elif pushed.protocols:  # otherwise a full identify is still needed
            connection.identity = pushed

    async def _identify_us(self, reader: StreamReader, peer_id: str) -> None:
        await reader.stream.write(self._identity_for(self._connections.best(peer_id)))

    def _identity_for(self, connection: Connection | None) -> bytes:
        message = Identify(
            protocol_version="ipfs/0.1.0",
            agent_version=_AGENT,
            public_key=_ED25519_PUBLIC_KEY_PREFIX + public_key_of(self.peer_id),
            listen_addrs=[multiaddr.encode(addr) for addr in self.addrs()],
            observed_addr=multiaddr.encode(connection.addr) if connection else b"",
            protocols=sorted(self._handlers),
        )
        return frame(message.SerializeToString())


async def _identify(connection: Connection, timeout_s: float) -> None:
    """Requests a peer's identify message, unless it is already known."""
    if connection.identity is not None:
        return
    with trio.move_on_after(timeout_s):
        async with connection.identifying:
            if connection.identity is None:
                try:
                    connection.identity = await _ask_identify(connection)
                except RemoteError as error:
                    who = short(connection.peer_id)
                    _log.debug("identify failed for peer %s: %s", who, error)


async def _ask_identify(connection: Connection) -> Identity:
    stream = await connection.muxed.open_stream()
    try:
        return await _read_identity(await propose(stream, _IDENTIFY), connection.peer_id)
    finally:
        await stream.reset()


async def _read_identity(reader: StreamReader, peer_id: str) -> Identity:
    data = await reader.message(_IDENTIFY_S)
    message = parse_message(Identify, data or b"")
    names = message.protocols
    # Identify is proto2, whose strings arrive as bytes if they are not UTF-8.
    size = sum(map(len, names))
    if len(names) > _PROTOCOLS_MAX or size > _PROTOCOL_CHARS_MAX:
        raise MalformedError("an identify message has too many protocols")
    if not all(isinstance(name, str) for name in names):
        raise MalformedError("an identify message has a protocol name that is not UTF-8")
    addrs = multiaddr.readable(message.listen_addrs, peer_id, _ADDRS_MAX)
    return Identity(tuple(sorted(set(names))), addrs)


async def _echo(reader: StreamReader, peer_id: str) -> None:
    """Serves ping, echoing all received data at once to test large packets in both directions."""
    data = reader.unparsed()
    while data or (data := await reader.stream.read()):
        await reader.stream.write(data)
        data = b""


@asynccontextmanager
async def open_network(
    keypair: KeyPair,
    *,
    listen: Sequence[str],
    announce: Sequence[str] = (),
    connections_max: int = 512,
    inbound_connections_max: int = 384,
    silence_s: float = 5.0,
    admits: Admits = admit_all,
    refuses: Refuses | None = None,
    credentials: Sequence[bytes] = (),
    membership: MembershipCheck | None = None,
    reports_refusals: bool = True,
) -> AsyncIterator[Libp2pNetwork]:
    """Opens connections to peers while the block runs, and closes them at its end.

    Args:
        keypair: this node's identity.
        listen: TCP multiaddrs; port 0 picks a free one; empty for a client, which only
            dials.
        announce: addresses to announce instead of those listened on, such as a router's.
        connections_max: all connections.
        inbound_connections_max: with this many connections open, inbound ones are
            refused, so that this node can always dial.
        silence_s: a peer that leaves a request unanswered and has sent no byte for this
            long is disconnected and forgotten.
        admits: decides who may connect, and to whom this node connects.
        refuses: returns why a peer with the given credentials may not connect.
        credentials: the credentials that this node presents.
        membership: a further check of each peer, which may take a few seconds.
        reports_refusals: whether to warn of peers that refuse us. A short-lived caller reports
            the error of its own attempt instead.

    Raises:
        ResourceError: cannot listen: the port is taken, or the address is not this machine's.
        UsageError: `listen` or `announce` has an invalid TCP multiaddr.
    """
    # The library logs peers' errors, which do not concern this node's user.
    logging.getLogger("libp2p").setLevel(logging.CRITICAL)
    failure: Exception | None = None
    async with trio.open_nursery() as nursery:
        upgrade = _Upgrader(keypair, admits, refuses, credentials, membership, reports_refusals)
        network = Libp2pNetwork(
            keypair.peer_id, upgrade, nursery, connections_max, inbound_connections_max, silence_s
        )
        network.serve_libp2p()
        try:
            await network.listen(listen, announce)
            yield network
        except Exception as error:
            failure = error  # raised below, so that the nursery does not wrap it in a group
        finally:
            network.close()
    if failure is not None:
        raise failure
