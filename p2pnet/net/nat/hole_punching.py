"""Direct connections to peers behind NAT: connection reversal and TCP hole punching.

    connection reversal   this node is dialable: the peer dials it, and the connection is used in
                          the opposite direction ("called back")
    hole punching         neither is dialable: both dial simultaneously, so that each NAT takes
                          the other side's packets for replies ("punched")

Both follow Ford et al., "Peer-to-Peer Communication Across Network Address Translators", 2005, and
are coordinated over libp2p, through a relay if necessary. Bytes then pass as if the peer's port had
been dialled, so TLS stays end-to-end. Runs on trio.
"""

from __future__ import annotations

import ipaddress
import logging
import math
import os
import socket
from collections import Counter
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import ExitStack, asynccontextmanager, suppress
from dataclasses import KW_ONLY, dataclass, replace
from typing import TYPE_CHECKING

import trio

from p2pnet.base.core import add_count
from p2pnet.base.keys import parse_message, short
from p2pnet.base.redaction import redacted
from p2pnet.errors import MalformedError, UnreachableError
from p2pnet.net.multiaddr import Endpoint, of_socket, parse
from p2pnet.net.nat import tunnel_shell
from p2pnet.net.nat.relay import ExpectedConnections, join, pass_on, read_up_to
from p2pnet.net.network import NEXT_DIAL_S
from p2pnet.net.swarm import Swarm
from p2pnet.platforms.sockets import port_sharing_options
from p2pnet.v1 import reach_pb2

if TYPE_CHECKING:
    from trio_typing import TaskStatus  # libp2p installs trio-stubs, which hides trio's own

_log = logging.getLogger(__name__)

MEET = "/p2pnet/meet/1"
PLAIN_PREFIX = b"\0"  # the first byte of these connections
CALLED_BACK, PUNCHED = "called back", "punched"
MEET_S = 5.0
PUNCH_EVERY_S = (
    0.25  # between punching attempts; there are few, as the address may be a third party's
)
PUNCHES_MAX = 8
PUNCH_ADDRS_MAX = 4
PUNCHED_MAX = 256  # connections opened at other peers' request
PEER_SERVED_MAX = 8
MIRRORS_MAX = 16
MIRROR_S = 2.0
_ID_BYTES = 16
_REFLECT_ID = bytes(_ID_BYTES)
_GREETING_BYTES_MAX = 128


