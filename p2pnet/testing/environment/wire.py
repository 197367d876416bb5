"""Request-reply messaging between simulated machines, over connections.

A request uses the existing connection to a peer, or dials first. One end detects a broken
connection when the other closes it (its process ended), when a restarted peer resets it, or by
timeout. As in `net/swarm.py`, a request on a dead connection is retried once on a new one.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from p2pnet.errors import RemoteError
from p2pnet.testing.environment.bandwidth import carry
from p2pnet.testing.environment.links import Links
from p2pnet.testing.environment.machine import HERE, BaseMachine, Connection, Done, Phase, Request
from p2pnet.testing.environment.replies import DeferredReply, NoReply
from p2pnet.testing.environment.scheduler import Scheduler

_UPGRADE_S = 1.0  # time to upgrade a relayed connection to a direct one
_RETRANSMIT_S = 0.2  # TCP's initial retransmission timeout (RFC 6298, Linux's value); it doubles
SILENCE_S = 5.0  # the same as in `net.libp2p.open_network`

# Sends a request over a new connection to one of these addresses.
Dial = Callable[[Request, Sequence[str]], None]
Arrival = Callable[[], None]


class RelayPort:
    """A relay's port that forwards to a machine behind NAT."""

    def __init__(self, relay: BaseMachine, home: BaseMachine, addr: str) -> None:
        self.relay = relay
        self.home = home
        self.addr = addr
        self.boots = relay.boots
        self.asked_at = relay.now

    @property
    def open(self) -> bool:
        """Whether the relay still listens on the port and is connected to the machine."""
        return self.boots == self.relay.boots and self.home.peer_id in self.relay.connections


