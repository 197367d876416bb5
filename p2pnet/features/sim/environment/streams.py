"""A bidirectional stream of messages, like a gRPC call: complete and in order, or broken. Pure.

A message that the link loses is retransmitted, as by TCP, and later ones wait. After SILENCE_S
without success the sender notices that the stream is broken; each end sends keepalives that often.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from p2pnet.features.sim.environment.machine import Machine, Phase

if TYPE_CHECKING:
    from p2pnet.features.sim.environment.connections import Line

_REPEAT_S = 0.2  # TCP's first time-out; it doubles
SILENCE_S = 5.0
_PING = object()

Heard = Callable[[Any], None]
Ended = Callable[[Any], None]


class End:
    """One end of a stream. `heard` and `ended` are called in the process that owns it."""

    def __init__(self, machine: Machine) -> None:
        self.machine = machine
        self.boots = machine.boots
        self.open = True
        self._heard: Heard | None = None
        self._early: list[Any] = []  # came before anybody heard
        self.ended: Ended = lambda reason: None
        self.twin: End = self
        self._waiting: deque[Any] = deque()  # the first of them is being sent
        self._free_at = 0.0  # when the last one that came through arrives
        self._relay: tuple[Machine, int] | None = None  # through which it leads, and its process
        machine.after(SILENCE_S, self._ping)

    @property
    def heard(self) -> Heard | None:
        """The handler of incoming messages; earlier ones wait for it."""
        return self._heard

    @heard.setter
    def heard(self, heard: Heard) -> None:
        self._heard = heard
        early, self._early = self._early, []
        for message in early:
            heard(message)

    def send(self, message: Any) -> None:
        """Sends a message, in order."""
        if self.open:
            self._waiting.append(message)
            if len(self._waiting) == 1:
                self._carry(self.machine.world.now, _REPEAT_S)

    def close(self, reason: Any = "hung up") -> None:
        """Closes this end now, and the other once earlier messages have arrived."""
        if self.open:
            self.open = False
            self._say_over(reason)

    def reset(self, reason: Any) -> None:
        """This end notices that the stream is broken."""
        if self.open:
            self.open = False
            self.ended(reason)
            self._say_over(reason)

    def _carry(self, since: float, repeat_s: float) -> None:
        world, machine, there = self.machine.world, self.machine, self.twin
        while self.open and self._waiting:
            if self._is_reset():
                back_s = world.links.base_s(machine, there.machine)
                world.after(back_s, machine.does, self.boots, self.reset, "it was reset")
                return
            delay_s = self._delay_s()
            if delay_s is None:
                if world.now - since >= SILENCE_S:
                    self.reset("nothing comes through")
                else:
                    again = world.now + repeat_s
                    world.at(again, machine.does, self.boots, self._carry, since, 2 * repeat_s)
                return
            message = self._waiting.popleft()
            self._free_at = max(world.now + delay_s, self._free_at)
            world.at(self._free_at, there.machine.does, there.boots, there._arrive, message)
            since, repeat_s = world.now, _REPEAT_S

    def _is_reset(self) -> bool:
        """Whether the process at the other end, or that of a relay, has ended."""
        ends = [(self.twin.machine, self.twin.boots)]
        if self._relay is not None:
            ends.append(self._relay)
        return any(it.phase is Phase.DOWN or it.boots != boots for it, boots in ends)

    def _delay_s(self) -> float | None:
        there, carry_s = self.twin.machine, self.machine.world.links.carry_s
        if self._relay is None:
            return None if there.phase is Phase.VANISHED else carry_s(self.machine, there)
        relay, _ = self._relay
        if Phase.VANISHED in (there.phase, relay.phase):
            return None
        first_s, second_s = carry_s(self.machine, relay), carry_s(relay, there)
        return None if first_s is None or second_s is None else first_s + second_s

    def lead(self, line: Line) -> None:
        """Takes the way of a connection."""
        if line.relay is not None:
            self._relay = self.twin._relay = (line.relay, line.relay_boots)

    def _arrive(self, message: Any) -> None:
        if not self.open or message is _PING:
            return
        if self._heard is None:
            self._early.append(message)
        else:
            self._heard(message)

    def _ping(self) -> None:
        if self.open:
            self.send(_PING)
            self.machine.after(SILENCE_S, self._ping)

    def _say_over(self, reason: Any) -> None:
        world, there = self.machine.world, self.twin
        if there.machine.phase is Phase.VANISHED:
            return
        parted = world.links.parted(self.machine.number, there.machine.number)
        delay_s = SILENCE_S if parted else world.links.base_s(self.machine, there.machine)
        when = max(world.now + delay_s, self._free_at)
        world.at(when, there.machine.does, there.boots, there.reset, reason)


def pair(asker: Machine, server: Machine) -> tuple[End, End]:
    """The two ends of a new stream."""
    one, other = End(asker), End(server)
    one.twin, other.twin = other, one
    return one, other
