"""`ComputePool`: ordering, errors, its bounded queue, shutdown, and lazy imports."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import threading
from collections.abc import Iterator

import pytest

from p2pnet.errors import CancelledByUs, ResourceError
from p2pnet.vnode.executor import ComputePool

pytestmark = pytest.mark.runs_on("asyncio")


@pytest.fixture
def compute() -> Iterator[ComputePool]:
    thread = ComputePool(threads=1, queue_max=3)
    yield thread
    thread.close()


async def test_results_errors_and_order(compute: ComputePool) -> None:
    seen: list[int] = []
    await asyncio.gather(*(compute.run(seen.append, number) for number in range(3)))
    assert seen == [0, 1, 2]
    assert await compute.run(divmod, 7, 2) == (3, 1)
    with pytest.raises(ZeroDivisionError):
        await compute.run(divmod, 1, 0)
    names = {await compute.run(lambda: threading.current_thread().name) for _ in range(3)}
    assert len(names) == 1
    assert names != {threading.current_thread().name}


async def test_torch_is_set_up_in_the_thread() -> None:
    def settings() -> tuple[int, bool]:
        import torch

        return torch.get_num_threads(), torch.is_grad_enabled()

    for threads in (1, 2):
        compute = ComputePool(threads)
        await compute.warm()
        assert await compute.run(settings) == (threads, True)
        compute.close()


async def test_the_queue_is_bounded(compute: ComputePool) -> None:
    gate = threading.Event()
    waiting = [asyncio.ensure_future(compute.run(gate.wait, 10)) for _ in range(3)]
    await asyncio.sleep(0)  # lets them enqueue
    with pytest.raises(ResourceError, match="try again later"):
        await compute.run(print)
    gate.set()
    assert await asyncio.gather(*waiting) == [True] * 3
    assert await compute.run(divmod, 7, 2) == (3, 1)  # there is room again


async def test_cancelled_queued_work_never_runs(compute: ComputePool) -> None:
    gate, ran = threading.Event(), threading.Event()
    first = asyncio.ensure_future(compute.run(gate.wait, 10))
    second = asyncio.ensure_future(compute.run(ran.set))
    await asyncio.sleep(0)
    second.cancel()
    with pytest.raises(asyncio.CancelledError):
        await second
    gate.set()
    await first
    await compute.warm()
    assert not ran.is_set()


async def test_close_cancels_queued_work() -> None:
    compute = ComputePool()
    gate, begun, ran = threading.Event(), threading.Event(), threading.Event()

    def busy() -> str:
        begun.set()
        gate.wait(10)
        return "done"

    first = asyncio.ensure_future(compute.run(busy))
    second = asyncio.ensure_future(compute.run(ran.set))
    await asyncio.to_thread(begun.wait, 10)
    closing = asyncio.create_task(asyncio.to_thread(compute.close))
    with pytest.raises(CancelledByUs):
        await asyncio.wait_for(second, 10)
    gate.set()
    assert await asyncio.wait_for(first, 10) == "done"
    await asyncio.wait_for(closing, 10)
    assert not ran.is_set()
    with pytest.raises(CancelledByUs):
        await compute.run(print)


@pytest.mark.more
def test_torch_is_imported_lazily() -> None:
    """torch is imported only when needed, and its compiler (2.4 s of CPU, 72 MiB) never."""
    code = """
import sys
import p2pnet.storage.blob_store, p2pnet.vnode.executor
import p2pnet.vnode.training.stage_runner, p2pnet.vnode.training.step
assert "torch" not in sys.modules
import torch
from p2pnet.vnode.training.component import Component
config = {"in_features": 2, "out_features": 2}
component = Component("v", "Linear", config, seed=0, optimizer="Adam")
component.forward(0, [torch.ones(1, 2)])
component.apply(component.backward(0, [torch.ones(1, 2)])[1])
assert "torch._dynamo" not in sys.modules
"""
    subprocess.run([sys.executable, "-c", code], check=True, timeout=120)


async def test_running_function_sees_that_another_is_queued(compute: ComputePool) -> None:
    assert not await compute.run(lambda: compute.is_wanted)
    asked = threading.Event()
    first = asyncio.ensure_future(compute.run(lambda: asked.wait(30) and compute.is_wanted))
    second = asyncio.ensure_future(compute.run(lambda: compute.is_wanted))
    await asyncio.sleep(0)
    asked.set()
    assert (await first, await second) == (True, False)
