"""Relays: members that forward connections to peers that nobody can dial, as behind NAT.

    caller ──► the relay ══ connection that the peer has opened ══► the peer's own port

The relay only copies bytes, so TLS and Noise stay between caller and peer, and a relay can neither
read nor change anything. Callers come through a tunnel at its libp2p port
(`p2pnet.net.nat.tunnel`), or to random ports that it lends to the peer. A firewall usually closes
those, but any libp2p peer and any earlier version can dial them. Runs on trio.
"""

from __future__ import annotations

import fcntl
import math
import os
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial

import trio

from p2pnet.base.keys import parse_message, short
from p2pnet.errors import MalformedError, RemoteError, UnreachableError
from p2pnet.net.connections import watch_for_death
from p2pnet.net.multiaddr import in_url, of_socket, parse
from p2pnet.net.nat import tunnel
from p2pnet.net.nat.relay_selection import KEPT_S, refusal
from p2pnet.net.network import ConnectionChange, Network
from p2pnet.net.swarm import Swarm
from p2pnet.v1 import reach_pb2

RELAY, RELAYED = "/p2pnet/relay/1", "/p2pnet/relayed/1"
CALLS_MAX = 128  # connections to a peer at a time
MEET_S = 5.0
CHUNK_BYTES = 256 << 10
BULK_BYTES = 64 << 10  # at once, from which on more is expected ...
BULK_OVER_S = 0.1  # ... until nothing has come for so long
_ID_BYTES = 16
_FETCH = b"\1"  # the first byte of an id, and so of a connection that fetches a caller
_RATE_MAX = 1 << 40  # that is told


class Pace:
    """Lets so many bytes a second through, over all connections; 0: none.

    Attributes:
        passed_bytes: how many it has let through.
    """

    def __init__(self, bytes_per_s: float) -> None:
        self.bytes_per_s = bytes_per_s
        self.passed_bytes = 0
        self._free_at = 0.0

    async def wait(self, size_bytes: int) -> None:
        """Waits until that many more may pass."""
        now = trio.current_time()
        self.passed_bytes += size_bytes
        self._free_at = max(now, self._free_at) + size_bytes / self.bytes_per_s
        await trio.sleep(max(0.0, self._free_at - now - 0.1))  # bursts of 0.1 s are fine


@dataclass(slots=True)
class _Lent:
    """The ports of one peer."""

    asked_at: float
    ports: list[int] = field(default_factory=list)
    scopes: list[trio.CancelScope] = field(default_factory=list)  # one a port
    calls: int = 0
    over: bool = False


