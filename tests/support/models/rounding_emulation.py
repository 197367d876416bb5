"""Emulates machines that round differently, in one process."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import TYPE_CHECKING, Any

import torch
import torch.nn.functional as F
from torch import Tensor

if TYPE_CHECKING:
    from memory_swarm import MemorySwarm


class _Coarse(torch.autograd.Function):
    """A float32 matmul as CPUs with bfloat16 units may compute it."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, weight: Tensor) -> Tensor:
        ctx.save_for_backward(x, weight)
        return _half(x) @ _half(weight).T

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor, Tensor]:  # type: ignore[override]
        x, weight = ctx.saved_tensors
        rows = _half(gradient).reshape(-1, gradient.shape[-1])
        return _half(gradient) @ _half(weight), rows.T @ _half(x).reshape(-1, x.shape[-1])


def _half(tensor: Tensor) -> Tensor:
    return tensor.bfloat16().float()


def _coarse(x: Tensor, weight: Tensor, bias: Tensor | None = None) -> Tensor:
    product: Tensor = _Coarse.apply(x, weight)  # type: ignore[no-untyped-call]
    return product if bias is None else product + bias


def _exact(x: Tensor, weight: Tensor, bias: Tensor | None = None) -> Tensor:
    product = x.double() @ weight.double().T
    return (product if bias is None else product + bias.double()).float()


def _twice(x: Tensor, weight: Tensor, bias: Tensor | None = None) -> Tensor:
    product = (x.double() @ weight.double().T).float()
    return product if bias is None else product + bias


@contextmanager
def _linear(function: Callable[..., Tensor]) -> Iterator[None]:
    usual, F.linear = F.linear, function
    try:
        yield
    finally:
        F.linear = usual


@contextmanager
def _without_onednn() -> Iterator[None]:
    torch.backends.mkldnn.enabled = False  # type: ignore[assignment]
    try:
        yield
    finally:
        torch.backends.mkldnn.enabled = True  # type: ignore[assignment]


MACHINES: Mapping[str, Callable[[], AbstractContextManager[None]]] = {
    "usual": nullcontext,
    "exact": lambda: _linear(_exact),  # rounds only once, so even small networks differ
    "twice": lambda: _linear(_twice),
    "no oneDNN": _without_onednn,
    "bfloat16": lambda: _linear(_coarse),
}


async def emulate_rounding(swarm: MemorySwarm, **machines: str) -> None:
    """Makes the named nodes round like the given machines, and computes all fingerprints."""
    for name, machine in machines.items():
        swarm[name].host.compute.within = MACHINES[machine]  # type: ignore[attr-defined]
    for node in swarm.nodes.values():
        await node.host.compute.ensure_fingerprint()
    kinds = {node.host.compute.fingerprint for node in swarm.nodes.values()}
    assert len(kinds) == 1 + len(machines)
