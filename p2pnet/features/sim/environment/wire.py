"""Request-reply messaging between simulated machines, over connections.

A request uses the existing connection to a peer, or dials first. One end detects a broken
connection when the other closes it (its process ended), when a restarted peer resets it, or by
timeout. As in `net/swarm.py`, a request on a dead connection is retried once on a new one.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from p2pnet.errors import RemoteError
from p2pnet.features.sim.environment.connections import Done, Later, Line, Request, Silence
from p2pnet.features.sim.environment.dialing import Dialler
from p2pnet.features.sim.environment.machine import Machine, Phase

if TYPE_CHECKING:
    from p2pnet.features.sim.environment.world import World

_UPGRADE_S = 1.0  # time to upgrade a relayed connection to a direct one
_RETRANSMIT_S = 0.2  # TCP's initial retransmission timeout (RFC 6298, Linux's value); it doubles
SILENCE_S = 5.0  # the same as in `net.libp2p.open_network`


class Wire:
    """All connections of a simulation."""

    def __init__(self, world: World, *, count_bytes: bool) -> None:
        self._world = world
        self._count_bytes = count_bytes
        self._dialler = Dialler(self, world)
        # Lost messages of these protocols are retransmitted, as by TCP.
        self.repeated: dict[str, None] = {}
        self.messages: dict[str, int] = {}  # sent, by protocol
        self.bytes: dict[str, int] = {}

    # Requests

    def request(
        self,
        asker: Machine,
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
        until = self._world.now + asker.clock.real(timeout_s)
        request = Request(asker, peer_id, protocol, payload, until, wants_reply, done)
        self._world.at(until, asker.times_out, asker.boots, self._timeout, request)
        line = asker.lines.get(peer_id)
        if line is not None:
            self.send(request, line)
        else:
            self._dialler.dial(request, addrs)

    def connect(
        self,
        asker: Machine,
        peer_id: str,
        addrs: Sequence[str],
        *,
        timeout_s: float,
        done: Done,
    ) -> None:
        """Connects to a peer unless there is a connection."""
        self.request(asker, peer_id, "", None, timeout_s=timeout_s, addrs=addrs, done=done)

    def drop(self, machine: Machine, peer_id: str) -> None:
        """Closes the connection to a peer, if there is one, and forgets its address."""
        machine.remembered.pop(peer_id, None)
        line = machine.lines.get(peer_id)
        if line is not None:
            self.close(line)

    def killed(self, machine: Machine) -> None:
        """Closes all connections of a killed process, as its kernel would."""
        for line in machine.lines.values():
            self._send_close(line)
        self.part(machine)

    def part(self, relay: Machine, home: Machine | None = None) -> None:
        """Closes the connections through a relay: all, or those to the machine `home`."""
        for line in list(relay.relayed):
            if home is None or line.peer is home:
                del relay.relayed[line]
                for end in (line, line.twin):
                    self._deliver_close(relay, end)

    def link(self, machine: Machine, other: Machine) -> None:
        """Connects two machines instantly."""
        if other.peer_id not in machine.lines:
            self._dialler.join(machine, other, other.addr)

    # On a connection

    def send(self, request: Request, line: Line) -> None:
        """Sends a request over a connection."""
        world = self._world
        request.line = line
        line.used_at = world.now
        if not request.protocol:
            self.soon(request, line)
            return
        line.asked[request] = None
        if line.relay is not None and not line.rises and request.protocol in self.repeated:
            line.rises = line.twin.rises = True
            world.after(_UPGRADE_S, self._upgrade, line)
        self._count(request.asker, request.protocol, request.payload)
        for _ in range(2 if world.links.twice() else 1):
            self._transmit_request(request, line, _RETRANSMIT_S)
        if not request.wants_reply:
            self.soon(request, line)

    def _transmit(self, line: Line, action: Callable[..., None], *arguments: Any) -> bool:
        """Schedules an action for a message's arrival. Returns False if the message is lost."""
        world, relay = self._world, line.relay
        carry_s = world.links.carry_s
        if relay is None:
            delay_s = carry_s(line.owner, line.peer)
            if delay_s is not None:
                world.at(world.now + delay_s, action, *arguments)
            return delay_s is not None
        there_s, on_s = carry_s(line.owner, relay), carry_s(relay, line.peer)
        if there_s is None or on_s is None:
            return False
        forward = partial(relay.does, line.relay_boots, world.after, on_s, action, *arguments)
        world.after(there_s, forward)
        return True

    def _upgrade(self, line: Line) -> None:
        """Upgrades a relayed connection to a direct one, if the NATs allow it."""
        one, other = line.owner.home, line.peer.home
        up = line.owner.lines.get(line.peer.peer_id) is line
        if up and (one is None or other is None or (one.meets and other.meets)):
            for end in (line, line.twin):
                if end.relay is not None:
                    end.relay.relayed.pop(end, None)
                end.relay = None

    def _transmit_request(self, request: Request, line: Line, repeat_s: float) -> None:
        world = self._world
        if self._transmit(line, self._arrive, request, line):
            return
        if request.protocol in self.repeated and request.done is not None:
            when = world.now + repeat_s
            world.at(when, self._transmit_request, request, line, 2 * repeat_s)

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
        world, server, asker = self._world, line.peer, line.owner
        if server.lines.get(asker.peer_id) is not line.twin:
            self._reset(request, line)
            return
        line.twin.heard_at = line.twin.used_at = world.now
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
        world, server = self._world, line.peer
        if ok:
            self._count(server, request.protocol, reply)
        for _ in range(2 if world.links.twice() else 1):
            self._transmit_reply(request, line, reply, ok, _RETRANSMIT_S)

    def _transmit_reply(
        self, request: Request, line: Line, reply: Any, ok: bool, repeat_s: float
    ) -> None:
        world, asker = self._world, line.owner
        replied = (request.boots, self._replied, request, line, reply, ok)
        if self._transmit(line.twin, asker.does, *replied):
            return
        if request.protocol in self.repeated and request.done is not None:
            when = world.now + repeat_s
            world.at(when, self._transmit_reply, request, line, reply, ok, 2 * repeat_s)

    def _replied(self, request: Request, line: Line, reply: Any, ok: bool) -> None:
        line.heard_at = self._world.now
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
            and self._world.now - line.heard_at >= SILENCE_S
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

    def _deliver_close(self, teller: Machine, line: Line) -> None:
        """Notifies a connection's owner that it was closed."""
        links, owner = self._world.links, line.owner
        if not links.parted(teller.number, owner.number):
            delay_s = links.base_s(teller, owner)
            self._world.after(delay_s, owner.does, owner.boots, self._closed_by_peer, line)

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
                    self._dialler.dial(request, ())

    def soon(self, request: Request, line: Line | None) -> None:
        """Completes a request asynchronously, never within the call that made it."""
        world, asker = self._world, request.asker
        world.at(world.now, asker.does, request.boots, self.finish, request, None, line)

    # Statistics

    def _count(self, sender: Machine, protocol: str, payload: Any) -> None:
        self.messages[protocol] = self.messages.get(protocol, 0) + 1
        if payload is None:
            return
        if self._count_bytes or isinstance(payload, bytes):
            size = sender.programs[protocol].size_bytes(payload)
            sender.sent_bytes += size
            self.bytes[protocol] = self.bytes.get(protocol, 0) + size
