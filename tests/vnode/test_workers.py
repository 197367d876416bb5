"""Several compute workers: what overlaps, what keeps its order, and borrowing idle workers."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from contextlib import closing
from types import SimpleNamespace

import pytest

from p2pnet.compute.parallel import in_parallel
from p2pnet.errors import CancelledByUs
from p2pnet.vnode.executor import ComputePool

pytestmark = pytest.mark.runs_on("asyncio")

DEADLINE_S = 60.0  # only reached by a bug


@pytest.fixture
def compute() -> Iterator[ComputePool]:
    with closing(ComputePool(cpus=3)) as made:
        yield made


@pytest.mark.parametrize(
    ("threads", "cpus", "device", "cores", "workers"),
    [
        (1, None, "cpu", 1, 1),
        (1, 0.5, "cpu", 1, 1),
        (1, 2.9, "cpu", 2, 2),
        (2, 5.0, "cpu", 5, 2),
        (1, 8.0, "cuda:0", 8, 8),
    ],
)
def test_workers_fit_into_the_cpus(
    threads: int, cpus: float | None, device: str, cores: int, workers: int
) -> None:
    compute = ComputePool(threads, cpus=cpus, device=device)
    assert (compute.cores, compute.workers) == (cores, workers)


async def test_only_the_first_worker_computes_on_a_gpu(compute: ComputePool) -> None:
    def worker() -> str:
        return threading.current_thread().name

    owners = [SimpleNamespace(device="cuda:0") for _ in range(3)]
    found = await asyncio.gather(*(compute.run_for(owner, worker) for owner in owners))
    assert set(found) == {await compute.run(worker)}


async def test_owners_overlap_and_each_worker_has_one_thread(compute: ComputePool) -> None:
    barrier = threading.Barrier(3, timeout=DEADLINE_S)

    def meet() -> int:
        import torch

        barrier.wait()
        return torch.get_num_threads()

    assert await asyncio.gather(*(compute.run_for(owner, meet) for owner in "abc")) == [1] * 3
    assert await asyncio.gather(*(compute.run_for("a", meet, width=3) for _ in "abc")) == [1] * 3


async def test_calls_wait_for_their_owner_and_for_those_that_run_alone(
    compute: ComputePool,
) -> None:
    gate, seen = threading.Event(), list[str]()
    calls = [
        compute.run_for("a", lambda: gate.wait(DEADLINE_S) and seen.append("first"), width=2),
        compute.run_for("a", seen.append, "same owner"),
        compute.run_for("b", seen.append, "other owner"),
        compute.run(seen.append, "alone"),
        compute.run_for("c", seen.append, "later"),
    ]
    tasks = [*map(asyncio.ensure_future, calls)]
    await tasks[2]
    gate.set()
    await asyncio.gather(*tasks)
    assert seen == ["other owner", "first", "same owner", "alone", "later"]


async def test_busy_time_counts_overlapping_work_once() -> None:
    now = [0.0]
    barrier = threading.Barrier(2, lambda: now.__setitem__(0, 5.0), DEADLINE_S)
    with closing(ComputePool(cpus=2, now=lambda: now[0])) as compute:
        await asyncio.gather(*(compute.run_for(owner, barrier.wait) for owner in "ab"))
    assert compute.busy_s == 5.0


async def test_idle_workers_are_borrowed_and_the_earliest_error_wins(
    compute: ComputePool,
) -> None:
    barrier = threading.Barrier(3, timeout=DEADLINE_S)

    def share(number: int) -> int:
        barrier.wait()
        return {1: 6, 2: 3, 3: 2}[number]

    assert await compute.run(in_parallel, share, [1, 2, 3] * 2, 3) == [6, 3, 2] * 2
    with pytest.raises(KeyError, match="7"):
        await compute.run(in_parallel, share, [1, 7, 8], 3)


async def test_borrowing_never_waits_for_busy_workers(compute: ComputePool) -> None:
    gate = threading.Event()
    busy = asyncio.gather(*(compute.run_for(owner, gate.wait, DEADLINE_S) for owner in "ab"))
    await asyncio.sleep(0)
    assert await compute.run_for("c", in_parallel, abs, [-1, -2, -3], 3) == [1, 2, 3]
    gate.set()
    assert await busy == [True, True]


async def test_close_waits_for_all_workers_and_cancels_the_rest(compute: ComputePool) -> None:
    begun, gate = threading.Barrier(4, timeout=DEADLINE_S), threading.Event()

    def work() -> bool:
        begun.wait()
        return gate.wait(DEADLINE_S)

    *running, waiting = (asyncio.ensure_future(compute.run_for(owner, work)) for owner in "abcd")
    await asyncio.to_thread(begun.wait)
    closed = asyncio.create_task(asyncio.to_thread(compute.close))
    with pytest.raises(CancelledByUs):
        await waiting
    gate.set()
    assert await asyncio.gather(*running, closed) == [True, True, True, None]
