"""Decides when this machine computes for others, giving its owner priority. Sans-I/O.

The node pauses when its owner asks, on battery, on a metered connection, while other programs are
busy, outside the configured hours, at its traffic limit, and when its own program is broken.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass

from p2pnet.base.core import Tick
from p2pnet.base.units import Hours

# Shares of all CPUs that other programs use. VNodes run at a low priority and barely slow them
# down, so the node pauses only after a sustained load, and waits even longer before it resumes
# (hysteresis).
BUSY_SHARE, BUSY_S = 0.75, 15.0
CALM_SHARE, CALM_S = 0.5, 60.0
# The same for a GPU. It has no priorities, so beside training a game gets only about half of it.
GPU_BUSY_SHARE, GPU_CALM_SHARE = 0.4, 0.25

BY_OWNER = "its owner has paused it"
ON_BATTERY = "it is on battery"
METERED = "its connection is metered"
OTHER_WORK = "it is busy with other programs"


@dataclass(frozen=True, slots=True)
class MachineState:
    """A sample of this machine's state.

    `busy` is the share of all CPUs that other programs use, and `gpu_busy` their share of this
    node's GPU. `others` is whether hosts on other machines could take over this node's work.
    """

    on_battery: bool
    busy: float
    minute: int  # of the day, local time
    others: bool = True
    metered: bool = False
    gpu_busy: float = 0.0


@dataclass(frozen=True, slots=True)
class DrainResult:
    """How many VNodes were moved or are left, and which networks were handed over or are left.

    `alone` means that there was no other peer to move them to.
    """

    moved: int = 0
    left: int = 0
    handed_over: tuple[str, ...] = ()
    left_behind: tuple[str, ...] = ()
    alone: bool = False

    def warnings(self) -> Iterator[str]:
        """Describes what a leaving node leaves behind."""
        if self.alone:
            if self.left or self.left_behind:
                yield "there is no other peer: the networks on this machine resume when it is back"
            return
        if self.left:
            yield f"{self.left} VNodes of this node were not moved away"
        for name in self.left_behind:
            yield f"no other peer has taken over the orchestration of {name} yet"


# Events


@dataclass(frozen=True, slots=True)
class PauseRequested:
    """The owner needs the machine for `for_s` seconds."""

    for_s: float = math.inf


@dataclass(frozen=True, slots=True)
class ResumeRequested:
    """The owner wants the node to resume, even if the machine's state would pause it."""


@dataclass(frozen=True, slots=True)
class MachineObserved:
    """A new sample of the machine's state; arrives every few seconds."""

    machine: MachineState


@dataclass(frozen=True, slots=True)
class Broken:
    """The node's program has failed in a way that would recur with any further work."""

    why: str


@dataclass(frozen=True, slots=True)
class TrafficLimit:
    """The monthly traffic limit is reached; with an empty `why`, a new month has begun."""

    why: str


Event = PauseRequested | ResumeRequested | MachineObserved | Broken | TrafficLimit | Tick


# Effects


@dataclass(frozen=True, slots=True)
class Pause:
    """Stop hosting. With `at_once` the owner is waiting; otherwise there is time to move VNodes in
    order.
    """

    why: str
    at_once: bool


@dataclass(frozen=True, slots=True)
class Resume:
    """Resume hosting."""


class Contribution:
    """The state machine that decides whether this node is paused.

    Args:
        hours: the time of day when it hosts; None for all day.
        dedicated: whether it also hosts on battery, on a metered connection and while busy.
    """

    def __init__(self, hours: Hours | None = None, *, dedicated: bool = False) -> None:
        self.why = ""  # the reason for the current pause; "" while hosting
        self._hours = hours
        self._dedicated = dedicated
        self._paused_until: float | None = None  # by its owner
        self._reasons: tuple[str, ...] = ()  # from the machine's state
        self._waived: tuple[str, ...] = ()  # reasons that `resume` has overridden, until they end
        self._broken = self._limit = ""
        self._busy = False
        self._differs_since: float | None = None  # since when the load has contradicted `_busy`

    def handle(self, event: Event, now: float) -> list[Pause | Resume]:
        match event:
            case PauseRequested():
                self._paused_until, self._waived = now + event.for_s, ()
            case ResumeRequested():
                if self.why == self._limit:  # otherwise its owner may not know of the limit
                    self._limit = ""
                self._paused_until, self._waived = None, self._reasons
                self._broken = ""
            case TrafficLimit():
                self._limit = event.why
            case Broken():
                self._broken = event.why
            case MachineObserved():
                self._reasons = self._reasons_to_pause(event.machine, now)
                self._waived = tuple(why for why in self._waived if why in self._reasons)
        if self._paused_until is not None and now >= self._paused_until:
            self._paused_until = None
        by_owner = self._paused_until is not None
        reasons = (self._broken, self._limit, *self._reasons)
        left = [why for why in reasons if why and why not in self._waived]
        before, self.why = self.why, BY_OWNER if by_owner else next(iter(left), "")
        if self.why == before:
            return []
        at_once = by_owner or bool(self._broken or self._limit)
        return [Pause(self.why, at_once=at_once)] if self.why else [Resume()]

    def deadline(self) -> float | None:
        until = self._paused_until
        return None if until is None or math.isinf(until) else until

    def check(self) -> None:
        assert all(why in self._reasons for why in self._waived)
        assert self._paused_until is None or self.why == BY_OWNER

    def _reasons_to_pause(self, machine: MachineState, now: float) -> tuple[str, ...]:
        reasons = []
        if self._hours is not None and not self._hours.has(machine.minute):
            reasons.append(f"it contributes only at {self._hours}")
        if not self._dedicated:
            self._update_busy(machine, now)
            own = {ON_BATTERY: machine.on_battery, METERED: machine.metered, OTHER_WORK: self._busy}
            # If no other host could take over, continuing does less harm than stalling a network.
            reasons += [
                why
                for why, holds in own.items()
                if holds and (machine.others or why in self._reasons)
            ]
        return tuple(reasons)

    def _update_busy(self, machine: MachineState, now: float) -> None:
        if self._busy:
            differs = machine.busy < CALM_SHARE and machine.gpu_busy < GPU_CALM_SHARE
        else:
            differs = machine.busy >= BUSY_SHARE or machine.gpu_busy >= GPU_BUSY_SHARE
        if differs:
            if self._differs_since is None:
                self._differs_since = now
            if now - self._differs_since >= (CALM_S if self._busy else BUSY_S):
                self._busy, self._differs_since = not self._busy, None
        else:
            self._differs_since = None
