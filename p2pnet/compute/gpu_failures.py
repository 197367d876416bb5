"""Tells a GPU's own failures from errors that its inputs have caused.

After a sleep or a driver's reset, all CUDA calls fail until the process restarts. The error appears
in whichever call comes next, so its place says nothing about its cause.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager

from p2pnet.base.units import CPU
from p2pnet.errors import ResourceError

# How torch and Triton begin the errors of a driver or of a GPU's libraries.
_OF_A_GPU = re.compile(
    r"(CUDA|HIP|cuDNN|cuBLAS|cuFFT|cusolver|MIOpen)( driver| Frontend)? [Ee]rror"
    r"|(CUDNN|CUBLAS|HIPBLAS)_|miopenStatus|Triton Error|Invalid buffer size"
    r"|(GET|FIND) was unable to find an engine|Unable to find a valid cuDNN"
    r"|.*\bMPS"  # Apple's GPUs have limits that others lack
)


class GpuError(ResourceError):
    """This node's GPU has failed, through no fault of the data. A CPU can repeat the work."""


def is_out_of_memory(error: BaseException | None) -> bool:
    """Whether a GPU's memory has run out, according to an error or its causes."""
    # Only CUDA's allocator has an exception type for it.
    return any(
        isinstance(each, RuntimeError) and text in str(each)
        for each in _with_causes(error)
        for text in ("out of memory", "_STATUS_ALLOC_FAILED")
    )


def named_failure(error: BaseException, gpu: str) -> GpuError | None:
    """The failure of a GPU that an error or one of its causes names, or None."""
    if is_out_of_memory(error):
        return GpuError(f"{gpu} has run out of memory")
    for each in _with_causes(error):
        if isinstance(each, GpuError):
            return GpuError(str(each))
        if isinstance(each, RuntimeError) and _OF_A_GPU.match(str(each)):
            return _failure(gpu, each)
    return None


def gpu_failure(error: BaseException, device: str) -> GpuError | None:
    """The failure of a GPU that is behind an error, or None. Call it in a compute worker.

    An error in unknown words counts if the device then fails a trivial computation.
    """
    if device == CPU:
        return None
    if failure := named_failure(error, device):
        return failure
    return None if _responds(device) else _failure(device, error)


@contextmanager
def blaming(device: str) -> Iterator[None]:
    """For work that has no inputs: on a GPU, each of torch's errors becomes a GpuError."""
    try:
        yield
    except RuntimeError as error:
        if device == CPU:
            raise
        raise named_failure(error, device) or _failure(device, error) from error


def _failure(gpu: str, error: BaseException) -> GpuError:
    cause = str(error).strip().partition("\n")[0][:120] or type(error).__name__
    return GpuError(f"{gpu} has failed ({cause})")


def _responds(device: str) -> bool:
    import torch

    try:
        return bool(torch.ones(1, device=device).add(1).item() == 2)
    except Exception:  # whatever a lost driver makes torch raise
        return False


def _with_causes(error: BaseException | None) -> Iterator[BaseException]:
    """An error, and those during whose handling it was raised."""
    while error is not None:
        yield error
        error = error.__context__
