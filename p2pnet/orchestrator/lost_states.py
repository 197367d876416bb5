"""Decides when states of the last commit count as lost. Sans-I/O.

A host that finds no holder may only be partitioned briefly. So a loss needs reports from two terms,
and thus two attempts, some time apart. The network then rolls back to the previous commit, whose
states are retained for this case.

While all known holders of a state are offline, it does not count as lost: see
`ControllerState.waits_for`.
"""

from __future__ import annotations

from dataclasses import dataclass, field

LOAD_TRIES = 2
CONFIRM_LOSS_S = 30.0  # long enough for the failure detector to notice offline holders


@dataclass(slots=True)
class LostStates:
    """Reports of lost states of one commit; `why` describes the last report."""

    why: str = ""
    _step: int = -1
    _first_at: float = 0.0
    _terms: dict[int, None] = field(default_factory=dict)

    def reported(self, step: int, term: int, why: str, now: float) -> None:
        """Records that in `term` a host found no holder for a state of the commit at `step`."""
        if step != self._step:
            self.forget()
            self._step, self._first_at = step, now
        self._terms[term] = None
        self.why = why

    def certain(self, step: int, now: float) -> bool:
        """Whether the states of the commit at `step` count as lost."""
        confirmed = step == self._step and len(self._terms) >= LOAD_TRIES
        return confirmed and now >= self._first_at + CONFIRM_LOSS_S

    def wait_s(self, step: int, now: float) -> float:
        """The wait before the next attempt; 0 if there is no report or the loss is certain."""
        if step != self._step or self.certain(step, now):
            return 0.0
        return max(0.0, self._first_at + CONFIRM_LOSS_S - now)

    def forget(self) -> None:
        """Drops all reports."""
        self.why, self._step = "", -1
        self._terms.clear()
