"""A job's step count and time left, which every display takes from here. Sans-I/O."""

from __future__ import annotations

import math

from p2pnet.base.pace import Pace
from p2pnet.v1.log_pb2 import JobBegin
from p2pnet.v1.orchestrator_pb2 import JobProgress, RoundStatus

MEASURED_ENOUGH = 0.2  # the share of a job's steps after which their speed replaces a forecast
SETBACK_SHOWN_S = 60.0  # at least, so that displays which poll rarely see it
MACHINES_LISTED_MAX = 256
REPEATED = "a round had to be repeated"


def steps_computed(begin: JobBegin, step: int, current: RoundStatus) -> float:
    """A job's steps so far, with those of unfinished and uncommitted rounds.

    Args:
        step: the network's last decided step.
        current: its last round; empty if it has none.
    """
    reached = float(step)
    if current.after_step >= step:
        samples = sum(
            (each.trained or each.samples * each.steps) + each.samples * each.step_share
            for each in current.trainers
            if not each.why
        )
        reached = current.after_step + samples / max(1, begin.batch_size)
        # `after_step` is rounded down, so the last round may seem to end short of the last step.
        last_step = begin.after_step + begin.steps
        if reached > last_step - 1 and all(each.done for each in current.trainers):
            reached = last_step
    return float(min(max(0.0, reached - begin.after_step), begin.steps))


class ProgressTracker:
    """Follows one job. Its count falls only by a whole step or more, and then with a reason.

    Args:
        step: the network's last decided step at `now`.
        is_inherited: another orchestrator has run the job, and may have shown a higher count.
    """

    def __init__(self, begin: JobBegin, step: int, now: float, *, is_inherited: bool) -> None:
        self._begin = begin
        self._round = RoundStatus()
        self._done = self._first = steps_computed(begin, step, self._round)
        self._pace = Pace(begin.steps, self._done, now)
        self._advanced_at = now
        self._cause = ""  # of a fall that may be about to happen
        self._setback = ""
        self._setback_at = now
        self._setback_from = self._done
        is_queued = begin.HasField("after") and not self._done
        if is_inherited and not is_queued:
            self._setback = (
                f"it continues from step {int(self._done):,}, the last one saved, since the node "
                "that ran it has stopped"
            )
        elif begin.facts.submitter:
            check = begin.facts.checks[-1]
            self._setback = (
                f"after {begin.done:,} steps it knows {check.known} of {check.asked} facts asked, "
                f"so it trains on to step {begin.steps:,}"
            )

    def interrupted(self, reason: str) -> None:
        """Notes why the steps after the last commit may be undone."""
        self._cause = reason

    def observe(self, step: int, current: RoundStatus, now: float) -> None:
        """Takes the network's last decided step, and its last round."""
        done = steps_computed(self._begin, step, current)
        is_undone = not current.trainers or current.after_step < self._round.after_step
        self._round = current
        if done > self._done:
            self._done, self._advanced_at, self._cause = done, now, ""
            self._pace.advance(done, 0.0, now)
        self._cause = current.lost_work or self._cause
        # A round that ends early drops its unfinished steps. The count then only pauses.
        if done <= self._done - 1 and (self._cause or is_undone):
            self._go_back(done, now)
        elif done > self._setback_from and now >= self._setback_at + SETBACK_SHOWN_S:
            self._setback = ""

    def progress(self, now: float) -> JobProgress:
        """The progress as of the last `observe`."""
        return JobProgress(
            steps_done=self._done,
            seconds_left=self._seconds_left(now),
            setback=self._setback,
            advice=self._round.advice,
        )

    def _go_back(self, done: float, now: float) -> None:
        why = self._cause or REPEATED
        self._setback = f"it went back from step {int(self._done):,} to {int(done):,}: {why}"
        self._setback_at, self._setback_from = now, self._done
        self._done = self._first = done
        self._pace = Pace(self._begin.steps, done, now)  # other machines may train it now

    def _seconds_left(self, now: float) -> float:
        """Moves from the planner's forecast to the measured speed; 0 if neither is known."""
        steps, current = self._begin.steps, self._round
        if self._done >= steps:
            return max(0.0, current.finish_s - (now - self._advanced_at))
        forecast_s = 0.0
        planned_steps = self._begin.after_step + steps - current.after_step
        if planned_steps > 0 and 0 < current.seconds_left < math.inf:
            forecast_s = current.seconds_left * (steps - self._done) / planned_steps
        measured_s = self._pace.seconds_left(now)
        weight = min(1.0, (self._done - self._first) / (MEASURED_ENOUGH * steps))
        # Until it is steady, the measured speed includes the loading.
        if measured_s is None or not self._pace.is_steady:
            return forecast_s
        measured_s += current.finish_s
        return weight * measured_s + (1 - weight) * (forecast_s or measured_s)
