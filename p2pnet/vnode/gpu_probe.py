"""A program that tests a GPU, and prints its `Device` or a `Diagnosis` as JSON.

    python -m p2pnet.vnode.gpu_probe cuda:0

A starting node runs it as a subprocess, because torch is large and a driver may hang or crash.
"""

from __future__ import annotations

import json
import sys
import warnings
from dataclasses import asdict
from typing import Any

import torch
from torch import Tensor

from p2pnet.base.units import CPU, MPS
from p2pnet.compute import devices
from p2pnet.errors import P2PNetError
from p2pnet.graph.packed import POSITIONS
from p2pnet.graph.settings import TARGET
from p2pnet.node.gpu_diagnosis import Diagnosis, TorchBuild, why_no_cards, why_unusable
from p2pnet.node.measure_flops import SECONDS, best_gflops
from p2pnet.vnode.fingerprint import fingerprint
from p2pnet.vnode.training.component import Component

SIZE = 4096  # of the matrices whose product is timed
MEMORY_SHARE = 0.9  # of what is free; the rest is for the driver, and for fragmentation
SCRATCH_BYTES = 512 << 20  # the least that is left over, for blocks of dequantized weights
ERROR_MAX = 1e-3  # relative, as when hosts verify each other
_TOKENS = torch.arange(48)[None] * 7 % 32
# A small language model: each layer's type and config, and its input besides the activations.
_LAYERS: tuple[tuple[str, dict[str, object], str], ...] = (
    ("Embedding", {"num_embeddings": 32, "embedding_dim": 64}, ""),
    ("MultiheadAttention", {"embed_dim": 64, "num_heads": 2, "causal": True}, POSITIONS),
    ("MultiheadAttention", {"embed_dim": 64, "num_heads": 2, "dropout": 0.1}, POSITIONS),
    ("RMSNorm", {"normalized_shape": 64}, ""),
    ("Linear", {"in_features": 64, "out_features": 32}, TARGET),
)


def probe(name: str, seconds: float = SECONDS) -> dict[str, Any]:
    """Tests and measures a GPU. If it cannot be used, the result has an `error`."""
    device = torch.device(name)
    if diagnosis := _why_missing(device):
        return asdict(diagnosis)
    try:
        devices.select(name)
        free = devices.free_bytes(name)
        if why := self_test(name):
            return _unusable(device, why)
        matrix = torch.full((SIZE, SIZE), 0.5, device=device)

        def multiply() -> None:
            torch.matmul(matrix, matrix)
            torch.accelerator.synchronize()

        gflops = best_gflops(multiply, SIZE, seconds)
    except (RuntimeError, P2PNetError) as error:  # in use, too old for this torch, ...
        return _unusable(device, str(error.__context__ or error).partition("\n")[0])
    return {
        "title": f"{name} {devices.model_of(name)}",
        "memory_bytes": max(0, min(int(MEMORY_SHARE * free), free - SCRATCH_BYTES)),
        "gflops": gflops,
        "shares_memory": devices.shares_memory(name),
    }


def _unusable(device: torch.device, why: str) -> dict[str, Any]:
    return asdict(why_unusable(_torch_build(), str(device), device.index or 0, why))


def _torch_build() -> TorchBuild:
    return TorchBuild(torch.__version__, torch.version.cuda or "", bool(torch.version.hip))


def _why_missing(device: torch.device) -> Diagnosis | None:
    with warnings.catch_warnings(record=True, action="always") as warned:
        is_available = torch.accelerator.is_available()  # it only warns of the cause
    if not is_available and device.type == MPS:
        return Diagnosis(f"this torch ({torch.__version__}) finds no Apple GPU")
    if not is_available:
        warning = str(warned[0].message).partition(". ")[0][:200] if warned else ""
        return why_no_cards(_torch_build(), warning, device.index or 0)
    kind = getattr(torch.accelerator.current_accelerator(), "type", "")
    count = torch.accelerator.device_count()
    if kind != device.type or (device.index or 0) >= count:
        there = kind if count == 1 else f"{kind}:0 to {kind}:{count - 1}"
        return Diagnosis(f"this machine has no {device}, only {there}")
    return None


def self_test(device: str) -> str:
    """Why others could not verify a device's training; "" if they can."""
    try:
        fingerprint(device)  # all verified work needs it, and it needs cuDNN
    except RuntimeError as failure:
        return str(failure).partition("\n")[0]
    wanted, found, again = map(_gradients, (CPU, device, device))
    for gradients in (found, again):
        if not (error := float((gradients - wanted).norm() / wanted.norm())) <= ERROR_MAX:
            return f"its gradients are {error:.1%} away from the CPU's"
    if devices.is_deterministic(device) and not torch.equal(found, again):
        return "it gets other bits when it repeats a step"
    return ""


def _gradients(device: str) -> Tensor:
    extras = {"": [], POSITIONS: [torch.arange(48)[None] % 24], TARGET: [_TOKENS.roll(-1)]}
    x, components, found = _TOKENS, [], []
    for type, config, extra in _LAYERS:
        components.append(Component(type, type, config, seed=0, device=device, packed=True))
        x, _ = components[-1].forward(0, [x, *extras[extra]], extra=extra)
    gradient: Any = torch.ones_like(x)
    for component in reversed(components):
        (gradient, *_), params = component.backward(0, [gradient])
        found += [each.flatten() for each in params]
    return torch.cat(found).cpu()


if __name__ == "__main__":
    sys.stdout.write(json.dumps(probe(sys.argv[1])) + "\n")
