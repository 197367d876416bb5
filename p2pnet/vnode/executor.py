"""The compute workers: the threads in which all torch code of a node runs.

`run` gives a function the whole node, always in the first worker, so it needs no locks. `run_for`
lets training use several workers at once, and `p2pnet.compute.parallel` borrows idle ones. Urgent
calls pause all others (`p2pnet.compute.preemption`), and have a spare thread in case that includes
the first worker.

torch is imported at first use, or earlier by `warm`. torch has a grad mode and a number of threads
per thread, so both are set in each worker.
"""

from __future__ import annotations

import asyncio
import logging
import math
import os
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import contextmanager, suppress
from contextvars import Context
from dataclasses import dataclass, field
from functools import partial
from typing import Any, TypeVar

from p2pnet.base import clock
from p2pnet.base.progress_shell import report_progress
from p2pnet.base.units import CPU, GPU_ENVIRONMENT
from p2pnet.compute.gpu_failures import (
    GpuError,
    blaming,
    gpu_failure,
    is_out_of_memory,
    named_failure,
)
from p2pnet.compute.parallel import BORROW, JOIN
from p2pnet.compute.preemption import ANTICIPATION_S, IS_URGENT, PAUSE, PreemptionBudget
from p2pnet.errors import CancelledByUs, ResourceError
from p2pnet.platforms.system import set_malloc
from p2pnet.vnode.shared_weights import SharedWeights

logger = logging.getLogger(__name__)

T = TypeVar("T")

COMPUTE_QUEUE_MAX = 1024
_SWITCH_S = 0.0005
_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD = -1, -3  # malloc.h
KEPT_BLOCK_BYTES = 32 << 20  # glibc's maximum
KEPT_BYTES = 128 << 20


@dataclass(slots=True, eq=False)
class _Job:
    """A call that waits or runs; see `ComputePool.run_for`. Without an owner it runs alone."""

    call: Callable[[], Any]
    owner: object = None
    width: int = 1
    future: Future[Any] = field(default_factory=Future)
    is_urgent: bool = False
    is_started: bool = False
    is_suspended: bool = False  # at a preemption point, or resting
    charged_s: float = 0.0  # its thread's CPU time at the last call of `rest_after`
    joins: Sequence[Future[None]] = ()  # the borrowed workers that it waits for

    @property
    def is_computing(self) -> bool:
        is_joining = not all(other.done() for other in self.joins)
        return self.is_started and not (self.is_suspended or is_joining)


