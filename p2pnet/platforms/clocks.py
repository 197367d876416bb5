"""The system's monotonic and CPU clocks."""

from __future__ import annotations

import sys
import time

#: The steps in which `time.thread_time` advances.
CPU_TIME_STEP_S = 1 / 64 if sys.platform == "win32" else 0.0

#: A C function by which a thread briefly gives up its CPU, and its argument. On Windows it only
#: yields to other threads, since the shortest sleep there can take 15.6 ms.
SHORT_SLEEP = ("Sleep", 0) if sys.platform == "win32" else ("usleep", 50)


def monotonic() -> float:
    """Seconds on a fine-grained clock that keeps running while the machine sleeps."""
    if sys.platform == "linux":
        return time.clock_gettime(time.CLOCK_BOOTTIME)
    elif sys.platform == "win32":
        return time.perf_counter()  # before Python 3.13, `time.monotonic` has steps of 15.6 ms
    else:
        return time.clock_gettime(time.CLOCK_MONOTONIC)  # `time.monotonic` stops during sleep
