"""The system's name, kernel files, CPUs and heap. What it lacks is empty or a no-op.

Tests simulate macOS by patching `IS_LINUX`.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import sys
from contextlib import suppress
from pathlib import Path

IS_LINUX = sys.platform == "linux"
NAME = {"linux": "Linux", "darwin": "Darwin", "win32": "Windows"}.get(sys.platform, sys.platform)
_M_ARENA_MAX = -8  # malloc.h
_PROCESS_POWER_THROTTLING = 4  # processthreadsapi.h, like the next two
_THROTTLING_VERSION = 1
_THROTTLING_EXECUTION_SPEED = 0x1


def read_kernel(path: Path) -> str:
    """The content of a file under /proc or /sys; "" if it is unavailable."""
    if IS_LINUX:
        with suppress(OSError, ValueError):
            return path.read_text()
    return ""


def usable_cpus() -> int:
    """How many CPUs this process may use."""
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1


def trim_heap() -> None:
    """Returns the free pages of glibc's heap to the kernel, also those between used blocks."""
    _call_glibc("malloc_trim", 0)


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
    _call_glibc("mallopt", parameter, value)


def _call_glibc(name: str, *arguments: int) -> None:
    if IS_LINUX:
        with suppress(AttributeError, OSError):  # another C library
            getattr(ctypes.CDLL(None), name)(*arguments)


def disable_power_throttling() -> None:
    """Keeps Windows from confining this process to efficiency cores while it is in the background.

    Its priority stays, so other programs still go first. Older versions ignore the request.
    """
    if sys.platform == "win32":
        # PROCESS_POWER_THROTTLING_STATE: its version, the policies to control, and those to enable.
        state = (ctypes.c_uint32 * 3)(_THROTTLING_VERSION, _THROTTLING_EXECUTION_SPEED, 0)
        this_process = ctypes.c_void_p(-1)
        with suppress(AttributeError):  # Wine may lack the function
            ctypes.windll.kernel32.SetProcessInformation(
                this_process, _PROCESS_POWER_THROTTLING, state, ctypes.sizeof(state)
            )


def release_pages(mapped: mmap.mmap) -> None:
    """Takes a mapped file's pages out of this process's memory. Windows does so when needed."""
    if sys.platform != "win32":
        mapped.madvise(mmap.MADV_DONTNEED)
