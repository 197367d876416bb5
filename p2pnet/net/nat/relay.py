"""Relays: members that forward TCP connections to peers that cannot be dialled, as behind NAT.

    caller ──► the relay ══ connection that the peer has opened ══► the peer's own port

The relay only copies bytes, so TLS and Noise stay end-to-end, and a relay can neither read nor
change anything. Callers arrive through a tunnel on the relay's libp2p port
(`p2pnet.net.nat.tunnel`), or on random ports that it reserves for the peer. Firewalls usually block
those ports, but any libp2p peer can dial them. Runs on trio.
"""

from __future__ import annotations

import math
import os
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial

import trio

from p2pnet.base.keys import parse_message, short
from p2pnet.errors import MalformedError, RemoteError, UnreachableError
from p2pnet.net.connections import enable_keepalive
from p2pnet.net.multiaddr import in_url, of_socket, parse
from p2pnet.net.nat import tunnel, tunnel_shell
from p2pnet.net.nat.relay_selection import RELAYED_PEERS_MAX, RESERVED_S, refusal
from p2pnet.net.network import ConnectionChange, Network
from p2pnet.net.origins import passed_on
from p2pnet.net.swarm import Swarm
from p2pnet.net.traffic import ByteCounter
from p2pnet.platforms import sockets
from p2pnet.v1 import reach_pb2

RELAY, RELAYED_PROTOCOL = "/p2pnet/relay/1", "/p2pnet/relayed/1"
RELAYED_CALLS_MAX = 128  # concurrent connections to one relayed peer
MEET_S = 5.0
COPY_BYTES = 256 << 10
BULK_BYTES = 64 << 10  # a read of this size switches to bulk copying
BULK_OVER_S = 0.1  # bulk copying ends after this long without data
_ID_BYTES = 16
_PICKUP = b"\1"  # the first byte of a call id, and so of a connection that picks up a caller
_RATE_MAX = 1 << 40  # the highest rate that is announced


class Pace:
    """Limits the total bytes per second over all connections; with 0, nothing may pass.

    Attributes:
        passed_bytes: the bytes counted so far; they are also added to `counter`.
    """

    def __init__(self, bytes_per_s: float, counter: ByteCounter | None = None) -> None:
        self.bytes_per_s = bytes_per_s
        self._counter = counter or ByteCounter()
        self.passed_bytes = 0
        self._free_at = 0.0

    async def wait(self, size_bytes: int) -> None:
        """Counts `size_bytes`, and waits until the rate allows them to pass.

        Raises:
            trio.BrokenResourceError: the rate has been set to 0.
        """
        if not self.bytes_per_s:
            raise trio.BrokenResourceError("this peer has stopped relaying")
        self._counter.both_ways(size_bytes)
        now = trio.current_time()
        self.passed_bytes += size_bytes
        self._free_at = max(now, self._free_at) + size_bytes / self.bytes_per_s
        await trio.sleep(max(0.0, self._free_at - now - 0.1))  # allows bursts of 0.1 s


class ExpectedConnections:
    """Inbound connections that peers were asked to open, by the id with which each will start."""

    def __init__(self) -> None:
        self._waiting: dict[bytes, trio.MemorySendChannel[trio.SocketStream]] = {}

    @contextmanager
    def expect(self, key: bytes) -> Iterator[Callable[[], Awaitable[trio.SocketStream]]]:
        """Yields a function that waits for the connection. One that is not taken is closed."""
        self._waiting[key], receive = trio.open_memory_channel[trio.SocketStream](1)
        try:
            yield receive.receive
        finally:
            self._waiting.pop(key, None)
            with suppress(trio.WouldBlock):
                receive.receive_nowait().socket.close()

    def deliver(self, key: bytes, stream: trio.SocketStream) -> None:
        """Hands a duplicate of the connection to the task that expects it, if any."""
        if (waiting := self._waiting.pop(key, None)) is not None:
            waiting.send_nowait(_duplicate(stream))


async def read_up_to(stream: trio.SocketStream, size: int) -> bytes:
    """Reads `size` bytes, or fewer if the connection ends first."""
    data = b""
    while len(data) < size and (more := await stream.receive_some(size - len(data))):
        data += more
    return data


