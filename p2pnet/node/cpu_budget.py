"""How long a low-priority node rests, so that other programs get the CPUs that they want. Sans-I/O.

On Linux, a nice value counts only within an autogroup or a CPU cgroup, that is within one terminal
or service: see sched(7), "The nice value and group scheduling". Lowering the group would lower the
user's shell too, and leaving it would lose the terminal. So the compute workers limit themselves
to the CPU time that other programs leave, with a token bucket. Where the nice value has its
effect, they get no more than that anyway, and do not rest.
"""

from __future__ import annotations

import math

LOW_SHARE = 0.1  # of all CPUs, which the node keeps under any load, as with LOW_NICENESS
# Programs that compete with the node use less than they want, so they are offered more each time.
HEADROOM = 1.5
OBSERVE_EVERY_S = 0.5  # the kernel counts CPU time in steps of 10 ms
LOAD_DECAY_S = 5.0  # a load seems lower whenever a worker runs, so the estimate falls only slowly
REST_MAX_S = 5.0  # also limits the credit, which workers need that report at the same moment


class CpuBudget:
    """A token bucket of CPU time, which other programs' load fills more slowly.

    Args:
        cpus: how many the node may run on.
        others_s: the CPU time that other programs have used on them by `now`.
    """

    def __init__(self, cpus: int, others_s: float, now: float) -> None:
        self._cpus = cpus
        self._busy_cpus, self._allowed_cpus = 0.0, float(cpus)
        self._others_s, self._observed_at = others_s, now
        self._debt_s, self._spent_at = 0.0, now

    def is_stale(self, now: float) -> bool:
        """Whether `observe` is due."""
        return now >= self._observed_at + OBSERVE_EVERY_S

    def observe(self, others_s: float, now: float) -> None:
        """Adapts the rate to the load since the last call."""
        passed_s = now - self._observed_at
        measured = max(0.0, others_s - self._others_s) / passed_s
        excess = max(0.0, self._busy_cpus - measured)
        self._busy_cpus = measured + excess * math.exp(-passed_s / LOAD_DECAY_S)
        self._allowed_cpus = max(LOW_SHARE * self._cpus, self._cpus - HEADROOM * self._busy_cpus)
        self._others_s, self._observed_at = others_s, now

    def spend(self, used_s: float, now: float) -> float:
        """Charges CPU time that a worker has just used; returns how long it must rest."""
        debt_s = self._debt_s + used_s - self._allowed_cpus * (now - self._spent_at)
        limit_s = REST_MAX_S * self._allowed_cpus
        self._debt_s, self._spent_at = min(max(-limit_s, debt_s), limit_s), now
        is_contended = self._allowed_cpus < self._cpus
        return max(0.0, self._debt_s) / self._allowed_cpus if is_contended else 0.0
