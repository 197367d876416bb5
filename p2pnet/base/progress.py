"""The deadline of a transfer or a computation, which only a lack of progress reaches. Sans-I/O.

A limit on the total time is a guess of size and speed, which some model or link will prove wrong.
Cores use this class directly, and shells use it through `progress_shell`.
"""

from __future__ import annotations

# A slower transfer counts as trickling. It is the share of each of 75 on an uplink of 5 Mbit/s.
BYTES_PER_S_MIN = 8 << 10


class ProgressDeadline:
    """An idle timeout with a minimum rate, like `MinRate` of Apache's mod_reqtimeout.

    Progress postpones the deadline by the time that it would take at the minimum rate, but never to
    more than `stall_s` from now. So a peer can neither keep work open by trickling, nor save up
    time by a fast start: work of size n ends within `stall_s + n / rate_min`.

    Args:
        stall_s: how long the work may go without any progress.
        rate_min: in the work's own units per second. With 0, any progress restarts the whole of
            `stall_s`, which suits work that has a bounded number of steps.

    Attributes:
        at: when the work times out, unless it advances before.
        done: the progress so far.
    """

    def __init__(self, now: float, stall_s: float, rate_min: float = 0.0) -> None:
        self._stall_s = stall_s
        self._rate_min = rate_min
        self.at = now + stall_s
        self.done = 0.0

    def advance(self, now: float, amount: float = 1.0) -> None:
        """Records that a further `amount` of the work is done."""
        self.done += amount
        latest = now + self._stall_s
        if self._rate_min:
            self.at = min(latest, self.at + amount / self._rate_min)
        else:
            self.at = latest

    def advance_to(self, now: float, done: float) -> None:
        """Records a running total, such as one that is polled. Only a new maximum is progress."""
        if done > self.done:
            self.advance(now, done - self.done)

    def is_expired(self, now: float) -> bool:
        """Whether the work has stalled, or has been below the minimum rate for too long."""
        return now >= self.at


class TimeoutScale:
    """Scales the timeout of a peer's computation, whose progress cannot be checked.

    Such a timeout is for peers that hang, or lie. It doubles whenever it is exceeded, so that a
    wrong estimate only costs some repeated work.
    """

    FACTOR_MAX = 64

    def __init__(self) -> None:
        self.factor = 1

    def exceeded(self) -> None:
        """Records that the scaled timeout has expired."""
        self.factor = min(2 * self.factor, self.FACTOR_MAX)