class Relay:
    """Lends this node's ports.

    Args:
        willing: why this node lends none now; "" if it does.
    """

    def __init__(
        self,
        network: Swarm,
        nursery: trio.Nursery,
        pace: Pace,
        willing: Callable[[], str] = lambda: "",
    ) -> None:
        self._network = network
        self._nursery = nursery
        self._pace = pace
        self._willing = willing
        self._lent: dict[str, _Lent] = {}
        self._coming: dict[bytes, trio.MemorySendChannel[trio.SocketStream]] = {}
        self._opening = trio.Lock()
        network.serve(RELAY, self._ask)
        network.serve_plain(tunnel.CONNECT, self._connect)
        network.serve_plain(_FETCH, self._come)
        network.watch(self._connection_changed)

    @property
    def peers(self) -> int:
        """How many peers it serves."""
        return len(self._lent)

    async def _ask(self, peer_id: str, message: bytes) -> bytes:
        request = parse_message(reach_pb2.RelayRequest, message)
        async with self._opening:
            reply = await self._lend(peer_id, request.ports)
        return reply.SerializeToString()

    async def _lend(self, peer_id: str, ports: int) -> reach_pb2.RelayReply:
        lent = self._lent.get(peer_id)
        now = trio.current_time()
        if lent is None:
            if no := refusal(ports, self.peers, self._pace.bytes_per_s) or self._willing():
                return reach_pb2.RelayReply(refusal=no)
            lent = self._lent[peer_id] = _Lent(now)
            for number in range(ports):
                serve = partial(self._call, peer_id, lent, number)
                lent.scopes.append(trio.CancelScope())
                lent.ports.append(await self._listen(serve, lent.scopes[-1]))
            self._nursery.start_soon(self._expire, peer_id, lent)
        lent.asked_at = now
        rate = int(min(self._pace.bytes_per_s, _RATE_MAX))
        port = self._own_port(peer_id)
        return reach_pb2.RelayReply(ports=lent.ports, meet=port, bytes_per_s=rate, tunnels=True)

    def _own_port(self, peer_id: str) -> int:
        """The libp2p port that this node announces, for the IP version that a peer uses."""
        own = [parse(addr) for addr in self._network.own_addrs()]
        seen = self._network.seen_at(peer_id)
        return next((end for end in own if seen.startswith(f"/{end.kind}/")), own[0]).port

    async def _listen(
        self, serve: Callable[[trio.SocketStream], Awaitable[None]], scope: trio.CancelScope
    ) -> int:
        """Opens a port on all addresses of this machine at which it can be reached."""
        hosts = dict.fromkeys(parse(addr).host for addr in self._network.addrs())
        listeners: list[trio.SocketListener] = []
        port = 0
        for host in hosts:
            try:
                listeners += await trio.open_tcp_listeners(port, host=host)
            except OSError:  # an announced address, of the router before this machine
                continue
            port = listeners[0].socket.getsockname()[1]
        if not listeners:
            listeners += await trio.open_tcp_listeners(0)
            port = listeners[0].socket.getsockname()[1]

        async def run() -> None:
            with scope:
                await trio.serve_listeners(serve, listeners)

        self._nursery.start_soon(run)
        return port

    async def _expire(self, peer_id: str, lent: _Lent) -> None:
        """Closes lent ports that nobody has renewed."""
        while (left_s := lent.asked_at + KEPT_S - trio.current_time()) > 0:
            if lent.over:
                break
            await trio.sleep(min(left_s, 5.0))
        self._end(peer_id, lent)

    def _end(self, peer_id: str, lent: _Lent) -> None:
        lent.over = True
        for scope in lent.scopes:
            scope.cancel()
        if self._lent.get(peer_id) is lent:
            del self._lent[peer_id]

    def _connection_changed(self, change: ConnectionChange) -> None:
        lent = self._lent.get(change.peer_id)
        if lent is not None and not change.connected:
            self._end(change.peer_id, lent)  # it could not be told of callers

    async def _connect(self, caller: trio.SocketStream) -> None:
        """Serves a request for a tunnel."""
        peer_id, number = tunnel.parse_request(await tunnel.read_head(caller))
        lent = self._lent.get(peer_id)
        if lent is None or number >= len(lent.ports):
            await caller.send_all(tunnel.NOT_RELAYED)
            return
        await caller.send_all(tunnel.ACCEPTED)
        self._nursery.start_soon(self._call, peer_id, lent, number, _kept(caller))

    async def _call(
        self, peer_id: str, lent: _Lent, number: int, caller: trio.SocketStream
    ) -> None:
        """Somebody calls a peer: asks it to fetch the connection, and closes that in the end."""
        key = _FETCH + os.urandom(_ID_BYTES - len(_FETCH))
        send, receive = trio.open_memory_channel[trio.SocketStream](1)
        self._coming[key] = send
        lent.calls += 1
        try:
            if lent.calls > CALLS_MAX:
                return
            with trio.move_on_after(MEET_S) as patience:
                call = reach_pb2.RelayedCall(id=key, number=number).SerializeToString()
                await self._network.request(peer_id, RELAYED, call, timeout_s=MEET_S)
                async with await receive.receive() as peer:
                    patience.deadline = math.inf
                    await join(caller, peer, self._pace)
        except (RemoteError, trio.BrokenResourceError, OSError):
            pass  # the caller sees a closed connection
        finally:
            lent.calls -= 1
            self._coming.pop(key, None)
            caller.socket.close()
            with suppress(trio.WouldBlock):  # it came too late
                receive.receive_nowait().socket.close()

    async def _come(self, peer: trio.SocketStream) -> None:
        """A connection that a peer has opened to fetch a caller."""
        key = b""
        with trio.move_on_after(MEET_S):
            while len(key) < _ID_BYTES and (more := await peer.receive_some(_ID_BYTES - len(key))):
                key += more
        if (coming := self._coming.pop(key, None)) is not None:
            coming.send_nowait(_kept(peer))


def _kept(stream: trio.SocketStream) -> trio.SocketStream:
    """A copy of a connection, which stays open when its listener closes the original."""
    return trio.SocketStream(stream.socket.dup())


async def join(one: trio.SocketStream, other: trio.SocketStream, pace: Pace | None = None) -> None:
    """Copies bytes both ways until both sides have ended, or one is lost."""

    pace = pace or Pace(math.inf)
    for stream in (one, other):
        watch_for_death(stream)
    try:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_copy, one, other, pace)
            nursery.start_soon(_copy, other, one, pace)
    except* (trio.BrokenResourceError, trio.ClosedResourceError, OSError):
        pass


async def _copy(source: trio.SocketStream, to: trio.SocketStream, pace: Pace) -> None:
    while data := await source.receive_some(CHUNK_BYTES):
        await pace.wait(len(data))
        await to.send_all(data)
        if len(data) >= BULK_BYTES and hasattr(os, "splice"):
            await _splice(source, to, pace)
    await to.send_eof()


