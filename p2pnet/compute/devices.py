"""Sets up a GPU, moves tensors to it, and gives it the CPU's random numbers.

Importing this module imports torch.
"""

from __future__ import annotations

import gc
import platform
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np
import psutil
import torch
from torch import Tensor
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.weak import WeakTensorKeyDictionary

from p2pnet.base.units import CUDA, MPS
from p2pnet.compute.gpu_failures import is_out_of_memory as is_out_of_memory
from p2pnet.hops.tensors import Array

CPU_DEVICE = torch.device("cpu")
_UPLOADS: Any = WeakTensorKeyDictionary()  # a node has one GPU
_aten: Any = torch.ops.aten


def is_deterministic(name: str) -> bool:
    """Whether a device can get the same bits when it repeats a step.

    On Apple's GPUs, torch has no deterministic sums by index, which every language model needs.
    """
    return name != MPS


def has_float64(name: str) -> bool:
    """Whether a device can compute in double precision."""
    return name != MPS


def select(name: str) -> None:
    """Makes a GPU this thread's, and deterministic if it can be."""
    device = torch.device(name)
    if device.index is not None:
        torch.accelerator.set_device_index(device.index)
    if device.type == CUDA:
        _cap_allocator(device)
    # With `warn_only`, attention would not be deterministic.
    torch.use_deterministic_algorithms(is_deterministic(name))
    torch.utils.deterministic.fill_uninitialized_memory = False  # type: ignore[attr-defined]
    torch.backends.cudnn.benchmark = False
    torch.backends.cudnn.allow_tf32 = False  # or no CPU could verify it


def _cap_allocator(device: torch.device) -> None:
    """Limits torch to the memory that is free now.

    NVIDIA's driver for Windows would otherwise spill into the main memory, which is much slower,
    instead of raising the error that moves the work to the CPU.
    """
    _, total = torch.cuda.mem_get_info(device)
    usable = free_bytes(str(device)) + torch.cuda.memory_reserved(device)
    torch.cuda.set_per_process_memory_fraction(min(1.0, usable / total), device)


def shares_memory(name: str) -> bool:
    """Whether a GPU uses the main memory, like Apple's, a DGX Spark or a Strix Halo."""
    if torch.device(name).type == CUDA:
        return bool(torch.cuda.get_device_properties(name).is_integrated)
    return name == MPS


def free_bytes(name: str) -> int:
    """The memory that a GPU can still give to this process."""
    module = torch.get_device_module(name)
    if name == MPS:
        return int(module.recommended_max_memory())
    free, total = module.mem_get_info(name)
    if shares_memory(name):  # its driver counts the page cache as used, or some memory twice
        free = psutil.virtual_memory().available
    return int(min(free, total))


def release_memory(name: str) -> None:
    """Returns a GPU's unused memory to its driver. torch would keep it until the process ends."""
    gc.collect()  # dropped networks have reference cycles
    torch.get_device_module(name).empty_cache()


def model_of(name: str) -> str:
    """A GPU's model; for Apple's, whose kernels come with the system, also its version."""
    module = torch.get_device_module(name)
    if hasattr(module, "get_device_name"):
        return str(module.get_device_name(name))
    chip = getattr(torch.backends.mps, "get_name", lambda: "Apple GPU")()
    return f"{chip}, macOS {platform.mac_ver()[0]}"


def copied(array: Array) -> Tensor:
    """A copy of an array of a state, in torch."""
    if array.dtype == np.uint16:  # numpy has no bfloat16
        return torch.from_numpy(array.view(np.int16).copy()).view(torch.bfloat16)
    return torch.from_numpy(np.array(array))


def moved(tensor: Tensor, device: torch.device) -> Tensor:
    """A tensor on a device. One of the host's is uploaded only once, so it must not change."""
    if device == CPU_DEVICE or not tensor.is_cpu:
        return tensor.to(device)
    if tensor not in _UPLOADS:
        _UPLOADS[tensor] = tensor.detach().to(device)
    uploaded: Tensor = _UPLOADS[tensor]
    return uploaded


@contextmanager
def seeded(seed: int, device: torch.device) -> Iterator[None]:
    """Draws dropout masks from a seed, on the CPU, so that all devices can verify each other."""
    with torch.random.fork_rng(devices=[]):
        torch.default_generator.manual_seed(seed)
        if device == CPU_DEVICE:
            yield
            return
        with sdpa_kernel(SDPBackend.MATH), _MasksFromCpu():  # type: ignore[no-untyped-call]
            yield  # fused attention would draw its own


class _MasksFromCpu(TorchDispatchMode):  # type: ignore[no-untyped-call]
    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is _aten.bernoulli_.float:
            return args[0].copy_(_mask(*args))
        if func is _aten.native_dropout.default and args[2]:  # CUDA's fused kernel
            x, kept = args[0], 1 - args[1]
            mask = _mask(x, kept).to(x.device)
            return x * (mask / kept), mask.bool()
        if func is _aten._scaled_dot_product_attention_math_for_mps.default:
            with self:
                return _attention_with_dropout(*args, **(kwargs or {}))
        return func(*args, **(kwargs or {}))


def _attention_with_dropout(
    query: Tensor, key: Tensor, value: Tensor, mask: Tensor | None = None, *rest: Any, **named: Any
) -> Any:
    """Replaces Apple's kernel for attention without gradients, which ignores or refuses dropout."""
    if mask is not None and mask.dtype == torch.bool:
        mask = torch.where(mask, 0.0, -torch.inf)
    math = _aten._scaled_dot_product_attention_math.default
    return math.decompose(query, key, value, mask, *rest, **named)


def _mask(like: Tensor, kept: float = 0.5) -> Tensor:
    return torch.empty_like(like, device=CPU_DEVICE).bernoulli_(kept)
