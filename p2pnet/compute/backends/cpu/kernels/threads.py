"""The helper threads that share a kernel launch with its caller, and how many of them to use.

Helpers block while idle. They are started by a compute worker, whose niceness they inherit.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from queue import SimpleQueue

from p2pnet.base.backoff import Backoff
from p2pnet.platforms.clocks import CPU_TIME_STEP_S

# Of launches, between decisions: several of the scheduler's time slices, and of the clock's steps.
MEASURE_WINDOW_S = max(0.06, 16 * CPU_TIME_STEP_S)
RUNNING_MIN = 0.7  # the share of that time for which the caller must have a CPU
# Of launches, until more threads are tried again, which costs a window if the CPUs are still busy.
THREADS_RETRY_S, THREADS_RETRY_MAX_S = 2 * MEASURE_WINDOW_S, 33 * MEASURE_WINDOW_S


class ThreadGovernor:
    """Halves the number of threads while other programs compete for the CPUs. Sans-I/O.

    Kernels depend on each other, so one descheduled thread stalls all. The caller then sleeps, or
    is itself descheduled: either way its CPU time falls behind the wall time.
    """

    def __init__(self) -> None:
        self._halvings = 0
        self._wall_s = self._cpu_s = self._retry_in_s = 0.0
        self._backoff = Backoff(THREADS_RETRY_S, THREADS_RETRY_MAX_S)

    def threads(self, cores: int) -> int:
        """How many threads the next launch should use."""
        return max(1, cores >> self._halvings)

    def record(self, threads: int, wall_s: float, cpu_s: float) -> None:
        """Records a launch's duration, and its caller's CPU time."""
        self._wall_s += wall_s
        self._cpu_s += cpu_s
        if self._wall_s < MEASURE_WINDOW_S:
            return
        self._retry_in_s -= self._wall_s
        if self._cpu_s < RUNNING_MIN * self._wall_s:
            if threads > 1:
                self._halvings += 1
                self._retry_in_s = self._backoff.failed()
        elif not self._halvings:
            self._backoff = Backoff(THREADS_RETRY_S, THREADS_RETRY_MAX_S)
        elif self._retry_in_s <= 0:
            self._halvings -= 1
        self._wall_s = self._cpu_s = 0.0


class _Offered(threading.local):
    cores = 1


_offered, _governor = _Offered(), ThreadGovernor()
_calls = SimpleQueue[Callable[[], None]]()
_helpers: list[threading.Thread] = []


@contextmanager
def on_cores(cores: int) -> Iterator[None]:
    """Lets this thread's launches use up to that many threads; otherwise they use no helpers."""
    before, _offered.cores = _offered.cores, cores
    try:
        yield
    finally:
        _offered.cores = before


def share(prepare: Callable[[int], Callable[[], None]]) -> None:
    """Makes the call that `prepare` returns for a number of threads, in this one and in helpers.

    It does not wait for helpers. So the call must finish the work even without them, and do nothing
    in a helper that comes too late.
    """
    if _offered.cores == 1:
        prepare(1)()
        return
    threads = _governor.threads(_offered.cores)
    while len(_helpers) < threads - 1:
        helper = threading.Thread(target=_help, args=(_calls,), name="p2pnet-kernels", daemon=True)
        helper.start()
        _helpers.append(helper)
    call, began_s, used_s = prepare(threads), time.perf_counter(), time.thread_time()
    for _ in range(threads - 1 - _calls.qsize()):
        _calls.put(call)
    call()
    _governor.record(threads, time.perf_counter() - began_s, time.thread_time() - used_s)


def _help(calls: SimpleQueue[Callable[[], None]]) -> None:
    while True:
        calls.get()()
