"""Launches a sequence of kernels in one native call, on torch's OpenMP threads."""

from __future__ import annotations

import ctypes
import logging
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cache, cached_property
from typing import Any

import numpy as np

from p2pnet.features.language.kernels.codegen import I8, Code, Kernel, compiled
from p2pnet.hops.tensors import Array

logger = logging.getLogger(__name__)

_SHARED = 1 << 20  # the work from which waking threads pays off
_LINE = 64  # the cache line size in bytes
_WIDTH = 8  # integers per task: a kernel's address and its arguments
# A serialized plan: the parts per task, the task count and the scratch address; then, in separate
# cache lines, the counters of taken and finished parts; then the tasks.
_TAKEN, _DONE, _TASKS = 8, 16, 24

Task = tuple[Kernel, Sequence[Array | int]]


@dataclass(frozen=True, slots=True)
class _Team:
    """An OpenMP thread team: its size, and the function that starts a parallel region."""

    size: Callable[[], int] = lambda: 1
    start: Any = None


_team = _Team()


def use_threads(library: str, size: Callable[[], int]) -> None:
    """Runs kernels on a library's OpenMP threads, since a second pool would compete with them."""
    global _team
    try:
        start = ctypes.CDLL(library).GOMP_parallel
    except (OSError, AttributeError) as error:
        if size() > 1:
            logger.warning("language models run on a single thread (%s)", error)
        return
    start.argtypes = (ctypes.c_int64, ctypes.c_int64, ctypes.c_uint, ctypes.c_uint)
    _team = _Team(size, start)


@dataclass(frozen=True)
class Plan:
    """Kernels with their arguments. It keeps the arrays alive; their contents may change.

    `work` estimates the number of multiplications.
    """

    tasks: tuple[Task, ...]
    work: int = 0
    scratch_bytes: int = 0

    def __add__(self, other: Plan) -> Plan:
        scratch_bytes = max(self.scratch_bytes, other.scratch_bytes)
        return Plan(self.tasks + other.tasks, self.work + other.work, scratch_bytes)

    def __call__(self) -> None:
        (words, address), (worker, call) = self._serialized, _worker()
        threads = _team.size() if self.work >= _SHARED else 1
        words[0], words[_TAKEN], words[_DONE] = threads, 0, 0
        if threads > 1:
            _team.start(worker.address, address, threads, 0)
        else:
            call(address)

    @cached_property
    def _serialized(self) -> tuple[Array, int]:
        """The serialized plan that `_work` reads, followed by the scratch; and its address."""
        size = _TASKS + _WIDTH * len(self.tasks)
        serialized = aligned(8 * size + self.scratch_bytes)[: 8 * size].view(np.int64)
        address = serialized.ctypes.data
        words = [0, len(self.tasks), address + 8 * size] + [0] * (_TASKS - 3)
        for kernel, given in self.tasks:
            words.append(kernel.address)
            words += [
                argument.ctypes.data if isinstance(argument, np.ndarray) else argument
                for argument in given
            ]
            words += [0] * (_WIDTH - 1 - len(given))
        serialized[:] = words
        return serialized, address


@cache
def _worker() -> tuple[Kernel, Callable[[int], None]]:
    kernel = compiled(_work)
    return kernel, ctypes.CFUNCTYPE(None, ctypes.c_int64)(kernel.address)


def _work(code: Code) -> None:
    """Each thread's loop: takes the next part of a task once all earlier tasks are finished.

    A thread that is descheduled therefore delays the others by at most one part.
    """
    plan, (parts, count), (scratch,) = code.rest, code.arguments(2), code.arrays(I8)
    for number in code.while_below((plan + _TAKEN).shared, count * parts):
        part, task = number % parts, plan + (number // parts * _WIDTH + _TASKS)
        waits = (plan + _DONE).shared() < number - part
        with code.when(waits):
            code.call("sched_yield", None)
        with code.when(waits ^ 1), code.when((plan + _TAKEN).count_from(number)):
            code.call(task.load(), None, task + 1, scratch, part, parts)
            (plan + _DONE).count()


class Operation(ABC):
    """A row-wise operation from float32 [..., columns] to float32 [..., outputs]."""

    _columns: int
    _outputs: int

    def __call__(self, *inputs: Array) -> Array:
        """Runs the operation; raises ValueError for inputs of the wrong shape or dtype."""
        inputs = tuple(map(np.ascontiguousarray, inputs))
        found = np.empty(self.shape_for(*map(floats, inputs)), np.float32)
        self.plan(found, *inputs)()
        return found

    def shape_for(self, *shapes: tuple[int, ...]) -> tuple[int, ...]:
        """The output's shape. Raises ValueError for inputs that a kernel would overrun."""
        (shape,) = shapes
        return with_columns(shape, self._columns, self._outputs)

    @abstractmethod
    def plan(self, found: Array, *inputs: Array) -> Plan:
        """The plan that computes into `found`. Arrays must be contiguous and pass `shape_for`."""


def floats(array: Array) -> tuple[int, ...]:
    """The shape of a non-empty float32 array; raises ValueError for any other."""
    if array.dtype != np.float32 or not array.ndim or not array.size:
        raise ValueError(f"{array.dtype} {array.shape} is not a non-empty array of float32 rows")
    return tuple(array.shape)


def with_columns(shape: tuple[int, ...], columns: int, outputs: int) -> tuple[int, ...]:
    """Replaces a shape's last dimension, `columns`, by `outputs`; raises ValueError."""
    if shape[-1] != columns:
        raise ValueError(f"{shape} does not have {columns} columns")
    return (*shape[:-1], outputs)


def aligned(size_bytes: int) -> Array:
    """Allocates bytes aligned to a cache line."""
    room = np.empty(size_bytes + _LINE, np.uint8)
    return room[-room.ctypes.data % _LINE :][:size_bytes]
