"""Causal attention over a ragged batch, on float16 tensors of shape [tokens, heads, values].

torch's kernels take all samples in one launch, and never hold the scores. Which of them works
depends on the card, the system, torch's version and the layer, so `fastest_kernel` tries them.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import cache
from itertools import accumulate
from typing import Any, NamedTuple

import torch
from torch import Tensor

from p2pnet.compute.batch import Batch
from p2pnet.compute.devices import is_out_of_memory
from p2pnet.compute.operations.packed_attention import attend

logger = logging.getLogger(__name__)

# Takes a batch, the queries, keys and values, the window, the scale and the sinks. Differentiable.
AttentionKernel = Callable[[Batch, Tensor, Tensor, Tensor, int, float, Tensor | None], Tensor]

_ATTENTION_ERROR_MAX = 0.01  # in the test of a kernel; float16 rounds by up to 0.0005
_aten: Any = torch.ops.aten


class Heads(NamedTuple):
    """What decides whether a kernel can compute a layer."""

    size: int
    group: int  # query heads per KV head
    has_window: bool
    has_sinks: bool


def flash_attention(
    batch: Batch,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    window: int,
    scale: float,
    sinks: Tensor | None,
) -> Tensor:
    """FlashAttention-2 (Dao, 2023): from the RTX 30 on, and not on Windows. Sinks stay frozen."""
    found: Tensor = _Flash.apply(batch, query, key, value, window, scale, sinks)  # type: ignore[no-untyped-call]
    return found


class _Flash(torch.autograd.Function):
    """The backward pass gets the softmax from its logarithmic sum, which can include a sink."""

    @staticmethod
    def forward(
        ctx: Any,
        batch: Batch,
        query: Tensor,
        key: Tensor,
        value: Tensor,
        window: int,
        scale: float,
        sinks: Tensor | None,
    ) -> Tensor:
        ctx.samples = batch.starts, batch.starts, batch.longest, batch.longest, 0.0, True
        ctx.options = {"scale": scale}
        if window:
            ctx.options |= {"window_size_left": window - 1, "window_size_right": 0}
        output, logsumexp, *random, _ = _aten._flash_attention_forward(
            query, key, value, *ctx.samples, False, **ctx.options
        )
        if sinks is not None:
            output.mul_((logsumexp - sinks[:, None]).sigmoid().T[:, :, None])
            logsumexp = torch.logaddexp(logsumexp, sinks[:, None])
        ctx.save_for_backward(query, key, value, output, logsumexp, *random)
        found: Tensor = output
        return found

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        saved, random = ctx.saved_tensors[:5], ctx.saved_tensors[5:]
        found = _aten._flash_attention_backward(
            gradients[0], *saved, *ctx.samples, *random, **ctx.options
        )
        return None, *found, None, None, None


def efficient_attention(
    batch: Batch,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    window: int,
    scale: float,
    sinks: Tensor | None,
) -> Tensor:
    """The memory-efficient kernel of xFormers, which older cards and Windows have too."""
    if sinks is not None:
        raise RuntimeError("it has no attention sinks")
    if (group := query.shape[1] // key.shape[1]) > 1:
        key, value = (x[:, :, None].expand(-1, -1, group, -1).flatten(1, 2) for x in (key, value))
    starts, longest, causal = batch.starts, batch.longest, 1
    output, *_ = _aten._efficient_attention_forward(
        query[None], key.contiguous()[None], value.contiguous()[None], None, starts, starts,
        longest, longest, 0.0, causal, True, scale=scale, window_size=window or None,
    )  # fmt: skip
    found: Tensor = output.squeeze(0)
    return found


def attention_by_sample(
    batch: Batch,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    window: int,
    scale: float,
    sinks: Tensor | None,
) -> Tensor:
    """The reference's attention, which works everywhere."""
    given = query.float(), key.float(), value.float()
    return attend(*given, batch.lengths, window, scale=scale, sinks=sinks).half()


RAGGED_KERNELS: tuple[AttentionKernel, ...] = (flash_attention, efficient_attention)


@cache
def fastest_kernel(
    kernels: tuple[AttentionKernel, ...], heads: Heads, device: torch.device
) -> AttentionKernel:
    """The first of some kernels that agrees with the reference, or else that."""
    for kernel in kernels:
        if not (why := why_unusable(kernel, heads, device)):
            return kernel
        logger.info("%s does without %s for %s: %s", device, kernel.__name__, heads, why)
    return attention_by_sample


def why_unusable(kernel: AttentionKernel, heads: Heads, device: torch.device) -> str:
    """Tests both passes of a kernel; returns "" if it is right, and repeats its bits."""
    wanted = _results(attention_by_sample, heads, device)
    try:
        found, again = (_results(kernel, heads, device) for _ in range(2))
    except (RuntimeError, TypeError, ValueError) as error:
        if is_out_of_memory(error):
            raise
        return str(error).partition("\n")[0]
    for ours, theirs in zip(found, wanted, strict=True):
        if not (ours - theirs).norm() <= _ATTENTION_ERROR_MAX * theirs.norm():
            return "its results are wrong"
    return "" if all(map(torch.equal, found, again)) else "it does not repeat its bits"


@torch.enable_grad()
def _results(kernel: AttentionKernel, heads: Heads, device: torch.device) -> list[Tensor]:
    """The output and the gradients for some samples, after which empty ones follow."""
    lengths, generator = (333, 1, 50), torch.Generator().manual_seed(0)
    starts = torch.tensor([*accumulate((0, *lengths, 0, 0))], dtype=torch.int32).to(device)
    batch = Batch(lengths, starts, starts=starts, longest=512)

    def random(count: int) -> Tensor:
        values = torch.randn(sum(lengths), count, heads.size, generator=generator)
        return values.half().to(device).requires_grad_()

    given = random(2 * heads.group), random(2), random(2)
    sinks = torch.linspace(0, 3, 2 * heads.group).to(device) if heads.has_sinks else None
    output = kernel(batch, *given, 37 * heads.has_window, heads.size**-0.5, sinks)
    gradients = torch.autograd.grad(output, given, random(2 * heads.group))
    return [each.detach().float() for each in (output, *gradients)]
