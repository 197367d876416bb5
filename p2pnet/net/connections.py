"""A node's table of libp2p connections, and what it remembers about peers.

Runs on trio and does not import libp2p. A connection is ended by closing its socket, which cannot
block and wakes every task that waits on the connection.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

import trio

from p2pnet.base.core import keep_latest
from p2pnet.base.keys import short
from p2pnet.errors import UnreachableError
from p2pnet.net.connection_limits import group_of
from p2pnet.net.multiaddr import parse
from p2pnet.net.muxed_connection import MuxedConnection
from p2pnet.net.network import ConnectionChange
from p2pnet.net.streams import Pool
from p2pnet.platforms.sockets import keepalive_options

_log = logging.getLogger(__name__)

_PEER_CONNECTIONS_MAX = 4
_QUIET_S = 30.0
_ADDRS_REMEMBERED = 4096  # peers
_OFFENCES_REMEMBERED = 4096  # peers
_OFFENCES_TO_DROP = 8


@dataclass(frozen=True, slots=True)
class Identity:
    """The protocols and listen addresses that a peer announces."""

    protocols: tuple[str, ...]
    addrs: tuple[str, ...]


class Connection:
    """A connection and its activity."""

    def __init__(self, tcp: trio.SocketStream, muxed: MuxedConnection, addr: str) -> None:
        self.tcp = tcp
        self.muxed = muxed
        self.addr = addr  # the peer's observed address
        self.group = group_of(parse(addr).host)
        self.peer_id = muxed.peer_id
        self.settled = trio.Event()  # set when it is up or has failed
        self.live = False
        self.answering = 0  # inbound streams being served
        self.asking = 0  # outbound requests in progress
        self.used_at = trio.current_time()
        self.identity: Identity | None = None  # None until the peer's identify message has arrived
        self.identifying = trio.Lock()  # held by the task that requests it
        self._pools: dict[str, Pool] = {}

    def pool(self, protocol: str) -> Pool:
        """The pool of our streams for a protocol."""
        if protocol not in self._pools:
            self._pools[protocol] = Pool(self.muxed.open_stream, protocol)
        return self._pools[protocol]


class Connections:
    """The live connections by peer, and peers' last addresses and offences. All bounded."""

    def __init__(self, connections_max: int) -> None:
        self._max = connections_max
        self._by_peer: dict[str, list[Connection]] = {}
        self._watchers: list[Callable[[ConnectionChange], None]] = []
        self._addrs: dict[str, str] = {}
        self._offences: Counter[str] = Counter()

    def __len__(self) -> int:
        return sum(map(len, self._by_peer.values()))

    def peers(self) -> tuple[str, ...]:
        """The connected peers, sorted."""
        return tuple(sorted(self._by_peer))

    def best(self, peer_id: str) -> Connection | None:
        """The connection to use for requests: the oldest."""
        connections = self._by_peer.get(peer_id)
        return connections[0] if connections else None

    def watch(self, callback: Callable[[ConnectionChange], None]) -> None:
        """Calls `callback` when a peer's first connection opens and its last one closes."""
        self._watchers.append(callback)

    def admits(self, peer_id: str) -> bool:
        """Whether a peer may have one more connection."""
        return len(self._by_peer.get(peer_id, ())) < _PEER_CONNECTIONS_MAX

    def add(self, connection: Connection) -> None:
        """Adds an established connection."""
        connection.live = True
        connections = self._by_peer.setdefault(connection.peer_id, [])
        connections.append(connection)
        if len(connections) == 1:
            self._notify(ConnectionChange(connection.peer_id, True, connection.addr))

    def end(self, connection: Connection) -> None:
        """Closes and removes a connection. Idempotent."""
        connection.tcp.socket.close()
        if not connection.live:
            return
        connection.live = False
        connections = self._by_peer[connection.peer_id]
        connections.remove(connection)
        if not connections:
            del self._by_peer[connection.peer_id]
            self._notify(ConnectionChange(connection.peer_id, False, connection.addr))

    def forget(self, peer_id: str) -> None:
        """Closes every connection to a peer and forgets its address."""
        self._addrs.pop(peer_id, None)
        for connection in list(self._by_peer.get(peer_id, ())):
            self.end(connection)

    def make_room(self) -> None:
        """Before dialling: at the limit, closes the connection that has been idle longest.

        Raises:
            UnreachableError: all are in use.
        """
        if len(self) < self._max:
            return
        idle = [c for each in self._by_peer.values() for c in each if not c.asking]
        if not idle:
            raise UnreachableError(f"all {self._max} connections of this node are in use")
        self.end(min(idle, key=lambda c: c.used_at))

    def replaceable(self, group: str) -> Connection | None:
        """The connection that a new one from this IP group may replace when the table is full.

        That is the longest-idle connection of the largest group. It is replaced immediately if its
        group is larger than the new connection's would be, and otherwise only after _QUIET_S, so
        that new connections do not keep replacing each other.
        """
        groups: dict[str, list[Connection]] = {}
        for each in self._by_peer.values():
            for connection in each:
                groups.setdefault(connection.group, []).append(connection)
        largest = max(groups.values(), key=len, default=[])
        idle = (connection for connection in largest if not connection.asking)
        quietest = min(idle, key=lambda c: c.muxed.heard_at, default=None)
        if quietest is None or len(largest) > len(groups.get(group, ())) + 1:
            return quietest
        return quietest if trio.current_time() - quietest.muxed.heard_at > _QUIET_S else None

    def remember(self, peer_id: str, addr: str) -> None:
        """Stores the address at which a peer was reached."""
        keep_latest(self._addrs, peer_id, addr, _ADDRS_REMEMBERED)

    def remembered(self, peer_id: str) -> list[str]:
        """The address at which a peer was last reached, if known."""
        return [self._addrs[peer_id]] if peer_id in self._addrs else []

    def offence(self, peer_id: str, what: str) -> None:
        """Counts a peer's protocol violation; every eighth one disconnects it."""
        _log.info("peer %s violates the protocol: %s", short(peer_id), what)
        if len(self._offences) >= _OFFENCES_REMEMBERED and peer_id not in self._offences:
            del self._offences[next(iter(self._offences))]
        self._offences[peer_id] += 1
        if self._offences[peer_id] % _OFFENCES_TO_DROP == 0:
            self.forget(peer_id)

    def offences(self, peer_id: str) -> int:
        """The number of a peer's recent protocol violations."""
        return self._offences[peer_id]

    def _notify(self, change: ConnectionChange) -> None:
        for callback in self._watchers:
            try:
                callback(change)
            except Exception:
                _log.exception("a watcher of connections failed")


def enable_keepalive(tcp: trio.SocketStream, others: int = 0) -> None:
    """Enables TCP keepalive, so that the kernel closes a connection to a dead machine.

    The more `others` are open, the rarer its probes, so that they stay a few per second in all.
    """
    for option in keepalive_options(min(max(15, others), 240), 5, 3, unacknowledged_s=30):
        with suppress(OSError):  # the connection works without it, and has its own timeouts
            tcp.setsockopt(*option)
