"""Launches a sequence of kernels in one native call per thread."""

from __future__ import annotations

import ctypes
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cache, cached_property, partial

import numpy as np

from p2pnet.compute.backends.cpu.kernels.codegen import I8, I64, Code, Kernel, Variable, compiled
from p2pnet.compute.backends.cpu.kernels.threads import share
from p2pnet.hops.tensors import Array

_SHARED = 1 << 20  # the work from which waking threads pays off
_PART = 1 << 23  # the work from which a thread's share is split, so that faster threads take more
_PARTS_MAX = 8  # per thread and task
_SPINS = 1 << 13  # about 0.2 ms; a thread that waits longer sleeps, which frees its CPU
_LINE = 64  # the cache line size in bytes
_WIDTH = 8  # integers per task: a kernel's address and its arguments
# A launch: the parts per task, the task count, and the addresses of the tasks and the scratch;
# then, in separate cache lines, the counters of taken and finished parts.
_TAKEN, _DONE = 12, 20
_Launch = ctypes.c_int64 * (_DONE + 8)

Task = tuple[Kernel, Sequence[Array | int]]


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
        if not self.tasks:
            return
        if self.work >= _SHARED:
            share(self.prepare)
        else:
            self.prepare(1)()

    def prepare(self, threads: int) -> Callable[[], None]:
        """One launch, as a call that up to this many threads may make; see `share`.

        Each launch has its own counters, which are all that a late helper reads.
        """
        count, (words, address) = len(self.tasks), self._serialized
        each = min(_PARTS_MAX, 1 + self.work // (count * threads * _PART)) if threads > 1 else 1
        launch = _Launch(threads * each, count, address, address + words.nbytes)
        return partial(_worker()[1], launch)

    @cached_property
    def _serialized(self) -> tuple[Array, int]:
        """The tasks as `_work` reads them, followed by the scratch; and their address."""
        size = _WIDTH * len(self.tasks)
        serialized = aligned(8 * size + self.scratch_bytes)[: 8 * size].view(np.int64)
        words = []
        for kernel, given in self.tasks:
            words.append(kernel.address)
            words += [
                argument.ctypes.data if isinstance(argument, np.ndarray) else argument
                for argument in given
            ]
            words += [0] * (_WIDTH - 1 - len(given))
        serialized[:] = words
        return serialized, serialized.ctypes.data


@cache
def _worker() -> tuple[Kernel, Callable[[object], None]]:
    kernel = compiled(_work)
    return kernel, ctypes.CFUNCTYPE(None, ctypes.c_void_p)(kernel.address)


def _work(code: Code) -> None:
    """Each thread's loop: takes the next part of a task once all earlier tasks are finished.

    No part belongs to a thread, so a descheduled one delays the others only if it has begun a part.
    """
    taken, finished = code.rest + _TAKEN, code.rest + _DONE
    (parts, count), (tasks, scratch) = code.arguments(2), code.arrays(I64, I8)
    spins = Variable(code.value(0))
    for done in code.while_below(finished.shared, count * parts):
        number = taken.shared()
        part, task = number % parts, tasks + number // parts * _WIDTH
        is_ready = (number - part < done + 1) & (number < count * parts)
        with code.when(is_ready), code.when(taken.count_from(number)):
            code.call(task.load(), None, task + 1, scratch, part, parts)
            finished.count()
            spins.set(code.value(0))
        with code.when(is_ready ^ 1):
            code.pause()
            spins.set(spins.get() + 1)
            with code.when(spins.get() > _SPINS):
                code.sleep()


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


def check_rows(*arrays: Array) -> None:
    """Raises ValueError unless all are contiguous and pass `floats`."""
    for array in arrays:
        floats(array)
        if not array.flags.c_contiguous:
            raise ValueError(f"an array of {array.shape} does not have contiguous rows")


def with_columns(shape: tuple[int, ...], columns: int, outputs: int) -> tuple[int, ...]:
    """Replaces a shape's last dimension, `columns`, by `outputs`; raises ValueError."""
    if shape[-1] != columns:
        raise ValueError(f"{shape} does not have {columns} columns")
    return (*shape[:-1], outputs)


def aligned(size_bytes: int) -> Array:
    """Allocates bytes aligned to a cache line."""
    room = np.empty(size_bytes + _LINE, np.uint8)
    return room[-room.ctypes.data % _LINE :][:size_bytes]
