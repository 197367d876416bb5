"""A reliable, ordered, bidirectional message stream, like a gRPC call. Sans-I/O.

As in TCP, a lost message is retransmitted and blocks later ones. After SILENCE_S without success
the sender considers the stream broken. Each end sends keepalives at that interval. On links of
limited bandwidth, messages leave one after the other.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any

from p2pnet.testing.environment.bandwidth import SharedLink, carry
from p2pnet.testing.environment.machine import BaseMachine, Connection, Phase
from p2pnet.testing.environment.world import Machine

_RETRANSMIT_S = 0.2  # TCP's initial retransmission timeout; it doubles
SILENCE_S = 5.0
_PING = object()

OnMessage = Callable[[Any], None]
OnEnd = Callable[[Any], None]


class End:
    """One end of a stream. Its callbacks run in the process that owns it.

    Attributes:
        on_message: handles incoming messages. It is set before the other end may send.
        size_of: the bytes that a message from this end takes on a limited link.
        drained: called when `is_congested` may have ended.
    """

    def __init__(self, machine: Machine) -> None:
        self.machine = machine
        self.boots = machine.boots
        self.open = True
        self.on_message: OnMessage | None = None
        self.ended: OnEnd = lambda reason: None
        self.other_end: End = self
        self._waiting: deque[Any] = deque()  # the first is in flight
        self._close_remote: Callable[[], None] | None = None  # due once nothing is waiting
        self._free_at = 0.0  # arrival time of the last delivered message
        self._relay: tuple[BaseMachine, int] | None = None  # the relay and its process number
        self._connection: Connection | None = None
        self.size_of: Callable[[Any], int] = lambda message: 0
        self.drained: Callable[[], None] = lambda: None
        self._is_crossing = False  # the first message is on the limited links
        self._has_crossed = False
        machine.after(SILENCE_S, self._ping)

    @property
    def is_congested(self) -> bool:
        """Whether a writer must wait. One message fits into the socket's buffer."""
        return self.open and self._is_crossing and len(self._waiting) > 1

    def send(self, message: Any) -> None:
        """Sends a message, in order."""
        if self.open:
            self._waiting.append(message)
            if len(self._waiting) == 1:
                self._transmit(self.machine.world.now, _RETRANSMIT_S)

    def close(self, reason: Any = "hung up") -> None:
        """Closes this end now, and the other once earlier messages have arrived."""
        if self.open:
            self.open = False
            self._close_remote = partial(self._send_close, reason)
            if not self._waiting:
                self._stop_sending()

    def reset(self, reason: Any) -> None:
        """Breaks the stream, and notifies this end's owner and the other end."""
        if self.open:
            self.open = False
            self.ended(reason)
            self._close_remote = partial(self._send_close, reason)
        self._stop_sending()

    def _stop_sending(self) -> None:
        self._waiting.clear()
        self.drained()
        close_remote, self._close_remote = self._close_remote, None
        if close_remote is not None:
            close_remote()

    def _transmit(self, since: float, repeat_s: float) -> None:
        world, machine, remote = self.machine.world, self.machine, self.other_end
        while self._waiting:
            if self._is_reset():
                back_s = world.links.base_s(machine, remote.machine)
                world.after(back_s, machine.dispatch, self.boots, self.reset, "it was reset")
                return
            if not self._has_crossed and (path := self._path()) and self._cross(path):
                return
            delay_s = self._delay_s()
            if delay_s is None:
                if world.now - since >= SILENCE_S:
                    self.reset("nothing comes through")
                else:
                    again = world.now + repeat_s
                    world.at(
                        again, machine.dispatch, self.boots, self._transmit, since, 2 * repeat_s
                    )
                return
            message, self._has_crossed = self._waiting.popleft(), False
            self._free_at = max(world.now + delay_s, self._free_at)
            world.at(self._free_at, remote.machine.dispatch, remote.boots, remote._arrive, message)
            since, repeat_s = world.now, _RETRANSMIT_S
        if not self.open:
            self._stop_sending()

    def _path(self) -> list[SharedLink]:
        relay = None if self._connection is None else self._connection.relay
        return self.machine.path_to(self.other_end.machine, relay)

    def _cross(self, path: list[SharedLink]) -> bool:
        """Starts the first message's way over limited links, unless it has no size."""
        message = self._waiting[0]
        if message is _PING or not (size_bytes := self.size_of(message)):
            return False
        self._is_crossing = True
        carry(path, size_bytes, partial(self.machine.dispatch, self.boots, self._crossed))
        return True

    def _crossed(self) -> None:
        self._is_crossing, self._has_crossed = False, True
        self._transmit(self.machine.world.now, _RETRANSMIT_S)
        self.drained()

    def _is_reset(self) -> bool:
        """Whether the process at the other end, or that of a relay, has ended."""
        ends: list[tuple[BaseMachine, int]] = [(self.other_end.machine, self.other_end.boots)]
        if self._relay is not None:
            ends.append(self._relay)
        return any(machine.phase is Phase.DOWN or machine.boots != boots for machine, boots in ends)

    def _delay_s(self) -> float | None:
        remote, sample_delay_s = self.other_end.machine, self.machine.world.links.sample_delay_s
        if self._relay is None:
            return None if remote.phase is Phase.VANISHED else sample_delay_s(self.machine, remote)
        relay, _ = self._relay
        if Phase.VANISHED in (remote.phase, relay.phase):
            return None
        first_s, second_s = sample_delay_s(self.machine, relay), sample_delay_s(relay, remote)
        return None if first_s is None or second_s is None else first_s + second_s

    def route_via(self, connection: Connection) -> None:
        """Routes the stream through the relay of this connection, if it has one."""
        self._connection = self.other_end._connection = connection  # it may become direct
        if connection.relay is not None:
            self._relay = self.other_end._relay = (connection.relay, connection.relay_boots)

    def _arrive(self, message: Any) -> None:
        if self.open and message is not _PING and self.on_message is not None:
            self.on_message(message)

    def _ping(self) -> None:
        if self.open:
            self.send(_PING)
            self.machine.after(SILENCE_S, self._ping)

    def _send_close(self, reason: Any) -> None:
        world, remote = self.machine.world, self.other_end
        if remote.machine.phase is Phase.VANISHED:
            return
        is_cut = world.links.is_cut(self.machine.number, remote.machine.number)
        delay_s = SILENCE_S if is_cut else world.links.base_s(self.machine, remote.machine)
        when = max(world.now + delay_s, self._free_at)
        world.at(when, remote.machine.dispatch, remote.boots, remote.reset, reason)


def pair(requester: Machine, server: Machine) -> tuple[End, End]:
    """The two ends of a new stream."""
    one, other = End(requester), End(server)
    one.other_end, other.other_end = other, one
    return one, other
