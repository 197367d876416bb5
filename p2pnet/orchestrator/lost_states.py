"""States of the last commit that no peer has any more. Pure.

A host that finds no holder may only be cut off for a moment. So they count as lost only after
reports in two epochs, and thus two tries, some time apart. Then the network returns to the commit
before, whose states are kept for that.

Where all known holders of a state are away, nothing is lost yet: see `ControllerState.waits_for`.
"""

from __future__ import annotations

from dataclasses import dataclass, field

TRIES = 2
APART_S = 30.0  # until then the membership has noticed whose holders are away


@dataclass(slots=True)
class LostStates:
    """Reports of lost states of one commit. `why`: the last reporter and VNode."""

    why: str = ""
    _step: int = -1
    _first_at: float = 0.0
    _epochs: dict[int, None] = field(default_factory=dict)

    def reported(self, step: int, term: int, why: str, now: float) -> None:
        """A host reports in `epoch` that it found no holder of a state of the commit of `step`."""
        if step != self._step:
            self.forget()
            self._step, self._first_at = step, now
        self._epochs[term] = None
        self.why = why

    def certain(self, step: int, now: float) -> bool:
        """Whether the states of the commit of `step` count as lost."""
        said = step == self._step and len(self._epochs) >= TRIES
        return said and now >= self._first_at + APART_S

    def wait_s(self, step: int, now: float) -> float:
        """How long to wait before the next try; 0 if nothing is reported lost, or it is certain."""
        if step != self._step or self.certain(step, now):
            return 0.0
        return max(0.0, self._first_at + APART_S - now)

    def forget(self) -> None:
        """Drops all reports."""
        self.why, self._step = "", -1
        self._epochs.clear()
