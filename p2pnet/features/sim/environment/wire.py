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
from p2pnet.features.sim.environment.connections import Later, Silence
from p2pnet.features.sim.environment.links import Links
from p2pnet.features.sim.environment.machine import HERE, BaseMachine, Done, Line, Phase, Request
from p2pnet.features.sim.environment.scheduler import Scheduler

_UPGRADE_S = 1.0  # time to upgrade a relayed connection to a direct one
_RETRANSMIT_S = 0.2  # TCP's initial retransmission timeout (RFC 6298, Linux's value); it doubles
SILENCE_S = 5.0  # the same as in `net.libp2p.open_network`

# Sends a request over a new connection to one of these addresses.
Dial = Callable[[Request, Sequence[str]], None]


class Door:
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
        return self.boots == self.relay.boots and self.home.peer_id in self.relay.lines


class Wire:
    """All connections of a simulation."""

    def __init__(
        self, scheduler: Scheduler, links: Links, dialer: Callable[[Wire], Dial], count_bytes: bool
    ) -> None:
        self.scheduler = scheduler
        self.links = links
        self.by_addr: dict[str, BaseMachine] = {}  # publicly reachable machines
        self.doors: dict[str, Door] = {}  # relays' forwarding ports, by address
        self._count_bytes = count_bytes
        self._dial = dialer(self)
        # Lost messages of these protocols are retransmitted, as by TCP.
        self.repeated: dict[str, None] = {}
        self.messages: dict[str, int] = {}  # sent, by protocol
        self.bytes: dict[str, int] = {}

    # Requests

    def request(
        self,
        asker: BaseMachine,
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
        until = self.scheduler.now + asker.clock.real(timeout_s)
        request = Request(asker, peer_id, protocol, payload, until, wants_reply, done)
        self.scheduler.at(until, asker.times_out, asker.boots, self._timeout, request)
        line = asker.lines.get(peer_id)
        if line is not None:
            self.send(request, line)
        else:
            self._dial(request, addrs)

    def connect(
        self,
        asker: BaseMachine,
        peer_id: str,
        addrs: Sequence[str],
        *,
        timeout_s: float,
        done: Done,
    ) -> None:
        """Connects to a peer unless there is a connection."""
        self.request(asker, peer_id, "", None, timeout_s=timeout_s, addrs=addrs, done=done)

    def drop(self, machine: BaseMachine, peer_id: str) -> None:
        """Closes the connection to a peer, if there is one, and forgets its address."""
        machine.remembered.pop(peer_id, None)
        line = machine.lines.get(peer_id)
        if line is not None:
            self.close(line)

    def killed(self, machine: BaseMachine) -> None:
        """Closes all connections of a killed process, as its kernel would."""
        for line in machine.lines.values():
            self._send_close(line)
        self.part(machine)

    def part(self, relay: BaseMachine, home: BaseMachine | None = None) -> None:
        """Closes the connections through a relay: all, or those to the machine `home`."""
        for line in list(relay.relayed):
            if home is None or line.peer is home:
                del relay.relayed[line]
                for end in (line, line.twin):
                    self._deliver_close(relay, end)

    def link(self, machine: BaseMachine, other: BaseMachine) -> None:
        """Connects two machines instantly."""
        if other.peer_id not in machine.lines:
            self.join(machine, other, other.addr)

    def join(
        self, asker: BaseMachine, target: BaseMachine, addr: str, relay: BaseMachine | None = None
    ) -> None:
        """Connects two machines instantly, as if `asker` had dialed `target`."""
        now = self.scheduler.now
        for machine, peer in ((asker, target), (target, asker)):
            stale = machine.lines.get(peer.peer_id)
            if stale is not None:  # half-open: the other end has closed unnoticed
                self.end(stale)
        near = Line(asker, target, now, addr, relay)
        far = Line(target, asker, now, asker.addr if relay is None else HERE, relay)
        if relay is not None:
            relay.relayed[near] = None
        near.twin, far.twin = far, near
        asker.lines[target.peer_id] = near
        target.lines[asker.peer_id] = far
        for program in asker.programs.values():
            program.connected(target.peer_id, near.addr)
        target.does(target.boots, self._accepted, far)

    def _accepted(self, line: Line) -> None:
        if line.owner.lines.get(line.peer.peer_id) is line:
            for program in line.owner.programs.values():
                program.connected(line.peer.peer_id, line.addr)

    # On a connection

    def send(self, request: Request, line: Line) -> None:
        """Sends a request over a connection."""
        scheduler = self.scheduler
        request.line = line
        line.used_at = scheduler.now
        if not request.protocol:
            self.soon(request, line)
            return
        line.asked[request] = None
        if line.relay is not None and not line.rises and request.protocol in self.repeated:
            line.rises = line.twin.rises = True
            scheduler.after(_UPGRADE_S, self._upgrade, line)
        self._count(request.asker, request.protocol, request.payload)
        for _ in range(2 if self.links.twice() else 1):
            self._transmit_request(request, line, _RETRANSMIT_S)
        if not request.wants_reply:
            self.soon(request, line)

    def _transmit(self, line: Line, action: Callable[..., None], *arguments: Any) -> bool:
        """Schedules an action for a message's arrival. Returns False if the message is lost."""
        scheduler, relay = self.scheduler, line.relay
        carry_s = self.links.carry_s
        if relay is None:
            delay_s = carry_s(line.owner, line.peer)
            if delay_s is not None:
                scheduler.at(scheduler.now + delay_s, action, *arguments)
            return delay_s is not None
        there_s, on_s = carry_s(line.owner, relay), carry_s(relay, line.peer)
        if there_s is None or on_s is None:
            return False
        forward = partial(relay.does, line.relay_boots, scheduler.after, on_s, action, *arguments)
        scheduler.after(there_s, forward)
        return True

    def _upgrade(self, line: Line) -> None:
        """Upgrades a relayed connection to a direct one, if the NATs allow it."""
        one, other = line.owner.nat, line.peer.nat
        up = line.owner.lines.get(line.peer.peer_id) is line
        if up and (one is None or other is None or (one.hole_punching and other.hole_punching)):
            for end in (line, line.twin):
                if end.relay is not None:
                    end.relay.relayed.pop(end, None)
                end.relay = None

    def _transmit_request(self, request: Request, line: Line, repeat_s: float) -> None:
        scheduler = self.scheduler
        if self._transmit(line, self._arrive, request, line):
            return
        if request.protocol in self.repeated and request.done is not None:
            when = scheduler.now + repeat_s
            scheduler.at(when, self._transmit_request, request, line, 2 * repeat_s)

    def _arrive(self, request: Request, line: Line) -> None:
        server = line.peer
        phase = server.phase
        if phase is Phase.UP:
            self._serve(request, line)
        elif phase is Phase.PAUSED:
            server.does(server.boots, self._serve, request, line)
        elif phase is Phase.DOWN:
            self._reset(request, line)

    def _serve(self, request: Request, line: Line) -> None:
        scheduler, server, asker = self.scheduler, line.peer, line.owner
        if server.lines.get(asker.peer_id) is not line.twin:
            self._reset(request, line)
            return
        line.twin.heard_at = line.twin.used_at = scheduler.now
        program = server.programs.get(request.protocol)
        ok = program is not None
        reply: Any = None
        if program is not None:
            try:
                reply = program.serve(asker.peer_id, request.payload)
            except RemoteError:
                ok = False
        if not request.wants_reply or isinstance(reply, Silence):
            return
        if isinstance(reply, Later):
            reply.then(partial(self._answer_later, request, line, server.boots))
        else:
            self._answer(request, line, reply, ok)

    def _answer_later(self, request: Request, line: Line, boots: int, reply: Any, ok: bool) -> None:
        server = line.peer
        if server.boots == boots and server.lines.get(line.owner.peer_id) is line.twin:
            self._answer(request, line, reply, ok)

    def _answer(self, request: Request, line: Line, reply: Any, ok: bool) -> None:
        server = line.peer
        if ok:
            self._count(server, request.protocol, reply)
        for _ in range(2 if self.links.twice() else 1):
            self._transmit_reply(request, line, reply, ok, _RETRANSMIT_S)

    def _transmit_reply(
        self, request: Request, line: Line, reply: Any, ok: bool, repeat_s: float
    ) -> None:
        scheduler, asker = self.scheduler, line.owner
        replied = (request.boots, self._replied, request, line, reply, ok)
        if self._transmit(line.twin, asker.does, *replied):
            return
        if request.protocol in self.repeated and request.done is not None:
            when = scheduler.now + repeat_s
            scheduler.at(when, self._transmit_reply, request, line, reply, ok, 2 * repeat_s)

    def _replied(self, request: Request, line: Line, reply: Any, ok: bool) -> None:
        line.heard_at = self.scheduler.now
        if request.asker.lines.get(request.peer_id) is line:
            self.finish(request, reply, line if ok else None)

    def finish(self, request: Request, reply: Any, line: Line | None) -> None:
        """Completes a request. `line` is None if it failed."""
        if request.line is not None:
            request.line.asked.pop(request, None)
        done, request.done = request.done, None
        if done is not None:
            done(reply, line.peer if line is not None else None)

    def _timeout(self, request: Request) -> None:
        if request.done is None:
            return
        line = request.line
        self.finish(request, None, None)
        if (
            line is not None
            and self.scheduler.now - line.heard_at >= SILENCE_S
            and request.asker.lines.get(request.peer_id) is line
        ):
            self.drop(request.asker, request.peer_id)

    # Closing connections

    def _reset(self, request: Request, line: Line) -> None:
        """Resets a connection that the other end does not know."""
        self._transmit(line.twin, request.asker.does, request.boots, self._closed_by_peer, line)

    def _send_close(self, line: Line) -> None:
        # TCP retransmits the close until it arrives; only a cut link prevents that.
        relay = line.relay
        if relay is None:
            self._deliver_close(line.owner, line.twin)
        elif relay.alive:
            relay.relayed.pop(line, None)
            relay.relayed.pop(line.twin, None)
            self._deliver_close(relay, line.twin)

    def _deliver_close(self, closer: BaseMachine, line: Line) -> None:
        """Notifies a connection's owner that it was closed."""
        links, owner = self.links, line.owner
        if not links.parted(closer.number, owner.number):
            delay_s = links.base_s(closer, owner)
            self.scheduler.after(delay_s, owner.does, owner.boots, self._closed_by_peer, line)

    def _closed_by_peer(self, line: Line) -> None:
        if line.owner.lines.get(line.peer.peer_id) is line:
            self.end(line)

    def close(self, line: Line) -> None:
        """Closes a connection and notifies the other end."""
        self._send_close(line)
        self.end(line)

    def end(self, line: Line) -> None:
        """Closes this end of a connection. Pending requests are retried once on another."""
        del line.owner.lines[line.peer.peer_id]
        if line.relay is not None:
            line.relay.relayed.pop(line, None)
        asked, line.asked = line.asked, {}
        for program in list(line.owner.programs.values()):
            program.disconnected(line.peer.peer_id)
        for request in asked:
            request.line = None
            if request.done is None:
                continue
            if request.again:
                self.soon(request, None)
            else:
                request.again = True
                new = request.asker.lines.get(request.peer_id)
                if new is not None:
                    self.send(request, new)
                else:
                    self._dial(request, ())

    def soon(self, request: Request, line: Line | None) -> None:
        """Completes a request asynchronously, never within the call that made it."""
        scheduler, asker = self.scheduler, request.asker
        scheduler.at(scheduler.now, asker.does, request.boots, self.finish, request, None, line)

    # Statistics

    def _count(self, sender: BaseMachine, protocol: str, payload: Any) -> None:
        self.messages[protocol] = self.messages.get(protocol, 0) + 1
        if payload is None:
            return
        if self._count_bytes or isinstance(payload, bytes):
            size = sender.programs[protocol].size_bytes(payload)
            sender.sent_bytes += size
            self.bytes[protocol] = self.bytes.get(protocol, 0) + size
