"""The CPU and I/O priority of this process, always for all of its threads."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, cast

import psutil

from p2pnet.platforms import system

# About a tenth of a contended core on Linux. Not the lowest priority, because peers declare a node
# failed if it does not answer for seconds.
LOW_NICENESS = 10


@dataclass(frozen=True, slots=True)
class Priority:
    """The arguments of psutil's `nice` and `ionice`. macOS lacks the latter."""

    cpu: int
    io: tuple[int, ...] = ()


def current() -> Priority:
    """This process's priority."""
    process = psutil.Process()
    io: tuple[int, ...] = ()
    with suppress(OSError, psutil.Error):
        if sys.platform == "win32":
            io = (cast("int", process.ionice()),)  # the stubs describe only Linux's result
        elif sys.platform == "linux" and system.IS_LINUX:
            io_class, level = process.ionice()
            has_levels = io_class in (psutil.IOPRIO_CLASS_RT, psutil.IOPRIO_CLASS_BE)
            io = (io_class, level) if has_levels else (io_class,)
    return Priority(process.nice(), io)


def lowered(priority: Priority) -> Priority:
    """A low CPU priority, unless the given one is lower, and the lowest I/O priority."""
    cpu, io = max(priority.cpu, LOW_NICENESS), priority.io
    if sys.platform == "win32":
        is_lowest = priority.cpu == psutil.IDLE_PRIORITY_CLASS
        cpu = priority.cpu if is_lowest else psutil.BELOW_NORMAL_PRIORITY_CLASS
        io = (psutil.IOPRIO_VERYLOW,)
    elif sys.platform == "linux" and system.IS_LINUX:
        io = (psutil.IOPRIO_CLASS_IDLE,)
    return Priority(cpu, io)


def apply(priority: Priority) -> bool:
    """Sets this process's priority. Returns False if the system refuses the CPU priority."""
    try:
        for task in _tasks():
            with suppress(psutil.NoSuchProcess):
                task.nice(priority.cpu)
            if sys.platform != "darwin" and priority.io:
                with suppress(OSError, psutil.Error):
                    task.ionice(*priority.io)
    except (OSError, psutil.Error):
        return False
    return True


def normal_cpu_s() -> float | None:
    """The user time of all programs of normal priority, on the CPUs that this process may use.

    None where a low priority holds against all programs by itself, that is outside Linux.
    """
    if sys.platform == "linux" and system.IS_LINUX:
        ours, times = os.sched_getaffinity(0), psutil.cpu_times(percpu=True)
        return sum(each.user for cpu, each in enumerate(times) if cpu in ours)
    return None


def _tasks() -> Iterator[psutil.Process]:
    """What has a priority: the process, or on Linux each thread, also one that starts meanwhile."""
    process = psutil.Process()
    yield process
    seen = {process.pid}
    while system.IS_LINUX and (found := {thread.id for thread in process.threads()} - seen):
        seen |= found
        for thread_id in found:
            with suppress(psutil.NoSuchProcess):
                yield psutil.Process(thread_id)


def other_programs_cpu_s(cpu_times: Any) -> float:
    """The user CPU seconds of other programs, from psutil's times, without low-priority ones.

    It jumps once when this process's priority changes.
    """
    # Only Linux counts those apart from `user`. Otherwise, at least subtract this process.
    is_counted_apart = system.IS_LINUX and psutil.Process().nice() > 0
    return float(cpu_times.user - (0.0 if is_counted_apart else os.times().user))
