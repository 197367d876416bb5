"""Launches never wait for a helper to start, and use fewer threads while the CPUs are busy."""

import threading
from collections import Counter
from collections.abc import Callable
from queue import SimpleQueue

import numpy as np
import pytest

from p2pnet.compute.backends.cpu.kernels import threads
from p2pnet.compute.backends.cpu.kernels.codegen import I64, Code, compiled
from p2pnet.compute.backends.cpu.kernels.launch import Plan
from p2pnet.compute.backends.cpu.kernels.matmul import PlainProduct
from p2pnet.compute.backends.cpu.kernels.threads import ThreadGovernor, on_cores, share

LAUNCH_S = 0.005


def launches(governor: ThreadGovernor, cores: int, free: int, seconds: float) -> Counter[int]:
    """Counts launches by their threads; with more than `free`, the caller stalls half the time."""
    counts = Counter[int]()
    for _ in range(round(seconds / LAUNCH_S)):
        used = governor.threads(cores)
        governor.record(used, LAUNCH_S, LAUNCH_S / (2 if used > free else 1))
        counts[used] += 1
    return counts


@pytest.mark.parametrize(("cores", "free", "wanted"), [(2, 1, 1), (2, 0, 1), (3, 1, 1), (16, 5, 4)])
def test_threads_give_way_to_load_and_return_after_it(cores: int, free: int, wanted: int) -> None:
    governor = ThreadGovernor()
    assert set(launches(governor, cores, cores, 1)) == {cores}
    loaded = launches(governor, cores, free, 500 * threads.MEASURE_WINDOW_S)
    assert loaded[wanted] > 0.94 * loaded.total()
    launches(governor, cores, cores, threads.THREADS_RETRY_MAX_S + 8 * threads.MEASURE_WINDOW_S)
    assert set(launches(governor, cores, cores, 1)) == {cores}


def test_only_the_thread_that_was_offered_cores_gets_helpers(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(threads, "_governor", ThreadGovernor())
    sizes: list[int] = []

    def prepare(size: int) -> Callable[[], None]:
        sizes.append(size)
        return lambda: None

    with on_cores(3):
        share(prepare)
        training = threading.Thread(target=share, args=(prepare,))
        training.start()
        training.join()
    share(prepare)
    assert sizes == [3, 1, 1]


def test_a_launch_finishes_without_helpers_and_late_ones_do_nothing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    late = SimpleQueue[Callable[[], None]]()
    monkeypatch.setattr(threads, "_calls", late)
    monkeypatch.setattr(threads, "_helpers", [threading.Thread()] * 3)  # they never run
    monkeypatch.setattr(threads, "_governor", ThreadGovernor())
    found = np.zeros((4, 512), np.float32)
    plan = PlainProduct(np.ones((512, 512), np.float32)).plan(found, np.ones_like(found))
    with on_cores(4):
        plan()
        plan()
    assert (found == 512).all()
    assert late.qsize() == 3  # no backlog grows
    found[...] = 0
    late.get()()
    assert not found.any()


def test_a_thread_goes_on_after_sleeping() -> None:
    """In a launch, threads sleep only on a busy machine."""

    def sleep_and_count(code: Code) -> None:
        code.sleep()
        code.arrays(I64)[0].count()

    counter = np.zeros(1, np.int64)
    Plan(((compiled(sleep_and_count), [counter]),))()
    assert counter[0] == 1


def test_a_call_of_a_missing_function_does_not_compile() -> None:
    with pytest.raises(OSError, match="calls no_such_function"):
        compiled(lambda code: code.call("no_such_function", None))
