"""Decides when this machine computes for others: its owner comes first. No I/O (DESIGN D1).

The owner says so with `pause`, or the machine does: it is on battery, its connection is metered, it
is busy with other programs, or it is not the time of day for lending. A node whose program is
broken pauses, too.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass

from p2pnet.base.core import Tick
from p2pnet.base.units import Hours

# Of all CPUs, what other programs use. At the lowest priority, VNodes hardly slow them down; so
# only a machine that is busy for a while pauses, and it is calm for longer before it lends again.
BUSY_SHARE, BUSY_S = 0.75, 15.0
CALM_SHARE, CALM_S = 0.5, 60.0

BY_OWNER = "its owner has paused it"
ON_BATTERY = "it is on battery"
METERED = "its connection is metered"
BUSY = "it is busy with other programs"


@dataclass(frozen=True, slots=True)
class MachineState:
    """What this machine does now.

    `busy`: the share of all CPUs that other programs use. `others`: whether hosts on other
    machines could take its place.
    """

    on_battery: bool
    busy: float
    minute: int  # of the day, local time
    others: bool = True
    metered: bool = False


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
    """The owner needs the machine, for so long."""

    for_s: float = math.inf


@dataclass(frozen=True, slots=True)
class ResumeRequested:
    """The owner lends the machine again, whatever else it does."""


@dataclass(frozen=True, slots=True)
class MachineObserved:
    """What the machine does now; comes every few seconds."""

    machine: MachineState


@dataclass(frozen=True, slots=True)
class Broken:
    """The node's program has failed in a way that would repeat with all further work."""

    why: str


Event = PauseRequested | ResumeRequested | MachineObserved | Broken | Tick


# Effects


@dataclass(frozen=True, slots=True)
class Pause:
    """Stop lending. `at_once`: the owner waits for it; otherwise there is time for good order."""

    why: str
    at_once: bool


@dataclass(frozen=True, slots=True)
class Resume:
    """Lend again."""


class Contribution:
    """Whether this machine lends.

    Args:
        hours: when it lends; None: all day.
        dedicated: whether it lends all the same on battery, by a metered connection and while busy.
    """

    def __init__(self, hours: Hours | None = None, *, dedicated: bool = False) -> None:
        self.why = ""  # it does not lend
        self._hours = hours
        self._dedicated = dedicated
        self._paused_until: float | None = None  # by its owner
        self._reasons: tuple[str, ...] = ()  # the machine's own
        self._waived: tuple[str, ...] = ()  # reasons that `resume` has overruled, until they end
        self._broken = ""
        self._busy = False
        self._differs_since: float | None = None  # from `_busy`

    def handle(self, event: Event, now: float) -> list[Pause | Resume]:
        """See `Core`."""
        match event:
            case PauseRequested():
                self._paused_until, self._waived = now + event.for_s, ()
            case ResumeRequested():
                self._paused_until, self._waived = None, self._reasons
                self._broken = ""
            case Broken():
                self._broken = event.why
            case MachineObserved():
                self._reasons = self._reasons_to_pause(event.machine, now)
                self._waived = tuple(why for why in self._waived if why in self._reasons)
        if self._paused_until is not None and now >= self._paused_until:
            self._paused_until = None
        by_owner = self._paused_until is not None
        left = [why for why in (self._broken, *self._reasons) if why and why not in self._waived]
        before, self.why = self.why, BY_OWNER if by_owner else next(iter(left), "")
        if self.why == before:
            return []
        return [Pause(self.why, at_once=by_owner or bool(self._broken))] if self.why else [Resume()]

    def deadline(self) -> float | None:
        """See `Core`."""
        until = self._paused_until
        return None if until is None or math.isinf(until) else until

    def check(self) -> None:
        """See `Core`."""
        assert all(why in self._reasons for why in self._waived)
        assert self._paused_until is None or self.why == BY_OWNER

    def _reasons_to_pause(self, machine: MachineState, now: float) -> tuple[str, ...]:
        reasons = []
        if self._hours is not None and not self._hours.has(machine.minute):
            reasons.append(f"it contributes only at {self._hours}")
        if not self._dedicated:
            self._update_busy(machine.busy, now)
            own = {ON_BATTERY: machine.on_battery, METERED: machine.metered, BUSY: self._busy}
            # At the lowest priority, going on disturbs less than a network that stands still.
            reasons += [
                why
                for why, holds in own.items()
                if holds and (machine.others or why in self._reasons)
            ]
        return tuple(reasons)

    def _update_busy(self, busy: float, now: float) -> None:
        if (busy < CALM_SHARE) if self._busy else (busy >= BUSY_SHARE):
            if self._differs_since is None:
                self._differs_since = now
            if now - self._differs_since >= (CALM_S if self._busy else BUSY_S):
                self._busy, self._differs_since = not self._busy, None
        else:
            self._differs_since = None
