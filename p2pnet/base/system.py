"""Linux-only system information and controls. On other systems they are empty or no-ops.

All other code behaves the same on every system. Tests simulate macOS by patching `IS_LINUX`.
"""

from __future__ import annotations

import ctypes
import os
import sys
import threading
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil

IS_LINUX = sys.platform == "linux"


def read_kernel(path: Path) -> str:
    """The content of a file under /proc or /sys; "" if it is unavailable."""
    if IS_LINUX:
        with suppress(OSError, ValueError):
            return path.read_text()
    return ""


def usable_cpus() -> int:
    """How many CPUs this process may use."""
    return len(os.sched_getaffinity(0)) if IS_LINUX else os.cpu_count() or 1


def other_programs_cpu_s(cpu_times: Any) -> float:
    """The user CPU seconds of other programs, from psutil's times, without low-priority ones."""
    # macOS reports 0 as `nice` and counts those as `user`, so at least subtract this process.
    return float(cpu_times.user - (0.0 if IS_LINUX else os.times().user))


def trim_heap() -> None:
    """Returns the free pages of glibc's heap to the kernel, also those between used blocks."""
    with suppress(AttributeError, OSError):  # not glibc
        ctypes.CDLL(None).malloc_trim(0)


def lower_io_priority() -> None:
    """Gives this process the lowest I/O priority."""
    if IS_LINUX:
        with suppress(OSError):
            psutil.Process().ionice(psutil.IOPRIO_CLASS_IDLE)


def lower_thread_priority(niceness: int) -> None:
    """Lowers this thread's CPU priority below that of its process."""
    if IS_LINUX:
        os.setpriority(os.PRIO_PROCESS, threading.get_native_id(), niceness)
