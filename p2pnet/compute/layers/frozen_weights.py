"""Loads frozen weights, which may be quantized, without first initializing the module."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.overrides import TorchFunctionMode

from p2pnet.compute.layers.layer_types import load_quantized
from p2pnet.compute.quantization import quantized_parts
from p2pnet.compute.state import BUFFER, PARAM, Expected, check_state
from p2pnet.compute.weights.disk_state import DiskState
from p2pnet.hops.tensors import Array


class _Unfilled(TorchFunctionMode):
    """Skips weight initialization, which takes torch seconds to set up on the meta device."""

    def __torch_function__(
        self, func: Any, types: Any, args: Any = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        if getattr(func, "__module__", "") == nn.init.__name__:
            return args[0] if args else (kwargs or {})["tensor"]
        return func(*args, **(kwargs or {}))


@contextmanager
def unfilled() -> Iterator[None]:
    """Creates modules on the meta device, without memory for their parameters."""
    with torch.device("meta"), _Unfilled():
        yield


def load_frozen(
    module: nn.Module,
    tensors: Mapping[str, Array],
    expected: Mapping[str, Expected],
    device: torch.device,
    kernels: bool,
    exact: bool,
    on_disk: DiskState | None = None,
) -> nn.Module:
    """Loads the weights; returns the module, or an equivalent one with quantized layers.

    Args:
        expected: the dtype and shape of each weight when it is not quantized.
        kernels: whether compiled CPU kernels may be used instead of torch.
        exact: the module must be able to pass gradients.
        on_disk: the state that has `tensors`, if its quantized ones are to stay there.

    Raises:
        MalformedError: a wrong name, shape or dtype; nothing has changed.
    """
    quantized = {
        name: parts
        for name, wanted in expected.items()
        if (parts := quantized_parts(name, tensors, wanted.shape))
    }
    taken = {f"{name}:{suffix}" for name, parts in quantized.items() for suffix in parts}
    rest = {name: array for name, array in tensors.items() if name not in taken}
    check_state(rest, {name: expected[name] for name in expected if name not in quantized})
    if quantized:
        module = load_quantized(module, quantized, rest, device, kernels, exact, on_disk)
    for name, array in rest.items():
        path, _, last = name.removeprefix(PARAM).removeprefix(BUFFER).rpartition(".")
        tensor = torch.from_numpy(np.array(array)).to(device)
        if name.startswith(PARAM):
            tensor = nn.Parameter(tensor, requires_grad=False)
        setattr(module.get_submodule(path), last, tensor)
    return module