@dataclass(slots=True)
class _Reservation:
    """The ports reserved for one relayed peer. The deadline of `scope` is its expiry."""

    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    ports: list[int] = field(default_factory=list)
    calls: int = 0


@dataclass(eq=False)
class Relay:
    """The relay server: reserves ports for peers behind NAT, and forwards their connections.

    Args:
        willing: returns why this node currently refuses to relay for a peer, or "" if it accepts.
        peers_max: returns how many peers it serves at most.
    """

    network: Swarm
    nursery: trio.Nursery
    pace: Pace
    willing: Callable[[str], str] = lambda peer_id: ""
    peers_max: Callable[[], int] = lambda: RELAYED_PEERS_MAX

    def __post_init__(self) -> None:
        self._reservations: dict[str, _Reservation] = {}
        self._expected = ExpectedConnections()
        self._opening = trio.Lock()
        self.network.serve(RELAY, self._on_request)
        self.network.serve_plain(tunnel.CONNECT, self._connect)
        self.network.serve_plain(_PICKUP, self._on_pickup)
        self.network.watch(self._connection_changed)

    @property
    def peers(self) -> int:
        """The number of peers with a reservation."""
        return len(self._reservations)

    async def _on_request(self, peer_id: str, message: bytes) -> bytes:
        request = parse_message(reach_pb2.RelayRequest, message)
        async with self._opening:
            reply = await self._reserve(peer_id, request.ports)
        return reply.SerializeToString()

    async def _reserve(self, peer_id: str, ports: int) -> reach_pb2.RelayReply:
        reservation = self._reservations.get(peer_id)
        # Renewals are refused too. Machines behind one NAT take each other for dialable until an
        # outsider is online, and would otherwise keep relays that nobody else can reach.
        others = self.peers - (reservation is not None)
        why = refusal(ports, others, self.pace.bytes_per_s, self.peers_max())
        if why := why or self.willing(peer_id):
            return reach_pb2.RelayReply(refusal=why)
        if reservation is None:
            reservation = self._reservations[peer_id] = _Reservation()
            listeners = [await self._listen() for _ in range(ports)]
            reservation.ports = [each[0].socket.getsockname()[1] for each in listeners]
            self.nursery.start_soon(self._serve_ports, peer_id, reservation, listeners)
        reservation.scope.deadline = trio.current_time() + RESERVED_S
        rate = int(min(self.pace.bytes_per_s, _RATE_MAX))
        port = self._own_port(peer_id)
        return reach_pb2.RelayReply(ports=reservation.ports, pickup_port=port, bytes_per_s=rate)

    def _own_port(self, peer_id: str) -> int:
        """The libp2p port that this node announces for the IP version that a peer uses."""
        own = [parse(addr) for addr in self.network.addrs()]  # a port mapping comes first
        seen = self.network.seen_at(peer_id)
        return next((end for end in own if seen.startswith(f"/{end.kind}/")), own[0]).port

    async def _listen(self) -> list[trio.SocketListener]:
        """Opens one port on all of this machine's reachable addresses."""
        hosts = dict.fromkeys(parse(addr).host for addr in self.network.addrs())
        listeners: list[trio.SocketListener] = []
        port = 0
        for host in hosts:
            try:
                listeners += await trio.open_tcp_listeners(port, host=host)
            except OSError:  # an announced address that belongs to a router, not to this machine
                continue
            port = listeners[0].socket.getsockname()[1]
        return listeners or list(await trio.open_tcp_listeners(0))

    async def _serve_ports(
        self, peer_id: str, reservation: _Reservation, listeners: list[list[trio.SocketListener]]
    ) -> None:
        """Accepts callers until the reservation expires or is cancelled."""
        with reservation.scope:
            async with trio.open_nursery() as nursery:
                for number, of_port in enumerate(listeners):
                    call = partial(self._call, peer_id, reservation, number)
                    nursery.start_soon(trio.serve_listeners, call, of_port)
        if self._reservations.get(peer_id) is reservation:
            del self._reservations[peer_id]

    def _connection_changed(self, change: ConnectionChange) -> None:
        if not change.connected and change.peer_id in self._reservations:
            # The peer can no longer be notified of callers.
            self._reservations.pop(change.peer_id).scope.cancel()

    async def _connect(self, caller: trio.SocketStream) -> None:
        """Serves a request for a tunnel."""
        peer_id, number = tunnel.parse_request(await tunnel_shell.read_head(caller))
        reservation = self._reservations.get(peer_id)
        if reservation is None or number >= len(reservation.ports):
            await caller.send_all(tunnel.NOT_RELAYED)
            return
        await caller.send_all(tunnel.ACCEPTED)
        self.nursery.start_soon(self._call, peer_id, reservation, number, _duplicate(caller))

    async def _call(
        self, peer_id: str, reservation: _Reservation, number: int, caller: trio.SocketStream
    ) -> None:
        """Asks the peer to pick up a caller's connection, and splices the two until they end."""
        key = _PICKUP + os.urandom(_ID_BYTES - len(_PICKUP))
        reservation.calls += 1
        try:
            if reservation.calls > RELAYED_CALLS_MAX:
                return
            with self._expected.expect(key) as arrived, trio.move_on_after(MEET_S) as timeout:
                call = reach_pb2.RelayedCall(id=key, number=number).SerializeToString()
                await self.network.request(peer_id, RELAYED_PROTOCOL, call, timeout_s=MEET_S)
                async with await arrived() as peer:
                    timeout.deadline = math.inf
                    await join(caller, peer, self.pace)
        except (RemoteError, trio.BrokenResourceError, OSError):
            pass  # the caller sees a closed connection
        finally:
            reservation.calls -= 1
            caller.socket.close()

    async def _on_pickup(self, peer: trio.SocketStream) -> None:
        """Handles a connection that a peer has opened to pick up a caller."""
        with trio.move_on_after(MEET_S):
            self._expected.deliver(await read_up_to(peer, _ID_BYTES), peer)


