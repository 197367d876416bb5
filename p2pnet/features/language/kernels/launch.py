"""Runs kernels one after another, in one call that needs no Python, and with torch's threads."""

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

_SHARED = 1 << 20  # work, from which it pays to wake threads
_LINE = 64  # bytes of the processor's cache
_WIDTH = 8  # numbers for a task: a kernel's address and its arguments
# A written plan: parts of a task, tasks, the scratch's address; then, in lines of their own, how
# many parts are taken and done; then the tasks.
_TAKEN, _DONE, _TASKS = 8, 16, 24

Task = tuple[Kernel, Sequence[Array | int]]


@dataclass(frozen=True, slots=True)
class _Team:
    """Threads of OpenMP: how many there are, and what has each of them call a function."""

    size: Callable[[], int] = lambda: 1
    start: Any = None


_team = _Team()


def use_threads(library: str, size: Callable[[], int]) -> None:
    """From now on, so many threads of a library's OpenMP compute: two pools would be rivals."""
    global _team
    try:
        start = ctypes.CDLL(library).GOMP_parallel
    except (OSError, AttributeError) as error:
        if size() > 1:
            logger.warning("language models are computed by one thread (%s)", error)
        return
    start.argtypes = (ctypes.c_int64, ctypes.c_int64, ctypes.c_uint, ctypes.c_uint)
    _team = _Team(size, start)


@dataclass(frozen=True)
class Plan:
    """Kernels with their arguments. It keeps the arrays, whose content may change between runs.

    `work`: about how many multiplications it has.
    """

    tasks: tuple[Task, ...]
    work: int = 0
    scratch_bytes: int = 0

    def __add__(self, other: Plan) -> Plan:
        scratch_bytes = max(self.scratch_bytes, other.scratch_bytes)
        return Plan(self.tasks + other.tasks, self.work + other.work, scratch_bytes)

    def __call__(self) -> None:
        (words, address), (worker, call) = self._written, _worker()
        threads = _team.size() if self.work >= _SHARED else 1
        words[0], words[_TAKEN], words[_DONE] = threads, 0, 0
        if threads > 1:
            _team.start(worker.address, address, threads, 0)
        else:
            call(address)

    @cached_property
    def _written(self) -> tuple[Array, int]:
        """What `_work` reads, followed by the scratch; and its address."""
        size = _TASKS + _WIDTH * len(self.tasks)
        written = aligned(8 * size + self.scratch_bytes)[: 8 * size].view(np.int64)
        address = written.ctypes.data
        words = [0, len(self.tasks), address + 8 * size] + [0] * (_TASKS - 3)
        for kernel, given in self.tasks:
            words.append(kernel.address)
            words += [it.ctypes.data if isinstance(it, np.ndarray) else it for it in given]
            words += [0] * (_WIDTH - 1 - len(given))
        written[:] = words
        return written, address


@cache
def _worker() -> tuple[Kernel, Callable[[int], None]]:
    kernel = compiled(_work)
    return kernel, ctypes.CFUNCTYPE(None, ctypes.c_int64)(kernel.address)


def _work(code: Code) -> None:
    """What each thread does: takes the next part of a task, once the tasks before it are done.

    So one that other programs keep from its core holds the rest up for a part at most.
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
    """Computes float32 [..., outputs] of float32 [..., columns], each row by itself."""

    def __call__(self, *inputs: Array) -> Array:
        """Raises ValueError for inputs of another form."""
        inputs = tuple(map(np.ascontiguousarray, inputs))
        found = np.empty(self.shape_for(*map(floats, inputs)), np.float32)
        self.plan(found, *inputs)()
        return found

    @abstractmethod
    def shape_for(self, *shapes: tuple[int, ...]) -> tuple[int, ...]:
        """That of the output. Raises ValueError for any that a kernel would read beyond."""

    @abstractmethod
    def plan(self, found: Array, *inputs: Array) -> Plan:
        """What computes into `found`; all are contiguous, with shapes as in `shape_for`."""


def floats(array: Array) -> tuple[int, ...]:
    """The shape of an array of float32; raises ValueError for another."""
    if array.dtype != np.float32 or not array.ndim or not array.size:
        raise ValueError(f"{array.dtype} {array.shape} are no rows of float32")
    return tuple(array.shape)


def with_columns(shape: tuple[int, ...], columns: int, outputs: int) -> tuple[int, ...]:
    """The shape with `outputs` for its `columns`; raises ValueError if it has others."""
    if shape[-1] != columns:
        raise ValueError(f"{shape} has not {columns} columns")
    return (*shape[:-1], outputs)


def aligned(size_bytes: int) -> Array:
    """Bytes that begin with a line of the processor's cache."""
    room = np.empty(size_bytes + _LINE, np.uint8)
    return room[-room.ctypes.data % _LINE :][:size_bytes]
