"""How machines connect, as in `net/swarm.py`. Pure.

A closed port refuses at once; a silent address costs the whole timeout. Dialling takes 6.5 round
trips; a real node needs about 3. A machine has at most 512 connections, of which the longest idle
one closes first.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from p2pnet.features.sim.environment.connections import HERE, Line, Request
from p2pnet.features.sim.environment.machine import Machine, Phase

if TYPE_CHECKING:
    from p2pnet.features.sim.environment.wire import Wire
    from p2pnet.features.sim.environment.world import World

# As `net.libp2p.open_network` has them.
CONNECTIONS_MAX = 512
INBOUND_CONNECTIONS_MAX = 384
# Round trips: TCP 1, choosing and making Noise and yamux 4.5, the first stream 1.
_HANDSHAKE_TRIPS = 6.5
_ALMOST_S = 0.02
_DIAL_S, _CHANNEL_S = 5.0, 10.0  # goes on so long at least, for whoever asks next
# A SYN that was lost is sent again, then after twice as long each time; by the next request, too.
_KNOCK_AGAIN_S = 1.0


class _Dial:
    """An attempt to connect: one address after another, and the first one that answers."""

    def __init__(self, request: Request, addrs: Sequence[str], now: float) -> None:
        self.asker = request.asker
        self.boots = request.boots
        self.peer_id = request.peer_id
        self.addrs = tuple(addrs)
        self.share_s = (request.until - now) / len(addrs)
        self.until = max(request.until, now + _DIAL_S)
        self.turn = -1
        self.knocked_at = now
        self.refused: dict[int, None] = {}  # turns
        self.waiting = [request]
        self.over = False


class Dialler:
    """All pending dials of a world."""

    def __init__(self, wire: Wire, world: World) -> None:
        self._wire = wire
        self._world = world
        self._dials: dict[tuple[int, str], _Dial] = {}  # by (machine, peer id)

    def dial(self, request: Request, addrs: Sequence[str]) -> None:
        """Sends a request over a new connection, or fails it."""
        asker, peer_id = request.asker, request.peer_id
        under_way = self._dials.get((asker.number, peer_id))
        if under_way is not None and under_way.boots == asker.boots:
            under_way.waiting.append(request)
            if new := tuple(addr for addr in addrs if addr not in under_way.addrs):
                under_way.addrs += new
                self._next_addr(under_way, len(under_way.addrs) - len(new))
            if self._world.now >= under_way.knocked_at + _KNOCK_AGAIN_S:
                under_way.knocked_at = self._world.now
                for turn in range(under_way.turn + 1):
                    self._knock(under_way, turn, _KNOCK_AGAIN_S)
            return
        known = asker.remembered.get(peer_id)
        candidates = tuple(addrs) or (() if known is None else (known,))
        if not candidates or peer_id == asker.peer_id or not self._make_room(asker):
            self._wire.soon(request, None)
            return
        dial = self._dials[asker.number, peer_id] = _Dial(request, candidates, self._world.now)
        if request.protocol in self._wire.repeated:
            dial.until = max(dial.until, self._world.now + _CHANNEL_S)
        # Slightly earlier than the request's timeout, so that the dial ends first.
        lasts_s = (dial.until - self._world.now) * 0.999
        self._world.after(lasts_s, asker.does, dial.boots, self._failed, dial)
        self._next_addr(dial, 0)

    def _make_room(self, machine: Machine) -> bool:
        if len(machine.lines) < CONNECTIONS_MAX:
            return True
        idle = [line for line in machine.lines.values() if not line.asked]
        if idle:
            self._wire.close(min(idle, key=lambda line: line.used_at))
        return bool(idle)

    def _next_addr(self, dial: _Dial, turn: int) -> None:
        """Tries one more address; `turn` is its number."""
        if dial.over or dial.turn >= turn:
            return
        dial.turn = turn
        if turn + 1 < len(dial.addrs):
            next_addr = (dial.boots, self._next_addr, dial, turn + 1)
            self._world.after(dial.share_s, dial.asker.does, *next_addr)
        self._knock(dial, turn, _KNOCK_AGAIN_S)

    def _refused(self, dial: _Dial, turn: int) -> None:
        dial.refused[turn] = None
        if len(dial.refused) == len(dial.addrs):
            self._failed(dial)
        elif turn + 1 < len(dial.addrs):
            self._next_addr(dial, turn + 1)

    def _knock(self, dial: _Dial, turn: int, again_s: float) -> None:
        asker, world = dial.asker, self._world
        if dial.over or dial.boots != asker.boots or not asker.alive:
            return
        door = world.doors.get(dial.addrs[turn])
        target = world.by_addr.get(dial.addrs[turn]) if door is None else door.relay
        if target is None:
            return  # nobody there: silence
        there_s = world.links.carry_s(asker, target)
        back_s = world.links.carry_s(target, asker)
        if there_s is None or back_s is None:
            world.after(again_s, self._knock, dial, turn, 2 * again_s)
        else:
            world.after(there_s, self._knocked, dial, turn, target, back_s)

    def _knocked(self, dial: _Dial, turn: int, target: Machine, back_s: float) -> None:
        world, asker = self._world, dial.asker
        if target.phase is Phase.DOWN:
            world.after(back_s, asker.does, dial.boots, self._refused, dial, turn)
        elif target.phase is Phase.VANISHED:
            return
        elif dial.addrs[turn] != target.addr:
            target.does(target.boots, self._fetch, dial, turn, target, back_s)
        else:
            # The kernel accepts for a paused process, which does the handshake later.
            more_s = (_HANDSHAKE_TRIPS - 1) * 2 * world.links.base_s(asker, target)
            world.after(more_s, target.does, target.boots, self._shake, dial, turn, target, back_s)

    def _fetch(self, dial: _Dial, turn: int, relay: Machine, back_s: float) -> None:
        """A relay tells the machine at home, which dials it to fetch the caller."""
        world, asker = self._world, dial.asker
        door = world.doors.get(dial.addrs[turn])
        if door is None or not door.open:
            world.after(back_s, asker.does, dial.boots, self._refused, dial, turn)
            return
        home = door.home
        inner_s, outer_s = world.links.base_s(relay, home), world.links.base_s(asker, relay)
        more_s = 3 * inner_s + (_HANDSHAKE_TRIPS - 1) * 2 * (inner_s + outer_s)
        if home.alive and not world.links.parted(relay.number, home.number):
            back_s += inner_s
            world.after(more_s, home.does, home.boots, self._shake, dial, turn, home, back_s)

    def _shake(self, dial: _Dial, turn: int, target: Machine, back_s: float) -> None:
        world, asker = self._world, dial.asker
        full = len(target.lines) >= INBOUND_CONNECTIONS_MAX
        if target.peer_id != dial.peer_id or (full and asker.peer_id not in target.lines):
            world.after(back_s, asker.does, dial.boots, self._refused, dial, turn)
        elif not world.links.parted(target.number, asker.number):
            world.after(back_s, asker.does, dial.boots, self._up, dial, turn, target, target.boots)

    def _up(self, dial: _Dial, turn: int, target: Machine, boots: int) -> None:
        asker = dial.asker
        if dial.over or not target.alive or target.boots != boots:
            return
        if not target.running:
            target.does(boots, asker.does, dial.boots, self._up, dial, turn, target, boots)
            return
        door = self._world.doors.get(dial.addrs[turn])
        if door is None and dial.addrs[turn] != target.addr:  # the relay has gone meanwhile
            self._refused(dial, turn)
            return
        asker.remembered[target.peer_id] = dial.addrs[turn]
        line = asker.lines.get(target.peer_id)
        new = line is None or target.lines.get(asker.peer_id) is not line.twin
        if new:
            self.join(asker, target, dial.addrs[turn], None if door is None else door.relay)
        line = asker.lines[target.peer_id]
        self._over(dial)
        for request in dial.waiting:
            if request.done is not None:
                self._wire.send(request, line)

    def join(
        self, asker: Machine, target: Machine, addr: str, relay: Machine | None = None
    ) -> None:
        """Connects two machines, as if one had dialled the other."""
        now = self._world.now
        for machine, peer in ((asker, target), (target, asker)):
            stale = machine.lines.get(peer.peer_id)
            if stale is not None:  # its other end is gone, unheard
                self._wire.end(stale)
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

    def _failed(self, dial: _Dial) -> None:
        if dial.over:
            return
        self._over(dial)
        now = self._world.now
        timed_out = now >= dial.until - _ALMOST_S
        for request in dial.waiting:
            if timed_out and request.until > now + _ALMOST_S and request.done is not None:
                self.dial(request, dial.addrs)  # it has joined one that had less time
            else:
                self._wire.finish(request, None, None)

    def _over(self, dial: _Dial) -> None:
        dial.over = True
        if self._dials.get((dial.asker.number, dial.peer_id)) is dial:
            del self._dials[dial.asker.number, dial.peer_id]