class Wire:
    """All connections of a simulation."""

    def __init__(
        self, scheduler: Scheduler, links: Links, dialer: Callable[[Wire], Dial], count_bytes: bool
    ) -> None:
        self.scheduler = scheduler
        self.links = links
        self.by_addr: dict[str, BaseMachine] = {}  # publicly reachable machines
        self.relay_ports: dict[str, RelayPort] = {}  # relays' forwarding ports, by address
        self._count_bytes = count_bytes
        self._dial = dialer(self)
        # Lost messages of these protocols are retransmitted, as by TCP.
        self.repeated: dict[str, None] = {}
        self.bytes: dict[str, int] = {}

    # Requests

    def request(
        self,
        requester: BaseMachine,
        peer_id: str,
        protocol: str,
        payload: Any,
        *,
        timeout_s: float,
        addrs: Sequence[str] = (),
        wants_reply: bool = True,
        done: Done,
    ) -> None:
        """Sends one message. `done` is called once, later, unless the sender's process ends.

        Dials `addrs` or the peer's last address if necessary. The timeout is measured on the
        sender's clock.
        """
        until = self.scheduler.now + requester.clock.real(timeout_s)
        request = Request(requester, peer_id, protocol, payload, until, wants_reply, done)
        self.scheduler.at(until, requester.times_out, requester.boots, self._timeout, request)
        connection = requester.connections.get(peer_id)
        if connection is not None:
            self.send(request, connection)
        else:
            self._dial(request, addrs)

    def connect(
        self,
        requester: BaseMachine,
        peer_id: str,
        addrs: Sequence[str],
        *,
        timeout_s: float,
        done: Done,
    ) -> None:
        """Connects to a peer unless there is a connection."""
        self.request(requester, peer_id, "", None, timeout_s=timeout_s, addrs=addrs, done=done)

    def killed(self, machine: BaseMachine) -> None:
        """Closes all connections of a killed process, as its kernel would."""
        for connection in machine.connections.values():
            self._send_close(connection)
        self.part(machine)

    def part(self, relay: BaseMachine, home: BaseMachine | None = None) -> None:
        """Closes the connections through a relay: all, or those to the machine `home`."""
        for connection in list(relay.relayed):
            if home is None or connection.peer is home:
                del relay.relayed[connection]
                for end in (connection, connection.other_end):
                    self._deliver_close(relay, end)

    def link(self, machine: BaseMachine, other: BaseMachine) -> None:
        """Connects two machines instantly."""
        if other.peer_id not in machine.connections:
            self.join(machine, other, other.addr, None)

    def join(
        self, requester: BaseMachine, target: BaseMachine, addr: str, relay: BaseMachine | None
    ) -> None:
        """Connects two machines instantly, as if `requester` had dialed `target`."""
        now = self.scheduler.now
        for machine, peer in ((requester, target), (target, requester)):
            stale = machine.connections.get(peer.peer_id)
            if stale is not None:  # half-open: the other end has closed unnoticed
                self.end(stale)
        near = Connection(requester, target, now, addr, relay)
        far = Connection(target, requester, now, requester.addr if relay is None else HERE, relay)
        if relay is not None:
            relay.relayed[near] = None
        near.other_end, far.other_end = far, near
        requester.connections[target.peer_id] = near
        target.connections[requester.peer_id] = far
        for program in requester.programs.values():
            program.connected(target.peer_id, near.addr)
        target.dispatch(target.boots, self._accepted, far)

    def _accepted(self, connection: Connection) -> None:
        if connection.is_open:
            for program in connection.owner.programs.values():
                program.connected(connection.peer.peer_id, connection.addr)

    # On a connection

    def send(self, request: Request, connection: Connection) -> None:
        scheduler = self.scheduler
        request.connection = connection
        connection.used_at = scheduler.now
        if not request.protocol:
            self.soon(request, connection)
            return
        connection.asked[request] = None
        if connection.relay and not connection.upgrading and request.protocol in self.repeated:
            connection.upgrading = connection.other_end.upgrading = True
            scheduler.after(_UPGRADE_S, self._upgrade, connection)
        self._count(request.requester, request.protocol, request.payload)
        arrive = partial(self._arrive, request, connection)
        self._send_message(request, connection, request.payload, arrive)
        if not request.wants_reply:
            self.soon(request, connection)

    def _send_message(
        self, request: Request, connection: Connection, payload: Any, arrive: Arrival
    ) -> None:
        """Sends a request or its reply, which the link may duplicate or lose."""

        def attempt(timeout_s: float) -> None:
            is_lost = not self._transmit(connection, arrive)
            if is_lost and request.protocol in self.repeated and request.done is not None:
                self.scheduler.after(timeout_s, attempt, 2 * timeout_s)

        def send() -> None:
            for _ in range(2 if self.links.duplicates() else 1):
                attempt(_RETRANSMIT_S)

        sender = connection.owner
        if request.protocol in self.repeated and (
            path := sender.path_to(connection.peer, connection.relay)
        ):
            program = sender.programs.get(request.protocol)  # a client has none
            program = program or connection.peer.programs.get(request.protocol)
            carry(path, program.size_bytes(payload) if program else 0, send)
        else:
            send()

    def _transmit(self, connection: Connection, arrive: Arrival) -> bool:
        """Schedules a message's arrival. Returns False if the message is lost."""
        relay = connection.relay
        delay_s = self.links.sample_delay_s(connection.owner, relay or connection.peer)
        if relay is not None:
            onward_s = self.links.sample_delay_s(relay, connection.peer)
            if onward_s is None:
                return False
            forward = partial(self.scheduler.after, onward_s, arrive)
            arrive = partial(relay.dispatch, connection.relay_boots, forward)
        if delay_s is not None:
            self.scheduler.after(delay_s, arrive)
        return delay_s is not None

    def _upgrade(self, connection: Connection) -> None:
        """Upgrades a relayed connection to a direct one, if the NATs allow it."""
        one, other = connection.owner.nat, connection.peer.nat
        up = connection.is_open
        if up and (one is None or other is None or (one.hole_punching and other.hole_punching)):
            for end in (connection, connection.other_end):
                if end.relay is not None:
                    end.relay.relayed.pop(end, None)
                end.relay = None

    def _arrive(self, request: Request, connection: Connection) -> None:
        server = connection.peer
        if server.phase is Phase.DOWN:
            self._reset(request, connection)
        else:
            server.dispatch(server.boots, self._serve, request, connection)

    def _serve(self, request: Request, connection: Connection) -> None:
        scheduler, server, requester = self.scheduler, connection.peer, connection.owner
        if not connection.other_end.is_open:
            self._reset(request, connection)
            return
        connection.other_end.heard_at = connection.other_end.used_at = scheduler.now
        program = server.programs.get(request.protocol)
        ok = program is not None
        reply: Any = None
        if program is not None:
            try:
                reply = program.serve(requester.peer_id, request.payload)
            except RemoteError:
                ok = False
        if not request.wants_reply or isinstance(reply, NoReply):
            return
        if isinstance(reply, DeferredReply):
            reply.then(partial(self._answer_later, request, connection, server.boots))
        else:
            self._answer(request, connection, reply, ok)

    def _answer_later(
        self, request: Request, connection: Connection, boots: int, reply: Any
    ) -> None:
        server = connection.peer
        if server.boots == boots and connection.other_end.is_open:
            self._answer(request, connection, reply, True)

    def _answer(self, request: Request, connection: Connection, reply: Any, ok: bool) -> None:
        if ok:
            self._count(connection.peer, request.protocol, reply)
        replied = partial(self._replied, request, connection, reply, ok)
        arrive = partial(connection.owner.dispatch, request.boots, replied)
        self._send_message(request, connection.other_end, reply, arrive)

    def _replied(self, request: Request, connection: Connection, reply: Any, ok: bool) -> None:
        connection.heard_at = self.scheduler.now
        if connection.is_open:
            self.finish(request, reply, connection if ok else None)

    def finish(self, request: Request, reply: Any, connection: Connection | None) -> None:
        """Completes a request. `connection` is None if it failed."""
        if request.connection is not None:
            request.connection.asked.pop(request, None)
        done, request.done = request.done, None
        if done is not None:
            done(reply, connection.peer if connection is not None else None)

    def _timeout(self, request: Request) -> None:
        if request.done is None:
            return
        connection = request.connection
        self.finish(request, None, None)
        if connection is None or not connection.is_open:
            return
        if self.scheduler.now - connection.heard_at >= SILENCE_S:
            request.requester.remembered.pop(request.peer_id, None)
            self.close(connection)

    # Closing connections

    def _reset(self, request: Request, connection: Connection) -> None:
        """Resets a connection that the other end does not know."""
        reset = partial(request.requester.dispatch, request.boots, self._closed_by_peer, connection)
        self._transmit(connection.other_end, reset)

    def _send_close(self, connection: Connection) -> None:
        # TCP retransmits the close until it arrives; only a cut link prevents that.
        relay = connection.relay
        if relay is None:
            self._deliver_close(connection.owner, connection.other_end)
        elif relay.alive:
            relay.relayed.pop(connection, None)
            relay.relayed.pop(connection.other_end, None)
            self._deliver_close(relay, connection.other_end)

    def _deliver_close(self, closer: BaseMachine, connection: Connection) -> None:
        """Notifies a connection's owner that it was closed."""
        owner = connection.owner
        if not self.links.is_cut(closer.number, owner.number):
            owner.deliver(self.links.base_s(closer, owner), self._closed_by_peer, connection)

    def _closed_by_peer(self, connection: Connection) -> None:
        if connection.is_open:
            self.end(connection)

    def close(self, connection: Connection) -> None:
        """Closes a connection and notifies the other end."""
        self._send_close(connection)
        self.end(connection)

    def end(self, connection: Connection) -> None:
        """Closes this end of a connection. Pending requests are retried once on another."""
        del connection.owner.connections[connection.peer.peer_id]
        if connection.relay is not None:
            connection.relay.relayed.pop(connection, None)
        asked, connection.asked = connection.asked, {}
        for program in list(connection.owner.programs.values()):
            program.disconnected(connection.peer.peer_id)
        for request in asked:
            request.connection = None
            if request.done is None:
                continue
            if request.again:
                self.soon(request, None)
            else:
                request.again = True
                new = request.requester.connections.get(request.peer_id)
                if new is not None:
                    self.send(request, new)
                else:
                    self._dial(request, ())

    def soon(self, request: Request, connection: Connection | None) -> None:
        """Completes a request asynchronously, never within the call that made it."""
        finish = partial(self.finish, request, None, connection)
        self.scheduler.after(0.0, request.requester.dispatch, request.boots, finish)

    # Statistics

    def _count(self, sender: BaseMachine, protocol: str, payload: Any) -> None:
        if payload is None:
            return
        if self._count_bytes or isinstance(payload, bytes):
            size = sender.programs[protocol].size_bytes(payload)
            sender.sent_bytes += size
            self.bytes[protocol] = self.bytes.get(protocol, 0) + size