@dataclass(eq=False)
class HolePuncher:
    """Opens direct connections to peers behind NAT, and serves other peers' requests for them.

    Args:
        ports: (host, port) of this node's listeners: libp2p, then gRPC.
        direct: returns whether other peers can dial this node.
        mirrors: returns multiaddrs of dialable members, which reflect our external address
            like STUN servers.
    """

    network: Swarm
    nursery: trio.Nursery
    ports: Sequence[tuple[str, int]]
    _: KW_ONLY
    direct: Callable[[], bool]
    mirrors: Callable[[], Sequence[str]]

    def __post_init__(self) -> None:
        self._expected = ExpectedConnections()
        self._served: Counter[str] = Counter()
        self._mirroring = 0
        self.network.serve(MEET, self._on_request)
        self.network.serve_plain(PLAIN_PREFIX, self._on_connection)

    @property
    def served(self) -> int:
        """The number of open connections that other peers requested."""
        return self._served.total()

    async def meet(self, peer_id: str, number: int) -> tuple[trio.SocketStream, str]:
        """Connects to a peer's listener by index; returns the stream and CALLED_BACK or PUNCHED.

        Raises:
            UnreachableError, MalformedError: no direct connection is possible now.
        """
        key = os.urandom(_ID_BYTES)
        meet = self._reverse if self.direct() else self._punch
        try:
            with trio.fail_after(MEET_S):
                return await meet(peer_id, reach_pb2.DirectConnectionRequest(id=key, number=number))
        except (OSError, trio.BrokenResourceError, trio.TooSlowError) as error:
            raise UnreachableError(
                f"no direct connection to peer {short(peer_id)}: {error!r}"
            ) from error

    async def can_punch(self) -> bool:
        """Whether two members see one local port at the same address, as punching requires."""
        try:
            async with self._open_mapping():
                return len(self._ip4_mirrors()) > 1
        except UnreachableError:
            return False

    async def leads_here(self, host: str, port: int, behind: str = "") -> bool:
        """Whether a relay's port, or its tunnel to the peer `behind` it, reaches a p2pnet node."""
        try:
            with trio.fail_after(MIRROR_S):
                async with await tunnel_shell.open_stream(host, port, behind) as stream:
                    await stream.send_all(PLAIN_PREFIX + _REFLECT_ID)
                    return bool(await _read_address(stream))  # that node reflects our address
        except (OSError, UnreachableError, trio.BrokenResourceError, trio.TooSlowError):
            return False

    async def meet_at_port(self, peer_id: str, number: int) -> tuple[str, str]:
        """Connects to a peer, and splices the stream to the first client of a new loopback port.

        This is for gRPC, which opens its connections itself. Returns that "host:port" and the kind
        of connection, and raises like `meet`.
        """
        try:
            server = socket.create_server(("127.0.0.1", 0))
        except OSError as error:
            raise UnreachableError(f"no loopback port can be opened: {error}") from error
        try:
            stream, how = await self.meet(peer_id, number)
        except BaseException:
            server.close()
            raise
        self.nursery.start_soon(_splice_first_client, server, stream)
        return f"127.0.0.1:{server.getsockname()[1]}", how

    async def _ask(
        self, peer_id: str, request: reach_pb2.DirectConnectionRequest
    ) -> reach_pb2.DirectConnectionReply:
        message = request.SerializeToString()
        answer = await self.network.request(peer_id, MEET, message, timeout_s=MEET_S)
        reply = parse_message(reach_pb2.DirectConnectionReply, answer)
        if reply.refusal:
            raise UnreachableError(f"peer {short(peer_id)}: {reply.refusal[:200]}")
        return reply

    # Connection reversal

    async def _reverse(
        self, peer_id: str, request: reach_pb2.DirectConnectionRequest
    ) -> tuple[trio.SocketStream, str]:
        request.addrs.extend(self.network.addrs()[:PUNCH_ADDRS_MAX])
        with self._expected.expect(request.id) as arrived:
            await self._ask(peer_id, request)
            return await arrived(), CALLED_BACK

    async def _on_connection(self, stream: trio.SocketStream) -> None:
        """Handles a connection that starts with PLAIN_PREFIX: a reversal or an address query."""
        with trio.move_on_after(MEET_S):
            key = await _read_id(stream)
            if key == _REFLECT_ID:
                await self._reflect(stream)
            else:
                self._expected.deliver(key, stream)

    async def _reflect(self, stream: trio.SocketStream) -> None:
        """Sends a peer its observed address, and keeps the connection open while needed."""
        if self._mirroring < MIRRORS_MAX:
            self._mirroring += 1
            try:
                host, port = stream.socket.getpeername()[:2]
                await stream.send_all(of_socket(host, port).encode() + b"\n")
                await stream.receive_some(1)
            finally:
                self._mirroring -= 1

    # Hole punching

    async def _punch(
        self, peer_id: str, request: reach_pb2.DirectConnectionRequest
    ) -> tuple[trio.SocketStream, str]:
        async with self._open_mapping() as (port, outside):
            request.outside = outside
            reply = await self._ask(peer_id, request)
            stream = await _punch(port, _outside(reply.outside))
        try:
            if await _read_id(stream) != request.id:
                raise UnreachableError("a different host answered")
        except BaseException:
            stream.socket.close()
            raise
        return stream, PUNCHED

    def _ip4_mirrors(self) -> list[Endpoint]:
        """The IPv4 reflectors; only IPv4 needs NAT traversal."""
        return [end for end in map(parse, self.mirrors()) if end.kind == "ip4"]

    @asynccontextmanager
    async def _open_mapping(self) -> AsyncIterator[tuple[int, str]]:
        """Keeps a NAT mapping alive while the block runs; yields its port and external multiaddr.

        Raises:
            UnreachableError: no member reflects our address, or the NAT is symmetric.
        """
        port, seen = 0, dict[str, None]()
        with ExitStack() as sockets:
            try:
                with trio.fail_after(MIRROR_S):
                    for mirror in self._ip4_mirrors()[:2]:
                        stream = await _connect(port, mirror)
                        port = sockets.enter_context(stream.socket).getsockname()[1]
                        await stream.send_all(PLAIN_PREFIX + _REFLECT_ID)
                        seen[await _read_address(stream)] = None
            except (OSError, trio.BrokenResourceError, trio.TooSlowError) as error:
                raise UnreachableError(
                    f"a member did not report our external address: {error!r}"
                ) from None
            if len(seen) != 1:
                raise UnreachableError(
                    "this machine's router gives each connection another port"
                    if seen
                    else "no member can report this machine's external address"
                )
            yield port, next(iter(seen))

    # Serving other peers

    async def _on_request(self, peer_id: str, message: bytes) -> bytes:
        request = parse_message(reach_pb2.DirectConnectionRequest, message)
        if len(request.id) != _ID_BYTES or request.number >= len(self.ports):
            raise MalformedError("a request for a direct connection is invalid")
        reply = reach_pb2.DirectConnectionReply()
        if self.served >= PUNCHED_MAX or self._served[peer_id] >= PEER_SERVED_MAX:
            reply.refusal = "this peer has reached its limit of direct connections"
        else:
            try:
                reply.outside = await self.nursery.start(self._serve, peer_id, request)
            except UnreachableError as error:
                reply.refusal = redacted(str(error))
        return reply.SerializeToString()

    async def _resolve_callback(self, addr: str) -> Endpoint:
        """Resolves a call-back address, refusing privileged ports and this machine's loopback."""
        end = parse(addr)
        try:
            found = await trio.socket.getaddrinfo(end.host, end.port, type=socket.SOCK_STREAM)
        except OSError as error:
            raise UnreachableError(f"cannot resolve {end.host}: {error}") from error
        host = str(found[0][4][0])
        alone = all(_is_local(parse(own).host) for own in self.network.own_addrs())
        if end.port < 1024 or (_is_local(host) and not alone):
            raise MalformedError(f"{addr[:80]!r} is not an allowed call-back address")
        return replace(end, host=host)

    async def _serve(
        self,
        peer_id: str,
        request: reach_pb2.DirectConnectionRequest,
        task_status: TaskStatus[str] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Opens the connection that a peer requested, and splices it to the requested listener."""
        self._served[peer_id] += 1
        timeout = trio.CancelScope()
        try:
            with timeout:
                if request.addrs:
                    ends = [
                        await self._resolve_callback(addr)
                        for addr in request.addrs[:PUNCH_ADDRS_MAX]
                    ]
                    task_status.started("")
                    timeout.deadline = trio.current_time() + MEET_S
                    stream = await _dial_any(ends)
                else:
                    where = _outside(request.outside)
                    async with self._open_mapping() as (port, outside):
                        task_status.started(outside)
                        timeout.deadline = trio.current_time() + MEET_S
                        stream = await _punch(port, where)
                async with stream:
                    await stream.send_all(PLAIN_PREFIX + request.id)
                    async with await trio.open_tcp_stream(*self.ports[request.number]) as here:
                        timeout.deadline = math.inf
                        await pass_on(stream, here)
        except (OSError, trio.BrokenResourceError) as error:
            _log.debug("no direct connection to peer %s: %r", short(peer_id), error)
        finally:
            add_count(self._served, peer_id, -1)


async def _splice_first_client(server: socket.socket, stream: trio.SocketStream) -> None:
    async with stream:
        caller = None
        listener = trio.socket.from_stdlib_socket(server)
        with listener, trio.move_on_after(MEET_S), suppress(OSError):
            caller, _ = await listener.accept()
        if caller is not None:
            async with trio.SocketStream(caller) as here:
                await join(here, stream)


async def _dial_any(ends: Sequence[Endpoint]) -> trio.SocketStream:
    """Connects to the first endpoint that answers, with staggered dials (Happy Eyeballs)."""
    found: list[trio.SocketStream] = []
    failures: list[OSError] = []

    async def dial(end: Endpoint, over: trio.Event) -> None:
        try:
            found.append(await trio.open_tcp_stream(end.host, end.port))
            nursery.cancel_scope.cancel()
        except OSError as error:
            failures.append(error)
        over.set()

    async with trio.open_nursery() as nursery:
        for end in ends:
            over = trio.Event()
            nursery.start_soon(dial, end, over)
            with trio.move_on_after(NEXT_DIAL_S):
                await over.wait()
    if not found:
        raise failures[0]
    for other in found[1:]:
        other.socket.close()
    return found[0]


async def _punch(port: int, where: Endpoint) -> trio.SocketStream:
    """Dials from a local port until the TCP simultaneous open succeeds; raises OSError."""
    for _ in range(PUNCHES_MAX - 1):
        try:
            return await _connect(port, where)
        except OSError:  # the peer's NAT refused, because the peer has not started dialling yet
            await trio.sleep(PUNCH_EVERY_S)
    return await _connect(port, where)


async def _connect(port: int, where: Endpoint) -> trio.SocketStream:
    """Dials from a local port (0 for any), which other connections may share."""
    tcp = trio.socket.socket(socket.AF_INET, socket.SOCK_STREAM)
    try:
        for option in port_sharing_options():
            tcp.setsockopt(*option)
        await tcp.bind(("0.0.0.0", port))
        await tcp.connect((where.host, where.port))
    except BaseException:
        tcp.close()
        raise
    return trio.SocketStream(tcp)


def _outside(addr: str) -> Endpoint:
    """Parses a peer's external address, refusing private ones to prevent request forgery."""
    end = parse(addr)
    if end.kind != "ip4" or end.port < 1024 or not _is_public(end.host):
        raise MalformedError(f"{addr[:80]!r} is not an allowed address for hole punching")
    return end


def _is_local(host: str) -> bool:
    """Whether an address is loopback or unspecified, and so always means the local machine."""
    try:
        ip = ipaddress.ip_address(host)
    except ValueError:  # a DNS name, which this node announces itself
        return False
    ip = getattr(ip, "ipv4_mapped", None) or ip
    return ip.is_loopback or ip.is_unspecified


def _is_public(host: str) -> bool:
    return ipaddress.ip_address(host).is_global


async def _read_id(stream: trio.SocketStream) -> bytes:
    """Reads the id that a connection starts with; shorter if the connection ends first."""
    return (await read_up_to(stream, len(PLAIN_PREFIX) + _ID_BYTES)).removeprefix(PLAIN_PREFIX)


async def _read_address(stream: trio.SocketStream) -> str:
    """Reads the address that a reflector sends."""
    got = b""
    while not got.endswith(b"\n") and len(got) < _GREETING_BYTES_MAX:
        if not (more := await stream.receive_some(_GREETING_BYTES_MAX - len(got))):
            raise UnreachableError("a member did not report this machine's external address")
        got += more
    return got.decode(errors="replace").strip()