async def _splice(source: trio.SocketStream, to: trio.SocketStream, pace: Pace) -> None:
    """Lets Linux copy the bytes while there are many: that takes half the time.

    Only then, as it takes two more files for each direction.
    """
    flags = os.SPLICE_F_MOVE | os.SPLICE_F_NONBLOCK
    out, into = os.pipe()
    try:
        with suppress(OSError):  # this user has too many large pipes: it stays slower
            fcntl.fcntl(into, fcntl.F_SETPIPE_SZ, CHUNK_BYTES)
        while True:
            with trio.move_on_after(BULK_OVER_S) as patience:
                await trio.lowlevel.wait_readable(source.socket.fileno())
            if patience.cancelled_caught:
                return
            try:
                size = os.splice(source.socket.fileno(), into, CHUNK_BYTES, flags=flags)
            except BlockingIOError:
                continue
            except OSError:  # not with this kind of socket, or it is lost, which `_copy` finds out
                return
            if not size:
                return
            await pace.wait(size)
            while size:
                try:
                    size -= os.splice(out, to.socket.fileno(), size, flags=flags)
                except BlockingIOError:
                    await trio.lowlevel.wait_writable(to.socket.fileno())
                except OSError:
                    await to.send_all(os.read(out, size))
                    return
    finally:
        os.close(out)
        os.close(into)


@dataclass(frozen=True, slots=True)
class Way:
    """How a relay forwards connections to this node.

    Attributes:
        ports: those that it lends, in the order of this node's own.
        meet: its port at which this node fetches callers.
        tunnels: whether it also opens tunnels at that port.
        tunnelled: whether callers take these, as the lent ports are closed.
    """

    relay: str  # peer id
    host: str
    ports: tuple[int, ...]
    meet: int
    bytes_per_s: int = 0  # that it lends; 0: it does not say
    tunnels: bool = False
    tunnelled: bool = False

    @property
    def addr(self) -> str:
        """The multiaddr that leads to libp2p of this node."""
        if self.tunnelled:
            return f"{of_socket(self.host, self.meet)}/p2p/{self.relay}"
        return of_socket(self.host, self.ports[tunnel.LIBP2P])

    @property
    def target(self) -> str:
        """The target that leads to gRPC of this node."""
        if self.tunnelled:
            return f"{tunnel.TARGET_PREFIX}{in_url(self.host)}:{self.meet}"
        return f"{in_url(self.host)}:{self.ports[tunnel.GRPC]}"


@dataclass(slots=True)
class Relayed:
    """This node's side: fetches callers from relays, and connects them with its own ports.

    Attributes:
        ports: (host, port) of this node's listeners.
    """

    network: Network
    nursery: trio.Nursery
    ports: list[tuple[str, int]]
    _ways: dict[str, Way] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.network.serve(RELAYED, self._called)

    @property
    def ways(self) -> tuple[Way, ...]:
        """The relays that lead here now."""
        return tuple(self._ways.values())

    async def ask(self, relay: str) -> Way:
        """Asks a connected peer to relay, or to continue.

        Raises:
            UnreachableError: it does not, or cannot be reached.
            MalformedError: its answer is invalid.
        """
        request = reach_pb2.RelayRequest(ports=len(self.ports)).SerializeToString()
        try:
            answer = await self.network.request(relay, RELAY, request, timeout_s=MEET_S)
            reply = parse_message(reach_pb2.RelayReply, answer)
            if reply.refusal:
                raise UnreachableError(f"peer {short(relay)}: {reply.refusal[:200]}")
            ports = tuple(reply.ports)
            if len(ports) != len(self.ports) or not all(
                0 < it < 65536 for it in (*ports, reply.meet)
            ):
                raise MalformedError(f"relay {short(relay)} names invalid ports")
            host = parse(self.network.seen_at(relay)).host
        except RemoteError:
            self._ways.pop(relay, None)
            raise
        tunnelled = relay in self._ways and self._ways[relay].tunnelled
        way = Way(relay, host, ports, reply.meet, reply.bytes_per_s, reply.tunnels, tunnelled)
        self._ways[relay] = way
        return way

    def use_tunnel(self, relay: str) -> None:
        """Has callers take the tunnel of a relay, instead of the ports that it lends."""
        self._ways[relay] = replace(self._ways[relay], tunnelled=True)

    def leave(self, relay: str) -> None:
        """Stops using a relay, which then closes its ports."""
        self._ways.pop(relay, None)

    async def _called(self, peer_id: str, message: bytes) -> bytes:
        way = self._ways.get(peer_id)
        call = parse_message(reach_pb2.RelayedCall, message)
        if way is not None and call.number < len(self.ports) and len(call.id) == _ID_BYTES:
            self.nursery.start_soon(self._fetch, way, call)
        return b""

    async def _fetch(self, way: Way, call: reach_pb2.RelayedCall) -> None:
        patience = trio.CancelScope(deadline=trio.current_time() + MEET_S)
        try:
            with patience:
                async with await trio.open_tcp_stream(way.host, way.meet) as caller:
                    await caller.send_all(call.id)
                    async with await trio.open_tcp_stream(*self.ports[call.number]) as here:
                        patience.deadline = math.inf
                        await join(caller, here)
        except (OSError, trio.BrokenResourceError):
            pass  # the caller sees a closed connection
