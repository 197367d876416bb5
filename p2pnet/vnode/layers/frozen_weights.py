"""Weights that are never trained: a module gets them as they are stored, often packed."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.overrides import TorchFunctionMode

from p2pnet.features.language.layers.quantized import QuantizedEmbedding, QuantizedLinear
from p2pnet.features.language.layers.quantized_kernels import KernelEmbedding, KernelLinear
from p2pnet.hops.tensors import Array
from p2pnet.vnode.layers.lora import Fusable
from p2pnet.vnode.layers.modules import Embedding
from p2pnet.vnode.quantization import quantized_parts, unpack
from p2pnet.vnode.state import BUFFER, PARAM, Expected, check_state


class _Unfilled(TorchFunctionMode):
    """Skips the initial values of modules: on "meta", torch takes seconds to prepare for them."""

    def __torch_function__(
        self, func: Any, types: Any, args: Any = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        if getattr(func, "__module__", "") == nn.init.__name__:
            return args[0] if args else (kwargs or {})["tensor"]
        return func(*args, **(kwargs or {}))


@contextmanager
def unfilled() -> Iterator[None]:
    """Modules made within have no memory for their parameters yet."""
    with torch.device("meta"), _Unfilled():
        yield


def filled(
    module: nn.Module,
    tensors: Mapping[str, Array],
    expected: Mapping[str, Expected],
    device: torch.device,
    kernels: Callable[[], bool],
) -> nn.Module:
    """The module with these weights, or another one that computes the same with packed ones.

    `expected`: the weights' names and forms, if not packed. `kernels`: whether
    `p2pnet.features.language.kernels` multiply with packed weights, rather than torch; asked only
    if there are some.

    Raises:
        MalformedError: a wrong name, shape or dtype; nothing has changed.
    """
    packed = {
        name: parts
        for name, form in expected.items()
        if (parts := quantized_parts(name, tensors, form.shape))
    }
    taken = {f"{name}:{suffix}" for name, parts in packed.items() for suffix in parts}
    whole = {name: array for name, array in tensors.items() if name not in taken}
    check_state(whole, {name: it for name, it in expected.items() if name not in packed})
    use_kernels = bool(packed) and kernels()
    if use_kernels:
        _join(module, packed, whole)
    for name, parts in packed.items():
        path, _, last = name.removeprefix(PARAM).rpartition(".")
        if last == "weight":
            on = None if use_kernels else device
            layer = _packed(module.get_submodule(path), path, parts, whole, on)
            module = _with(module, path, layer)
        else:
            whole[name] = unpack(parts)
    for name, array in whole.items():
        path, _, last = name.removeprefix(PARAM).removeprefix(BUFFER).rpartition(".")
        here = torch.from_numpy(np.array(array)).to(device)
        if name.startswith(PARAM):
            here = nn.Parameter(here, requires_grad=False)
        setattr(module.get_submodule(path), last, here)
    return module


def _join(
    whole_module: nn.Module, packed: dict[str, dict[str, Array]], whole: dict[str, Array]
) -> None:
    """Makes one packed layer of those that take the same input."""
    for path, module in list(whole_module.named_modules()):
        if not isinstance(module, Fusable):
            continue
        layers = [f"{PARAM}{path}{'.' * bool(path)}{name}" for name in module.beside]
        each = [packed.get(f"{layer}.weight", {}) for layer in layers]
        if len({tuple(parts) for parts in each}) > 1 or not each[0]:
            continue
        biases = [whole.pop(f"{layer}.bias") for layer in layers if f"{layer}.bias" in whole]
        bias = np.concatenate(biases) if biases else None
        parts = {suffix: np.concatenate([it[suffix] for it in each]) for suffix in each[0]}
        module.joined = KernelLinear(parts, bias)
        for layer, name in zip(layers, module.beside, strict=True):
            del packed[f"{layer}.weight"]
            delattr(module, name)


def _packed(
    layer: nn.Module,
    path: str,
    parts: Mapping[str, Array],
    whole: dict[str, Array],
    device: torch.device | None,
) -> nn.Module:
    """What computes like the layer, with a packed weight; its bias is taken from `whole`.

    `device`: where torch computes it; None: the kernels do.
    """
    if isinstance(layer, Embedding):
        return KernelEmbedding(parts) if device is None else QuantizedEmbedding(parts, device)
    bias = whole.pop(f"{PARAM}{path}{'.' * bool(path)}bias", None)
    if device is not None:
        return QuantizedLinear(parts, bias, device)
    taken = None if bias is None else np.array(bias)
    return KernelLinear(parts, taken, scores=not path)  # a part of a layer gives none


def _with(module: nn.Module, path: str, layer: nn.Module) -> nn.Module:
    """The module with this layer at the path; the layer itself if it is the whole module."""
    if not path:
        return layer
    parent, _, last = path.rpartition(".")
    setattr(module.get_submodule(parent), last, layer)
    return module
