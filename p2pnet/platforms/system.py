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
_M_ARENA_MAX = -8  # malloc.h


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


def share_heap() -> None:
    """Makes all threads of this process share one malloc arena. Call it before starting any thread.

    Only for a process that runs nothing but a node.

    By default each thread has its own heaps of 64 MiB, which glibc returns to the kernel as soon as
    they are empty, despite `keep_memory`. With layers of 1024 x 4096 that happened once per step in
    every other run (measured: 34 ms of compute instead of 13).
    """
    set_malloc(_M_ARENA_MAX, 1)


def set_malloc(parameter: int, value: int) -> None:
    """Sets a parameter of glibc's malloc; see mallopt(3)."""
    with suppress(AttributeError, OSError):  # not glibc
        ctypes.CDLL(None).mallopt(parameter, value)


def lower_io_priority() -> None:
    """Gives this process the lowest I/O priority."""
    if IS_LINUX:
        with suppress(OSError):
            psutil.Process().ionice(psutil.IOPRIO_CLASS_IDLE)


def lower_thread_priority(niceness: int) -> None:
    """Lowers this thread's CPU priority below that of its process."""
    if IS_LINUX:
        os.setpriority(os.PRIO_PROCESS, threading.get_native_id(), niceness)