def _duplicate(stream: trio.SocketStream) -> trio.SocketStream:
    """Duplicates a connection, so that it stays open when its listener closes the original."""
    return trio.SocketStream(stream.socket.dup())


async def pass_on(caller: trio.SocketStream, here: trio.SocketStream) -> None:
    """Joins a caller's connection with one to a listener of this node; raises OSError."""
    local_addr = of_socket(*here.socket.getsockname()[:2])
    with passed_on(local_addr, caller.socket.getpeername()[0]):
        await join(caller, here)


async def join(one: trio.SocketStream, other: trio.SocketStream, pace: Pace | None = None) -> None:
    """Copies bytes in both directions until both sides have ended, or one fails."""

    pace = pace or Pace(math.inf)
    for stream in (one, other):
        enable_keepalive(stream)
    try:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_copy, one, other, pace)
            nursery.start_soon(_copy, other, one, pace)
    except* (trio.BrokenResourceError, trio.ClosedResourceError, OSError):
        pass


async def _copy(source: trio.SocketStream, to: trio.SocketStream, pace: Pace) -> None:
    while data := await source.receive_some(COPY_BYTES):
        await pace.wait(len(data))
        await to.send_all(data)
        if len(data) >= BULK_BYTES and sockets.CAN_SPLICE:
            await _splice(source, to, pace)
    await to.send_eof()


async def _splice(source: trio.SocketStream, to: trio.SocketStream, pace: Pace) -> None:
    """Copies bulk data with Linux's zero-copy splice(2), which takes half the time.

    It is used only during bulk transfers, because it needs two more file descriptors per direction.
    """
    out, into = sockets.open_pipe(COPY_BYTES)
    try:
        while True:
            with trio.move_on_after(BULK_OVER_S) as timeout:
                await trio.lowlevel.wait_readable(source.socket.fileno())
            if timeout.cancelled_caught:
                return
            try:
                size = sockets.splice(source.socket.fileno(), into, COPY_BYTES)
            except BlockingIOError:
                continue
            except OSError:  # unsupported socket, or a lost connection, which `_copy` detects
                return
            if not size:
                return
            await pace.wait(size)
            while size:
                try:
                    size -= sockets.splice(out, to.socket.fileno(), size)
                except BlockingIOError:
                    await trio.lowlevel.wait_writable(to.socket.fileno())
                except OSError:
                    await to.send_all(os.read(out, size))
                    return
    finally:
        os.close(out)
        os.close(into)


