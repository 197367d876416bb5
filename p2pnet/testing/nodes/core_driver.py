"""Drives a core on a simulated machine, in place of its shell. Sans-I/O."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import Generic, TypeVar

from p2pnet.base.core import Core, Tick
from p2pnet.testing.environment.machine import Program
from p2pnet.testing.environment.world import Machine

EventT = TypeVar("EventT")
EffectT = TypeVar("EffectT")

TICK = 0
# The minimum time between two ticks, for a core whose deadline has already passed.
_TICK_S_MIN = 0.001


class Driver(Program, ABC, Generic[EventT, EffectT]):
    """Drives the core of one program on one machine."""

    core: Core[EventT | Tick, EffectT]

    def __init__(self, machine: Machine) -> None:
        self.machine = machine
        self._now = 0.0  # the last time passed to the core; monotonic
        self._tick_at: float | None = None  # by the machine's clock

    @property
    def peer_id(self) -> str:
        return self.machine.peer_id

    @abstractmethod
    def _carry_out(self, effect: EffectT) -> None: ...

    def handle_event(self, event: EventT | Tick, code: int, digest: bytes) -> Sequence[EffectT]:
        """Passes an event to the core and performs the resulting effects.

        `code` and `digest` identify the event in the trace.
        """
        machine = self.machine
        checked = machine.world.note(machine.number, code, digest)
        core = self.core
        self._now = max(self._now, machine.now)
        effects = core.handle(event, self._now)
        if checked:
            core.check()
        for effect in effects:
            self._carry_out(effect)
        self.schedule()
        return effects

    def schedule(self) -> None:
        """Schedules the core's next tick; only the earliest one is pending."""
        due = self.core.deadline()
        if due is not None and (self._tick_at is None or due < self._tick_at):
            self._tick_at = due
            self.machine.after(max(due - self._now, _TICK_S_MIN), self._tick, due)

    def booted(self) -> None:
        """Restarts the timer after the core has been replaced."""
        self._tick_at = None
        self.schedule()

    def _tick(self, at: float) -> None:
        if self._tick_at != at:
            return  # superseded by an earlier deadline
        self._tick_at = None
        due = self.core.deadline()
        if due is None:
            return
        # Converting between the clocks may lose a nanosecond.
        if due <= self.machine.now + 1e-6:
            self._now = max(self._now, due)
            self.handle_event(Tick(), TICK, b"")
        else:
            self.schedule()
