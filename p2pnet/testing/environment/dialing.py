"""Connection establishment between simulated machines, modeled on `net/swarm.py`. Sans-I/O.

A closed port refuses immediately; an unresponsive address costs the whole timeout. A dial takes 6.5
round trips (a real node needs about 3). A machine has at most 512 connections, with LRU eviction of
idle ones.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from p2pnet.testing.environment.machine import BaseMachine, Phase, Request
from p2pnet.testing.environment.scheduler import Action
from p2pnet.testing.environment.wire import Wire

# The same limits as in `net.libp2p.open_network`.
CONNECTIONS_MAX = 512
INBOUND_CONNECTIONS_MAX = 384
# Round trips: 1 for TCP, 4.5 to negotiate and set up Noise and yamux, 1 for the first stream.
_HANDSHAKE_TRIPS = 6.5
_DIAL_SLACK_S = 0.02
_DIAL_S, _CHANNEL_S = 5.0, 10.0  # minimum duration of a dial; later requests can join it
# A lost SYN is retransmitted with exponential backoff, and also by the next request.
_SYN_RETRY_S = 1.0


class _Dial:
    """One connection attempt. Addresses are tried in turn, and the first to respond wins."""

    def __init__(self, request: Request, addrs: Sequence[str], now: float) -> None:
        self.requester = request.requester
        self.boots = request.boots
        self.peer_id = request.peer_id
        self.addrs = tuple(addrs)
        self.share_s = (request.until - now) / len(addrs)
        self.until = max(request.until, now + _DIAL_S)
        self.turn = -1
        self.syn_sent_at = now
        self.refused: dict[int, None] = {}  # indexes of addresses
        self.waiting = [request]
        self.over = False


class Connector:
    """Manages all pending dials of a simulation."""

    def __init__(self, wire: Wire) -> None:
        self._wire = wire
        self._scheduler = wire.scheduler
        self._links = wire.links
        self._dials: dict[tuple[int, str], _Dial] = {}  # by (machine, peer id)

    def dial(self, request: Request, addrs: Sequence[str]) -> None:
        """Sends a request over a new connection, or fails it."""
        requester, peer_id, now = request.requester, request.peer_id, self._scheduler.now
        pending = self._dials.get((requester.number, peer_id))
        if pending is not None and pending.boots == requester.boots:
            pending.waiting.append(request)
            if new := tuple(addr for addr in addrs if addr not in pending.addrs):
                pending.addrs += new
                self._next_addr(pending, len(pending.addrs) - len(new))
            if now >= pending.syn_sent_at + _SYN_RETRY_S:
                pending.syn_sent_at = now
                for turn in range(pending.turn + 1):
                    self._send_syn(pending, turn, _SYN_RETRY_S)
            return
        known = requester.remembered.get(peer_id)
        candidates = tuple(addrs) or (() if known is None else (known,))
        if not candidates or peer_id == requester.peer_id or not self._make_room(requester):
            self._wire.soon(request, None)
            return
        dial = self._dials[requester.number, peer_id] = _Dial(request, candidates, now)
        if request.protocol in self._wire.repeated:
            dial.until = max(dial.until, now + _CHANNEL_S)
        # Slightly earlier than the request's timeout, so that the dial ends first.
        lasts_s = (dial.until - now) * 0.999
        self._at_dialer(dial, lasts_s, self._failed)
        self._next_addr(dial, 0)

    def _make_room(self, machine: BaseMachine) -> bool:
        if len(machine.connections) < CONNECTIONS_MAX:
            return True
        idle = [connection for connection in machine.connections.values() if not connection.asked]
        if idle:
            self._wire.close(min(idle, key=lambda connection: connection.used_at))
        return bool(idle)

    def _next_addr(self, dial: _Dial, turn: int) -> None:
        """Starts dialing the address with index `turn`."""
        if dial.over or dial.turn >= turn:
            return
        dial.turn = turn
        if turn + 1 < len(dial.addrs):
            self._at_dialer(dial, dial.share_s, self._next_addr, turn + 1)
        self._send_syn(dial, turn, _SYN_RETRY_S)

    def _at_dialer(self, dial: _Dial, delay_s: float, action: Action, *arguments: object) -> None:
        """Schedules `action(dial, *arguments)` in the process that dials."""
        call = partial(action, dial, *arguments)
        self._scheduler.after(delay_s, dial.requester.dispatch, dial.boots, call)

    def _refused(self, dial: _Dial, turn: int) -> None:
        dial.refused[turn] = None
        if len(dial.refused) == len(dial.addrs):
            self._failed(dial)
        elif turn + 1 < len(dial.addrs):
            self._next_addr(dial, turn + 1)

    def _send_syn(self, dial: _Dial, turn: int, again_s: float) -> None:
        requester, scheduler = dial.requester, self._scheduler
        if dial.over or dial.boots != requester.boots or not requester.alive:
            return
        port = self._wire.relay_ports.get(dial.addrs[turn])
        target = self._wire.by_addr.get(dial.addrs[turn]) if port is None else port.relay
        if target is None:
            return  # no machine has this address, so the dial times out
        out_s = self._links.sample_delay_s(requester, target)
        back_s = self._links.sample_delay_s(target, requester)
        if out_s is None or back_s is None:
            scheduler.after(again_s, self._send_syn, dial, turn, 2 * again_s)
        else:
            scheduler.after(out_s, self._syn_arrived, dial, turn, target, back_s)

    def _syn_arrived(self, dial: _Dial, turn: int, target: BaseMachine, back_s: float) -> None:
        requester = dial.requester
        if target.phase is Phase.DOWN:
            self._at_dialer(dial, back_s, self._refused, turn)
        elif target.phase is Phase.VANISHED:
            return
        elif dial.addrs[turn] != target.addr:
            target.dispatch(target.boots, self._dial_back, dial, turn, target, back_s)
        else:
            # The kernel accepts on behalf of a paused process, which does the handshake later.
            more_s = (_HANDSHAKE_TRIPS - 1) * 2 * self._links.base_s(requester, target)
            target.deliver(more_s, self._handshake, dial, turn, target, back_s)

    def _dial_back(self, dial: _Dial, turn: int, relay: BaseMachine, back_s: float) -> None:
        """The relay notifies the peer behind NAT, which dials back to accept the caller."""
        requester = dial.requester
        port = self._wire.relay_ports.get(dial.addrs[turn])
        if port is None or not port.open:
            self._at_dialer(dial, back_s, self._refused, turn)
            return
        home = port.home
        inner_s, outer_s = self._links.base_s(relay, home), self._links.base_s(requester, relay)
        more_s = 3 * inner_s + (_HANDSHAKE_TRIPS - 1) * 2 * (inner_s + outer_s)
        if home.alive and not self._links.is_cut(relay.number, home.number):
            back_s += inner_s
            home.deliver(more_s, self._handshake, dial, turn, home, back_s)

    def _handshake(self, dial: _Dial, turn: int, target: BaseMachine, back_s: float) -> None:
        requester = dial.requester
        full = len(target.connections) >= INBOUND_CONNECTIONS_MAX
        if target.peer_id != dial.peer_id or (full and requester.peer_id not in target.connections):
            self._at_dialer(dial, back_s, self._refused, turn)
        elif not self._links.is_cut(target.number, requester.number):
            self._at_dialer(dial, back_s, self._established, turn, target, target.boots)

    def _established(self, dial: _Dial, turn: int, target: BaseMachine, boots: int) -> None:
        requester = dial.requester
        if dial.over or not target.alive or target.boots != boots:
            return
        if not target.running:
            target.dispatch(
                boots, requester.dispatch, dial.boots, self._established, dial, turn, target, boots
            )
            return
        port = self._wire.relay_ports.get(dial.addrs[turn])
        # the relay has closed the port in the meantime
        if port is None and dial.addrs[turn] != target.addr:
            self._refused(dial, turn)
            return
        requester.remembered[target.peer_id] = dial.addrs[turn]
        connection = requester.connections.get(target.peer_id)
        if connection is None or not connection.other_end.is_open:
            self._wire.join(requester, target, dial.addrs[turn], port.relay if port else None)
        connection = requester.connections[target.peer_id]
        self._finish(dial)
        for request in dial.waiting:
            if request.done is not None:
                self._wire.send(request, connection)

    def _failed(self, dial: _Dial) -> None:
        if dial.over:
            return
        self._finish(dial)
        now = self._scheduler.now
        timed_out = now >= dial.until - _DIAL_SLACK_S
        for request in dial.waiting:
            if timed_out and request.until > now + _DIAL_SLACK_S and request.done is not None:
                self.dial(request, dial.addrs)  # it had joined a dial with an earlier deadline
            else:
                self._wire.finish(request, None, None)

    def _finish(self, dial: _Dial) -> None:
        dial.over = True
        if self._dials.get((dial.requester.number, dial.peer_id)) is dial:
            del self._dials[dial.requester.number, dial.peer_id]
