"""The layer types of language models, and the loading of quantized layers."""

from __future__ import annotations

import numpy as np
import torch
from torch import nn

from p2pnet.compute.layers.feedforward import Experts, GatedMLP, Router
from p2pnet.compute.layers.fusion import Fusable
from p2pnet.compute.layers.gated_delta_net import GatedDeltaNet
from p2pnet.compute.layers.modules import Embedding
from p2pnet.compute.layers.rotary_attention import RotaryAttention
from p2pnet.compute.layers.shared_kv import KVProjection, SharedKVAttention
from p2pnet.compute.layers.short_conv import ShortConv
from p2pnet.compute.quantization import dequantize
from p2pnet.compute.state import PARAM
from p2pnet.compute.weights import quantized_kernels
from p2pnet.compute.weights.disk_state import DiskState
from p2pnet.compute.weights.quantized import QuantizedEmbedding, QuantizedLinear
from p2pnet.compute.weights.quantized_kernels import KernelEmbedding, KernelLinear
from p2pnet.compute.weights.streamed import StreamedEmbedding, StreamedLinear, StreamedRows
from p2pnet.hops.tensors import Array

_TYPES = (
    RotaryAttention, KVProjection, SharedKVAttention, GatedDeltaNet, ShortConv, GatedMLP, Router,
    Experts,
)  # fmt: skip
LAYER_TYPES = {kind.__name__: kind for kind in _TYPES}


def load_quantized(
    module: nn.Module,
    quantized: dict[str, dict[str, Array]],
    rest: dict[str, Array],
    device: torch.device,
    kernels: bool,
    exact: bool,
    on_disk: DiskState | None = None,
) -> nn.Module:
    """Replaces the layers that have quantized weights; returns the module to use.

    Args:
        quantized: each quantized parameter's tensors, by suffix.
        rest: the state's other tensors. The caller loads those that are left in it.
        kernels: whether compiled CPU kernels may be used instead of torch.
        exact: the layers must be able to pass gradients. One that cannot has a false
            attribute `is_exact`.
        on_disk: the state that has these tensors, if they are to stay there.
    """
    kernels = kernels and quantized_kernels.has_kernels()
    if kernels and on_disk is None:
        _fuse(module, quantized, rest, exact)
    for name, parts in quantized.items():
        path, _, last = name.removeprefix(PARAM).rpartition(".")
        if last != "weight":
            rest[name] = dequantize({suffix: np.asarray(part) for suffix, part in parts.items()})
            continue
        layer: nn.Module
        bias = rest.pop(f"{name.removesuffix(last)}bias", None)
        is_embedding = isinstance(module.get_submodule(path), Embedding)
        if on_disk is not None:
            if is_embedding:
                layer = StreamedEmbedding(parts, None, device)
            elif on_disk.layer is None:
                layer = StreamedRows(parts, bias, device)
            else:
                layer = StreamedLinear(parts, bias, device, kernels, on_disk.window, on_disk.layer)
        elif is_embedding:
            layer = KernelEmbedding(parts) if kernels else QuantizedEmbedding(parts, device)
        elif kernels:  # only a top-level Linear can be the LM head
            layer = KernelLinear(parts, bias, scores=not path, exact=exact)
        else:
            layer = QuantizedLinear(parts, bias, device)
        if path:
            module.set_submodule(path, layer)
        else:
            module = layer
    return module


def _fuse(
    root: nn.Module, quantized: dict[str, dict[str, Array]], rest: dict[str, Array], exact: bool
) -> None:
    """Fuses the quantized linear layers that share an input, and removes their tensors."""
    for path, module in list(root.named_modules()):
        if not isinstance(module, Fusable):
            continue
        layers = [f"{PARAM}{path}{'.' * bool(path)}{name}" for name in module.beside]
        weights = [quantized.get(f"{layer}.weight", {}) for layer in layers]
        if len({tuple(parts) for parts in weights}) > 1 or not weights[0]:
            continue
        biases = [rest.pop(f"{layer}.bias") for layer in layers if f"{layer}.bias" in rest]
        fused = {key: np.concatenate([parts[key] for parts in weights]) for key in weights[0]}
        module.joined = KernelLinear(fused, np.concatenate(biases) if biases else None, exact=exact)
        for layer, name in zip(layers, module.beside, strict=True):
            del quantized[f"{layer}.weight"]
            delattr(module, name)
