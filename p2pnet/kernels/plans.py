"""Runs kernels one after another, in one call that needs no Python, and with torch's threads."""

from __future__ import annotations

import ctypes
import logging
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import numpy as np

from p2pnet.hops.tensors import Array
from p2pnet.kernels.code import I32, I64, Code, Kernel, Value, compiled

logger = logging.getLogger(__name__)

_WIDTH = 8  # a kernel's address and its arguments
_LINE = 64  # bytes of the processor's cache

Task = tuple[Kernel, Sequence[Array | int]]


@dataclass(frozen=True, slots=True)
class _Team:
    """Threads of OpenMP: what starts them, and the addresses of what each one calls."""

    size: Callable[[], int] = lambda: 1
    start: Any = None
    calls: tuple[int, ...] = (0, 0, 0)


_team = _Team()


def use_threads(library: str, size: Callable[[], int]) -> None:
    """From now on, so many threads of a library's OpenMP compute: two pools would be rivals."""
    global _team
    try:
        found = ctypes.CDLL(library)
        calls = (found.omp_get_thread_num, found.omp_get_num_threads, found.GOMP_barrier)
        start = found.GOMP_parallel
    except (OSError, AttributeError) as error:
        if size() > 1:
            logger.warning("language models are computed by one thread (%s)", error)
        return
    start.argtypes = (ctypes.c_int64, ctypes.c_int64, ctypes.c_uint, ctypes.c_uint)
    addresses = (ctypes.cast(it, ctypes.c_void_p).value or 0 for it in calls)
    _team = _Team(size, start, tuple(addresses))


@dataclass(frozen=True)
class Plan:
    """Kernels with their arguments. It keeps the arrays, whose content may change between runs."""

    tasks: tuple[Task, ...]
    scratch_bytes: int = 0

    def __add__(self, other: Plan) -> Plan:
        return Plan(self.tasks + other.tasks, max(self.scratch_bytes, other.scratch_bytes))

    def __call__(self) -> None:
        runner, address, *_ = self._written
        if (threads := _team.size()) > 1:
            _team.start(compiled(_as_member, _team.calls).address, address, threads, 0)
        else:
            runner.call(address, 0, 0, 1)

    @cached_property
    def _written(self) -> tuple[Kernel, int, Array, Array]:
        scratch = aligned(self.scratch_bytes)
        words = [scratch.ctypes.data, len(self.tasks)]
        for kernel, given in self.tasks:
            words.append(kernel.address)
            words += [it.ctypes.data if isinstance(it, np.ndarray) else it for it in given]
            words += [0] * (_WIDTH - 1 - len(given))
        array = np.array(words, np.int64)
        return compiled(_alone), array.ctypes.data, array, scratch


def _alone(code: Code) -> None:
    _in_turn(code, code.thread, code.threads, lambda: None)


def _as_member(code: Code, calls: Sequence[int]) -> None:
    """OpenMP passes the first parameter alone."""
    number, count, barrier = map(code.value, calls)
    thread, threads = (code.call(it, code.value(0, I32)).to(I64) for it in (number, count))
    _in_turn(code, thread, threads, lambda: code.call(barrier, None))


def _in_turn(code: Code, thread: Value, threads: Value, wait: Callable[[], object]) -> None:
    scratch, count = code.arguments(2)
    for number in code.range(0, count):
        task = code.rest + number * _WIDTH
        code.call(task.load(), None, task + 1, code.memory(scratch, I64), thread, threads)
        wait()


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