@dataclass(frozen=True, slots=True)
class RelayRoute:
    """The route by which one relay forwards connections to this node.

    Attributes:
        ports: the reserved ports, in the order of this node's listeners.
        meet: the relay's port on which this node picks up callers, and which accepts tunnels.
        tunnelled: whether callers use the tunnel, because the reserved ports are blocked.
    """

    relay: str  # peer id
    host: str
    ports: tuple[int, ...]
    meet: int
    bytes_per_s: int = 0  # the relay's bandwidth limit; 0 if unknown
    tunnelled: bool = False

    @property
    def addr(self) -> str:
        """The multiaddr that reaches this node's libp2p listener."""
        if self.tunnelled:
            return f"{of_socket(self.host, self.meet)}/p2p/{self.relay}"
        return of_socket(self.host, self.ports[tunnel.LIBP2P_LISTENER])

    @property
    def target(self) -> str:
        """The gRPC target that reaches this node."""
        if self.tunnelled:
            return f"{tunnel.TARGET_PREFIX}{in_url(self.host)}:{self.meet}"
        return f"{in_url(self.host)}:{self.ports[tunnel.GRPC_LISTENER]}"


@dataclass(slots=True)
class RelayClient:
    """The relay client: picks up callers from relays, and connects them to local listeners.

    Attributes:
        ports: (host, port) of this node's listeners.
    """

    network: Network
    nursery: trio.Nursery
    ports: list[tuple[str, int]]
    _routes: dict[str, RelayRoute] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.network.serve(RELAYED_PROTOCOL, self._on_call)

    @property
    def routes(self) -> tuple[RelayRoute, ...]:
        """The routes of the relays currently in use."""
        return tuple(self._routes.values())

    async def ask(self, relay: str) -> RelayRoute:
        """Requests or renews a reservation at a connected peer.

        Raises:
            UnreachableError: the peer refuses, or cannot be reached.
            MalformedError: its reply is invalid.
        """
        request = reach_pb2.RelayRequest(ports=len(self.ports)).SerializeToString()
        try:
            answer = await self.network.request(relay, RELAY, request, timeout_s=MEET_S)
            reply = parse_message(reach_pb2.RelayReply, answer)
            if reply.refusal:
                raise UnreachableError(f"peer {short(relay)}: {reply.refusal[:200]}")
            ports = tuple(reply.ports)
            if len(ports) != len(self.ports) or not all(
                0 < port < 65536 for port in (*ports, reply.pickup_port)
            ):
                raise MalformedError(f"relay {short(relay)} names invalid ports")
            host = parse(self.network.seen_at(relay)).host
        except RemoteError:
            self._routes.pop(relay, None)
            raise
        tunnelled = relay in self._routes and self._routes[relay].tunnelled
        route = RelayRoute(relay, host, ports, reply.pickup_port, reply.bytes_per_s, tunnelled)
        self._routes[relay] = route
        return route

    def use_tunnel(self, relay: str) -> None:
        """Makes callers use a relay's tunnel instead of its reserved ports."""
        self._routes[relay] = replace(self._routes[relay], tunnelled=True)

    def leave(self, relay: str) -> None:
        """Stops using a relay, which then closes its ports."""
        self._routes.pop(relay, None)

    async def _on_call(self, peer_id: str, message: bytes) -> bytes:
        route = self._routes.get(peer_id)
        call = parse_message(reach_pb2.RelayedCall, message)
        if route is not None and call.number < len(self.ports) and len(call.id) == _ID_BYTES:
            self.nursery.start_soon(self._pick_up, route, call)
        return b""

    async def _pick_up(self, route: RelayRoute, call: reach_pb2.RelayedCall) -> None:
        timeout = trio.CancelScope(deadline=trio.current_time() + MEET_S)
        try:
            with timeout:
                async with await trio.open_tcp_stream(route.host, route.meet) as caller:
                    await caller.send_all(call.id)
                    async with await trio.open_tcp_stream(*self.ports[call.number]) as here:
                        timeout.deadline = math.inf
                        await pass_on(caller, here)
        except (OSError, trio.BrokenResourceError):
            pass  # the caller sees a closed connection
