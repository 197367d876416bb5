"""The compute thread, in which all torch code of a node runs.

With a single thread, components need no locks and results come in the order of the requests.
torch is imported in it at first use, or earlier by `warm`. torch has a grad mode and a number of
threads per thread, so both are set there.
"""

from __future__ import annotations

import asyncio
import ctypes
import logging
import math
import os
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from typing import Any, TypeVar

from p2pnet.base import clock
from p2pnet.base.system import lower_thread_priority
from p2pnet.base.units import CPU, CUDA_ENVIRONMENT
from p2pnet.errors import CancelledByUs, ResourceError
from p2pnet.vnode.shared_weights import SharedWeights

logger = logging.getLogger(__name__)

T = TypeVar("T")

QUEUE_MAX = 1024
_SWITCH_S = 0.0005
_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD, _M_ARENA_MAX = -1, -3, -8  # malloc.h
KEPT_BLOCK_BYTES = 32 << 20  # glibc's maximum
KEPT_BYTES = 128 << 20


class ComputeThread:
    """Runs functions one at a time, in order, off the event loop.

    Args:
        threads: torch's intra-op threads. The last bits of results depend on this number, so
            machines must agree on it to reproduce a run exactly. torch starts no other threads
            on the CPU: one operation runs at a time, and a backward pass runs in this thread.
        queue_max: how many functions may wait or run at a time.
        device: torch's name of the device that components compute on.
        cpus: how many CPUs it may use on average. If this is less than `threads`, the thread
            pauses after each function to stay within that share.
        niceness: of the thread, on Linux; 19 gives every other program precedence.
        now, used: the node's clock, and the calling thread's CPU time, in seconds.

    Attributes:
        cores: the whole CPUs among `cpus`, at least one.
        workers: how many functions may compute at a time, each on `threads` cores; one on a GPU.
        paused: set while this machine's owner needs it. Callers then run no training or inference,
            but still store the VNodes' states, so that other hosts can continue.
        busy_s: the total compute time so far.
        steps: the number of training steps computed so far.
    """

    # Creates a stage runner from (graph, VNodes, device). None means `StageRunner`, which uses
    # torch.
    make_runner: Callable[..., Any] | None = None
    paused = False
    cores = workers = 1

    def __init__(
        self,
        threads: int = 1,
        queue_max: int = QUEUE_MAX,
        *,
        device: str = CPU,
        cpus: float | None = None,
        niceness: int = 0,
        now: Callable[[], float] = clock.now,
        used: Callable[[], float] = time.thread_time,
    ) -> None:
        self.threads = threads
        self.cores = max(1, math.floor(threads if cpus is None else cpus))
        self.workers = max(1, self.cores // threads) if device == CPU else 1
        self.device = device
        self.fingerprint = ""  # set by `warm` or `ensure_fingerprint`
        self.shared_weights = SharedWeights()
        self.busy_s = 0.0
        self.steps = 0
        self._niceness = niceness
        self._stretch = max(1.0, threads / (threads if cpus is None else cpus))
        self._now = now
        self._used = used
        self._pool = ThreadPoolExecutor(1, thread_name_prefix="p2pnet-compute")
        self._queue_max = queue_max
        self._queued: set[Future[Any]] = set()  # including the running one
        self._ready = False
        self._closed = threading.Event()

    async def run(self, fn: Callable[..., T], *args: Any) -> T:
        """Runs `fn(*args)` in the thread. If cancelled while waiting, it never runs.

        Raises:
            ResourceError: the queue is full.
            CancelledByUs: the thread was closed.
        """
        if self._closed.is_set():
            raise CancelledByUs("the node is shutting down")
        if len(self._queued) >= self._queue_max:
            raise ResourceError("this node's compute queue is full: try again later")
        future: Future[T] = Future()
        self._queued.add(future)
        future.add_done_callback(self._queued.discard)
        job = self._pool.submit(self._work, future, fn, args)
        job.add_done_callback(lambda job: job.cancelled() and future.cancel())
        try:
            return await asyncio.wrap_future(future)
        except asyncio.CancelledError:
            if self._closed.is_set() and future.cancelled():
                raise CancelledByUs("the node is shutting down") from None
            raise

    @property
    def is_wanted(self) -> bool:
        """Whether to return early: another function is queued, or the node pauses or stops."""
        return len(self._queued) > 1 or self.paused or self._closed.is_set()

    async def warm(self) -> None:
        """Imports torch ahead of its first use, which takes a second or more."""
        await self.ensure_fingerprint()

    async def ensure_fingerprint(self) -> None:
        """Computes this thread's rounding fingerprint, unless it is known."""
        if not self.fingerprint and self.make_runner is None:
            self.fingerprint = await self.run(_fingerprint, self.device)

    def refuse_if_paused(self) -> None:
        """Raises ResourceError while this node is paused."""
        if self.paused:
            raise ResourceError("this peer has paused and computes nothing now")

    def close(self) -> None:
        """Ends the thread: waits for the running function and cancels the waiting ones."""
        self._closed.set()
        self._pool.shutdown(wait=True, cancel_futures=True)

    def rest(self, seconds: float) -> None:
        """Blocks the thread for `seconds`, or until it is closed."""
        self._closed.wait(seconds)

    def _work(self, future: Future[T], fn: Callable[..., T], args: tuple[Any, ...]) -> None:
        """Runs a function, delivers its result, and only then pauses to limit CPU use."""
        if not future.set_running_or_notify_cancel():
            return
        began, used_s = self._now(), 0.0
        try:
            self._set_up()
            began, before_s = self._now(), self._used()
            try:
                result = fn(*args)
            finally:
                used_s = self._used() - before_s
        except BaseException as error:
            future.set_exception(error)
        else:
            future.set_result(result)
        ended = self._now()
        self.busy_s += ended - began
        rest_s = began + used_s * self._stretch - ended
        if self._stretch > 1.0 and rest_s > 0:
            self.rest(rest_s)

    def _set_up(self) -> None:
        if self._ready:
            return
        if self.device != CPU:
            os.environ.update(CUDA_ENVIRONMENT)
        # By default torch's threads spin while they wait for each other. On cores shared with other
        # programs, two threads were up to six times slower than one.
        os.environ.setdefault("OMP_WAIT_POLICY", "PASSIVE")
        keep_memory()
        torch = _import_torch()
        torch.set_num_threads(self.threads)
        torch.set_grad_enabled(True)
        if self.device != CPU:
            torch.cuda.set_device(self.device)
            _make_deterministic(torch)
        # Only after the import, which would otherwise take minutes on a busy machine.
        if self._niceness:
            lower_thread_priority(self._niceness)
        self._ready = True
        logger.debug(
            "torch %s computes on %s with %d threads", torch.__version__, self.device, self.threads
        )


def _make_deterministic(torch: Any) -> None:
    """Makes a GPU deterministic, because GPUs of one model verify each other bit for bit."""
    torch.use_deterministic_algorithms(True)  # with `warn_only`, attention would not be
    torch.utils.deterministic.fill_uninitialized_memory = False  # nothing reads it
    torch.backends.cudnn.benchmark = False


def keep_memory() -> None:
    """Lets glibc reuse blocks as large as a layer's gradients, not only small ones.

    By default it returns them to the kernel and requests zeroed pages again in every step
    (measured: 8 % of the CPU of a step of 8 layers of 1024 x 1024).
    """
    _set_malloc(_M_MMAP_THRESHOLD, KEPT_BLOCK_BYTES)
    _set_malloc(_M_TRIM_THRESHOLD, KEPT_BYTES)


def share_heap() -> None:
    """Makes all threads of this process share one malloc arena. Call it before starting any thread.

    Only for a process that runs nothing but a node.

    By default each thread has its own heaps of 64 MiB, which glibc returns to the kernel as soon as
    they are empty, despite `keep_memory`. With layers of 1024 x 4096 that happened once per step in
    every other run (measured: 34 ms of compute instead of 13).
    """
    _set_malloc(_M_ARENA_MAX, 1)


def trim_heap() -> None:
    """Returns the free pages of glibc's heap to the kernel, also those between used blocks."""
    with suppress(AttributeError, OSError):  # not glibc
        ctypes.CDLL(None).malloc_trim(0)


def _set_malloc(parameter: int, value: int) -> None:
    with suppress(AttributeError, OSError):  # not glibc
        ctypes.CDLL(None).mallopt(parameter, value)


def _import_torch() -> Any:
    """Imports torch, which takes seconds, without delaying the threads that answer peers.

    Meanwhile the interpreter switches threads more often than its usual 5 ms.
    """
    usual_s = sys.getswitchinterval()
    sys.setswitchinterval(_SWITCH_S)
    try:
        import torch
    finally:
        sys.setswitchinterval(usual_s)
    return torch


def _fingerprint(device: str) -> str:
    from p2pnet.vnode.fingerprint import fingerprint

    return fingerprint(device)
