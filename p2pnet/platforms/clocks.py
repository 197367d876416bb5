"""The system's best monotonic clock."""

from __future__ import annotations

import sys
import time


def monotonic() -> float:
    """Seconds on a fine-grained clock that keeps running while the machine sleeps."""
    if sys.platform == "linux":
        return time.clock_gettime(time.CLOCK_BOOTTIME)
    elif sys.platform == "win32":
        return time.perf_counter()  # before Python 3.13, `time.monotonic` has steps of 15.6 ms
    else:
        return time.clock_gettime(time.CLOCK_MONOTONIC)  # `time.monotonic` stops during sleep