class ComputePool:
    """Runs functions on a node's compute workers, off the event loop.

    Args:
        threads: torch's intra-op threads. The last bits of results depend on this number, so
            machines must agree on it to reproduce a run exactly. torch starts no other threads
            on the CPU: a backward pass runs in the worker that calls it.
        queue_max: how many functions may wait or run at a time.
        device: torch's name of the node's GPU, or else of the CPU. When a GPU fails or its memory
            runs out, it becomes the CPU.
        cpus: how many CPUs it may use on average. If this is less than `threads`, the thread
            pauses after each function to stay within that share.
        before_computing: called in the worker before each function, once torch is imported.
        rest_after: given the CPU time that a function has used, at its end or a preemption point,
            returns how long its worker rests. Urgent functions are exempt.
        now, used: the node's clock, and the calling thread's CPU time, in seconds.

    Attributes:
        cores: the whole CPUs among `cpus`, at least one.
        workers: how many functions may compute at a time, each on `threads` cores.
        paused: set while this machine's owner needs it. Callers then compute nothing for others,
            but still store the VNodes' states, so that other hosts can continue.
        busy_s: for how long at least one worker has computed so far.
        devices: those that networks may use, the faster one first. By default only `device`.
        gpu_dropped: called when `device` has become the CPU, to drop all that the GPU holds.
        steps, batches: the number of training steps, and of background inference batches, so far.
        preempted_at: when urgent calls last held up other work.
    """

    # Creates a stage runner from (graph, VNodes, device). None means `StageRunner`, which uses
    # torch.
    make_runner: Callable[..., Any] | None = None
    paused = False
    gpu_dropped: Callable[[], None] | None = None
    cores = workers = 1
    preempted_at = -math.inf
    _failed_gpu = ""

    def __init__(
        self,
        threads: int = 1,
        queue_max: int = COMPUTE_QUEUE_MAX,
        *,
        device: str = CPU,
        cpus: float | None = None,
        before_computing: Callable[[], None] = lambda: None,
        rest_after: Callable[[float], float] = lambda used_s: 0.0,
        now: Callable[[], float] = clock.now,
        used: Callable[[], float] = time.thread_time,
    ) -> None:
        self.threads = threads
        self.cores = max(1, math.floor(threads if cpus is None else cpus))
        self.workers = max(1, self.cores // threads)
        self.device = device
        self.devices: Sequence[str] = (device,)
        self._fingerprints: dict[str, str] = {}  # by device
        self.shared_weights = SharedWeights()
        self.busy_s = 0.0
        self.steps = self.batches = 0
        self._before_computing = before_computing
        self._rest_after = rest_after
        self._stretch = max(1.0, threads / (threads if cpus is None else cpus))
        self._now = now
        self._used = used
        # Each starts its thread at first use. The last one is the spare thread.
        self._pools = [
            ThreadPoolExecutor(1, f"p2pnet-compute-{index}") for index in range(self.workers + 1)
        ]
        # For the next eight, and `busy_s`. Reentrant, as pools run jobs inline in virtual time.
        self._lock = threading.Condition(threading.RLock())
        self._idle = set(range(self.workers))
        self._jobs: list[_Job] = []  # waiting or running, in order
        self._urgent: list[_Job] = []  # likewise
        self._is_preempting = False  # also between urgent jobs
        self._uncharged_since: float | None = None  # None until an urgent job has started
        self._urgent_s = 0.0  # under a CPU limit: the time of all urgent jobs, with their rests
        self._computing = 0
        self._busy_since = 0.0
        self._budget = PreemptionBudget()
        self._urgent_callers = 0
        self._anticipation: asyncio.TimerHandle | None = None
        self._queue_max = queue_max
        self._queued: set[Future[Any]] = set()  # including the running ones
        self._ready: set[int] = set()  # the threads that are set up
        self._closed = threading.Event()

    async def run(self, fn: Callable[..., T], *args: Any) -> T:
        """Runs `fn(*args)` alone: after all earlier calls, and before all later ones.

        Within `urgent`, it waits only for other urgent calls, and for the running ones to reach a
        `preemption_point` or their end. If cancelled while waiting, it never runs.

        Raises:
            ResourceError: the queue is full.
            GpuError: the GPU has failed or is full, and the node now uses its CPU.
            CancelledByUs: the thread was closed.
        """
        result: T = await self._run_job(_Job(partial(fn, *args), is_urgent=IS_URGENT.get()))
        return result

    async def _run_job(self, job: _Job) -> Any:
        """Runs a job, and switches to the CPU if the GPU fails in it."""
        # Work for a GPU that has failed may still be queued, or follow.
        if (gpu := self._failed_gpu or self.device) != CPU:
            job.call = partial(_watching_gpu, job.call, gpu, is_dropped=bool(self._failed_gpu))
        try:
            return await (self._preempt_for(job) if job.is_urgent else self._submit(job))
        except GpuError as error:
            if self.device != CPU:
                await self._fall_back(error)
            raise

    async def _fall_back(self, error: GpuError) -> None:
        if is_out_of_memory(error):
            advice = "close programs that use the GPU, or lower --memory"
        else:
            advice = "restart it to use the GPU again"
        cause = str(error)  # a log record must not keep the traceback's tensors on the GPU
        logger.warning("%s, so this node computes on the CPU until it restarts: %s", cause, advice)
        self._failed_gpu, self.device, self.devices = self.device, CPU, (CPU,)
        if self.gpu_dropped is not None:
            self.gpu_dropped()
        await self.ensure_fingerprint()

    async def run_for(self, owner: object, fn: Callable[..., T], *args: Any, width: int = 1) -> T:
        """Like `run`, but calls for other owners may run at the same time.

        So `fn` may change only its owner's state. An owner's calls start in order, and each one
        runs beside fewer than `width` others of that owner. If the owner has a `device` that is a
        GPU, its calls run alone: only the first worker uses the GPU.
        """
        if self.workers == 1 or getattr(owner, "device", CPU) != CPU:
            return await self.run(fn, *args)
        result: T = await self._run_job(_Job(partial(fn, *args), owner, width))
        return result

    async def _preempt_for(self, job: _Job) -> Any:
        """Submits an urgent job, once other work has had its turn."""
        if wait_s := self._budget.wait_s(self._now()):
            await asyncio.sleep(wait_s)
        if self._anticipation is not None:
            self._anticipation.cancel()
        self._urgent_callers += 1
        self._is_preempting = True
        try:
            return await self._submit(job)
        finally:
            self._urgent_callers -= 1
            self._charge()
            if not self._urgent_callers:
                self._anticipate()

    def _anticipate(self) -> None:
        """Keeps other work paused for the next urgent job, as far as the budget allows."""
        if self._jobs and not self._budget.wait_s(self._now()):
            self._anticipation = asyncio.get_running_loop().call_later(ANTICIPATION_S, self._resume)
        else:
            self._resume()

    def _charge(self) -> None:
        """Charges the budget for the preemption so far, if it holds anything up."""
        with self._lock:
            if (since := self._uncharged_since) is not None:
                self._uncharged_since = now = self._now()
                if self._jobs:
                    self._budget.spend(since, now)
                    self.preempted_at = now

    def _resume(self) -> None:
        with self._lock:
            self._charge()
            self._is_preempting, self._uncharged_since = False, None
            self._dispatch()

    async def _submit(self, job: _Job) -> Any:
        if self._closed.is_set():
            raise CancelledByUs("the node is shutting down")
        if len(self._queued) >= self._queue_max:
            raise ResourceError("this node's compute queue is full: try again later")
        future = job.future
        self._queued.add(future)
        future.add_done_callback(self._queued.discard)
        with self._lock:
            (self._urgent if job.is_urgent else self._jobs).append(job)
            self._dispatch()
        try:
            result = await asyncio.wrap_future(future)
            report_progress()
            return result
        except asyncio.CancelledError:
            if self._closed.is_set() and future.cancelled():
                raise CancelledByUs("the node is shutting down") from None
            raise

    @property
    def is_wanted(self) -> bool:
        """Whether to return early: another function is queued, or the node pauses or stops.

        For an urgent function, only other urgent ones count, and a pause does not.
        """
        with self._lock:
            is_urgent = any(job.is_started for job in self._urgent)
            queued = len(self._urgent if is_urgent else self._queued)
        return queued > 1 or (self.paused and not is_urgent) or self._closed.is_set()

    async def warm(self) -> None:
        """Imports torch ahead of its first use, which takes a second or more."""
        with suppress(GpuError):  # the CPU is warm then
            await self.ensure_fingerprint()

    async def ensure_fingerprint(self) -> None:
        """Computes the rounding fingerprint of each device, unless it is known."""
        for device in self.devices:
            if not self.fingerprint_of(device) and self.make_runner is None:
                self._fingerprints[device] = await self.run(_fingerprint, device)

    def fingerprint_of(self, device: str) -> str:
        """The fingerprint for results of a device; "" before `ensure_fingerprint`."""
        return self._fingerprints.get(device, "")

    @property
    def fingerprint(self) -> str:
        """The one that this node advertises: a GPU's, so that no audit expects a CPU's bits."""
        return self.fingerprint_of(self.device)

    @fingerprint.setter
    def fingerprint(self, fingerprint: str) -> None:
        self._fingerprints[self.device] = fingerprint

    async def release_gpu_memory(self, device: str) -> None:
        """Gives the memory that no network uses any more back to other programs."""
        with suppress(GpuError):  # a lost GPU has none to give back
            await self.run(_release_gpu_memory, device)

    def refuse_if_paused(self) -> None:
        """Raises ResourceError while this node is paused."""
        if self.paused:
            raise ResourceError("this peer has paused and computes nothing now")

    def close(self) -> None:
        """Ends the workers: waits for the running functions and cancels the waiting ones."""
        with self._lock:
            self._closed.set()
            self._dispatch()
        for pool in self._pools:
            pool.shutdown()

    def rest(self, seconds: float) -> None:
        """Blocks the thread for `seconds`, or until it is closed."""
        self._closed.wait(seconds)

    def _borrow(self, call: Callable[[], None], count: int) -> list[Future[None]]:
        """Has up to `count` other workers make a call as soon as they are idle."""
        jobs = [_Job(call, object()) for _ in range(min(count, self.workers - 1))]
        with self._lock:
            self._jobs[:0] = jobs
            self._dispatch()
        return [job.future for job in jobs]

    def _join(self, job: _Job, others: Sequence[Future[None]]) -> None:
        """Waits for borrowed workers, which may be preempted meanwhile."""
        with self._lock:
            job.joins = others
            if self._urgent:
                self._dispatch()
        wait(others)

    def _may_compute(self) -> bool:
        """Whether jobs that are not urgent may start or continue."""
        return not self._urgent and (not self._is_preempting or self._closed.is_set())

    def _pause(self, job: _Job) -> None:
        self._yield_cpu(job, self._used())
        if not self._may_compute():
            with self._suspended(job):
                pass

    def _yield_cpu(self, job: _Job, thread_s: float) -> None:
        """Rests for other programs, except while a paused node stores its last states."""
        rest_s = self._rest_after(self.threads * (thread_s - job.charged_s))
        job.charged_s = thread_s
        if rest_s > 0 and not self.paused:
            with self._suspended(job):
                self.rest(rest_s)

    @contextmanager
    def _suspended(self, job: _Job) -> Iterator[None]:
        """Lets urgent jobs run during the block, and waits for them at its end."""
        with self._lock:
            job.is_suspended = True
            self._dispatch()
        yield
        with self._lock:
            self._lock.wait_for(self._may_compute)
            job.is_suspended = False

    def _dispatch(self) -> None:
        """Starts the jobs that no earlier one holds back. The caller has the lock."""
        for job in (*self._jobs, *self._urgent) if self._closed.is_set() else ():
            job.future.cancel()  # no effect on a running one
        self._jobs, self._urgent = _not_cancelled(self._jobs), _not_cancelled(self._urgent)
        if self._may_compute():
            self._lock.notify_all()
            self._start_in_order()
        elif self._urgent and not any(job.is_computing for job in (self._urgent[0], *self._jobs)):
            if self._uncharged_since is None:
                self._uncharged_since = self._now()
            self._start(self._urgent[0], 0 if 0 in self._idle else self.workers)

    def _start_in_order(self) -> None:
        widths: dict[int, list[int]] = {}  # of the jobs so far, by owner
        for place, job in enumerate(self._jobs):
            if not self._idle or (job.owner is None and place):
                return
            own = widths.setdefault(id(job.owner), [])
            own.append(job.width)
            if not job.is_started and len(own) <= min(own):
                self._start(job, min(self._idle))
            if job.owner is None:
                return

    def _start(self, job: _Job, worker: int) -> None:
        job.is_started = True
        self._idle.discard(worker)
        self._pools[worker].submit(Context().run, self._work, worker, job)

    def _work(self, worker: int, job: _Job) -> None:
        if not job.is_urgent:
            BORROW.set(self._borrow)
            JOIN.set(partial(self._join, job))
            PAUSE.set(partial(self._pause, job))
        try:
            if job.future.set_running_or_notify_cancel():
                self._compute(job)
        finally:
            with self._lock:
                (self._urgent if job.is_urgent else self._jobs).remove(job)
                if worker < self.workers:
                    self._idle.add(worker)
                self._dispatch()

    def _compute(self, job: _Job) -> None:
        """Runs a function, delivers its result, and only then pauses to limit CPU use."""
        began, used_s, urgent_s = self._now(), 0.0, self._urgent_s
        try:
            self._set_up()
            self._before_computing()
            began, before_s = self._count_busy(1), self._used()
            job.charged_s = before_s
            try:
                result = job.call()
            finally:
                used_s = self._used() - before_s
                self._count_busy(-1)
        except BaseException as error:
            job.future.set_exception(error)
        else:
            job.future.set_result(result)
        if used_s and not job.is_urgent:
            self._yield_cpu(job, before_s + used_s)
        if self._stretch > 1.0:
            rest_s = began + used_s * self._stretch - self._now()
            if job.is_urgent:
                self.rest(max(0.0, rest_s))
                self._urgent_s += used_s * self._stretch
            else:
                self._rest_preemptibly(job, rest_s + self._urgent_s - urgent_s)

    def _rest_preemptibly(self, job: _Job, seconds: float) -> None:
        """Urgent jobs may interrupt this rest. Their time does not count towards it."""
        while seconds > 0:
            until, urgent_s = self._now() + seconds, self._urgent_s
            with self._suspended(job):
                self.rest(seconds)
            seconds = self._urgent_s - urgent_s - max(0.0, self._now() - until)

    def _count_busy(self, change: int) -> float:
        """Notes that a worker begins or ends computing; returns the time."""
        with self._lock:
            now = self._now()
            if self._computing:
                self.busy_s += now - self._busy_since
            self._computing, self._busy_since = self._computing + change, now
        return now

    def _set_up(self) -> None:
        if threading.get_ident() in self._ready:
            return
        if self.device != CPU:
            os.environ.update(GPU_ENVIRONMENT)
        # By default torch's threads spin while they wait for each other. On cores shared with other
        # programs, two threads were up to six times slower than one.
        os.environ.setdefault("OMP_WAIT_POLICY", "PASSIVE")
        keep_memory()
        torch = _import_torch()
        torch.get_num_threads()  # at its first use, torch gives a thread the last number set
        torch.set_num_threads(self.threads)
        torch.set_grad_enabled(True)
        if (device := self.device) != CPU:
            from p2pnet.compute.devices import select

            with blaming(device):
                select(device)
        self._ready.add(threading.get_ident())
        logger.debug(
            "torch %s computes on %s with %d threads", torch.__version__, self.device, self.threads
        )


def _watching_gpu(call: Callable[[], T], gpu: str, *, is_dropped: bool) -> T:
    """Makes a call. If it fails because of the GPU, whatever it raises becomes a GpuError.

    A dropped GPU may never respond again, which says nothing about later errors of the CPU.
    """
    try:
        return call()
    except Exception as error:
        if failure := named_failure(error, gpu) if is_dropped else gpu_failure(error, gpu):
            raise failure from error
        raise


def _not_cancelled(jobs: Sequence[_Job]) -> list[_Job]:
    return [job for job in jobs if job.is_started or not job.future.cancelled()]


def keep_memory() -> None:
    """Lets glibc reuse blocks as large as a layer's gradients, not only small ones.

    By default it returns them to the kernel and requests zeroed pages again in every step
    (measured: 8 % of the CPU of a step of 8 layers of 1024 x 1024).
    """
    set_malloc(_M_MMAP_THRESHOLD, KEPT_BLOCK_BYTES)
    set_malloc(_M_TRIM_THRESHOLD, KEPT_BYTES)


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

    with blaming(device):
        return fingerprint(device)


def _release_gpu_memory(device: str) -> None:
    from p2pnet.compute.devices import release_memory

    with blaming(device):
        release_memory(device)
