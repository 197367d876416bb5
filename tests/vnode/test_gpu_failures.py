"""Whatever a failing GPU makes a call raise, the pool moves to the CPU and blames no input."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import closing
from unittest.mock import Mock

import pytest
import torch

from p2pnet.compute import devices, gpu_failures
from p2pnet.compute.gpu_failures import GpuError
from p2pnet.errors import MalformedError
from p2pnet.vnode import executor, fingerprint
from p2pnet.vnode.executor import ComputePool

pytestmark = pytest.mark.runs_on("asyncio")

GPU = "cpu:0"  # it responds like a CPU, but any name other than "cpu" counts as a GPU
LOST = "CUDA error: unspecified launch failure\nCUDA kernel errors might be reported later"


def failing(message: str = LOST) -> Mock:
    return Mock(side_effect=RuntimeError(message))


@pytest.fixture
def pool(monkeypatch: pytest.MonkeyPatch) -> Iterator[ComputePool]:
    monkeypatch.setattr(executor, "GPU_ENVIRONMENT", {})
    monkeypatch.setattr(devices, "select", Mock())
    monkeypatch.setattr(fingerprint, "fingerprint", lambda device: f"of {device}")
    with closing(ComputePool(device=GPU, cpus=2)) as made:
        made.gpu_dropped = Mock()
        yield made


def assert_on_the_cpu(pool: ComputePool) -> None:
    assert (pool.device, pool.devices, pool.fingerprint) == ("cpu", ("cpu",), "of cpu")
    assert isinstance(pool.gpu_dropped, Mock)
    pool.gpu_dropped.assert_called_once()


@pytest.mark.parametrize(
    "message",
    [
        "CUDA error: CUBLAS_STATUS_EXECUTION_FAILED when calling `cublasSgemm`",
        "CUDA driver error: unknown error",
        "CUDA out of memory. Tried to allocate 2.00 MiB",
        "HIP error: an illegal memory access was encountered",
        "cuDNN error: CUDNN_STATUS_INTERNAL_ERROR",
        "miopenStatusUnknownError",
        "Triton Error [CUDA]: unspecified launch failure",
        "GET was unable to find an engine to execute this computation",
        "Invalid buffer size: 20.00 GB",
        "Output channels > 65536 not supported at the MPS device.",
    ],
)
async def test_errors_of_gpus_are_known_by_their_words(pool: ComputePool, message: str) -> None:
    with pytest.raises(GpuError):
        await pool.run(failing(message))
    assert_on_the_cpu(pool)


async def test_the_owner_is_told_the_cause_once(
    pool: ComputePool, caplog: pytest.LogCaptureFixture
) -> None:
    calls = pool.run(failing()), pool.run_for(object(), failing()), pool.run(failing())
    errors = await asyncio.gather(*calls, return_exceptions=True)
    assert [type(error) for error in errors] == [GpuError] * 3
    assert_on_the_cpu(pool)
    assert [message for message in caplog.messages if "CPU" in message] == [
        f"{GPU} has failed (CUDA error: unspecified launch failure), so this node computes on the "
        "CPU until it restarts: restart it to use the GPU again"
    ]


async def test_a_failure_is_found_behind_another_error(pool: ComputePool) -> None:
    def mistranslate() -> None:
        try:
            failing()()
        except RuntimeError:
            raise MalformedError("it cannot take this input") from None

    with pytest.raises(GpuError):
        await pool.run_for(object(), mistranslate)
    assert_on_the_cpu(pool)


async def test_other_errors_count_only_if_the_gpu_no_longer_responds(
    pool: ComputePool, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(RuntimeError, match="must match"):
        await pool.run(torch.add, torch.ones(2), torch.ones(3))
    assert pool.device == GPU
    monkeypatch.setattr(gpu_failures, "_responds", lambda device: False)
    with pytest.raises(GpuError):
        await pool.run(failing("words that nobody knows"))
    assert_on_the_cpu(pool)
    with pytest.raises(RuntimeError, match="must match"):
        await pool.run(torch.add, torch.ones(2), torch.ones(3))
    with pytest.raises(GpuError):  # from a network that has not been unloaded yet
        await pool.run(failing())


async def test_a_gpu_that_is_gone_before_its_first_use(
    pool: ComputePool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(devices, "select", failing("No CUDA GPUs are available"))
    await pool.warm()
    assert_on_the_cpu(pool)


async def test_a_gpu_whose_fingerprint_fails(
    pool: ComputePool, monkeypatch: pytest.MonkeyPatch
) -> None:
    answers = [RuntimeError("cuDNN version incompatibility"), "of cpu"]
    monkeypatch.setattr(fingerprint, "fingerprint", Mock(side_effect=answers))
    await pool.warm()
    assert_on_the_cpu(pool)


async def test_freeing_memory_may_fail_again_and_again(
    pool: ComputePool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(devices, "release_memory", failing("words that nobody knows"))
    for _ in range(2):
        await pool.release_gpu_memory(GPU)
        assert_on_the_cpu(pool)
