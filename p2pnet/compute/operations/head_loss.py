"""A language model's output layer and its cross-entropy loss as one operation.

Logits are computed only for trained tokens, and only some at a time. The forward pass also computes
the gradients, so that no logit is computed twice:

- for a frozen layer, by slices of the vocabulary with an online softmax (Milakov and Gimelshein,
  "Online normalizer calculation for softmax", 2018), which reads each row of the weight once;
- for a trainable layer, by chunks of tokens, as the weight's gradient needs the final softmax.

Importing this module imports torch.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import partial
from typing import Any, NamedTuple, Protocol, cast

import torch
from torch import Tensor, nn

from p2pnet.compute.preemption import preemption_point
from p2pnet.compute.tiles import in_tiles, product, tiles
from p2pnet.compute.token_weights import GradientRecorder, TokenWeights
from p2pnet.graph.catalogue.losses_and_optimizers import IGNORED

_SLICE_VALUES = 1 << 20  # of a slice's logits, and of its weights
_GPU_SLICE_VALUES = 1 << 24  # on a GPU, each slice costs about 25 kernel launches
_CHUNK_VALUES = 1 << 24  # of a chunk's logits; fewer tokens at a time make the products slower
_TILES_MAX = 16  # of the vocabulary; each holds a gradient of the input until all are merged


class TokenLosses(NamedTuple):
    """What the output layer and the cross-entropy give for some tokens.

    Attributes:
        scores: [2, tokens]: each target's log probability, and 1 where it is the likeliest token.
        gradient: of each token's loss, with respect to its input.
        weight_gradients: of the summed loss, for a trainable layer's weight and bias.
    """

    scores: Tensor
    gradient: Tensor
    weight_gradients: Sequence[Tensor] = ()


class Head(Protocol):
    """An output layer whose weight is read by rows, so that it may be quantized."""

    @property
    def vocabulary(self) -> int:
        """The number of rows."""

    @property
    def bias(self) -> Tensor | None:
        """One value per row."""

    def rows(self, which: Tensor | slice) -> Tensor:
        """Some rows of the weight, as float32."""


class _DenseHead:
    """A Linear, or an Embedding whose weight is tied."""

    def __init__(self, module: nn.Linear | nn.Embedding) -> None:
        self.weight, self.vocabulary = module.weight, len(module.weight)
        self.bias: Tensor | None = getattr(module, "bias", None)

    def rows(self, which: Tensor | slice) -> Tensor:
        return self.weight[which]


class _TemperedHead:
    """A head for inputs that were divided by a temperature."""

    def __init__(self, head: Head, temperature: float) -> None:
        self.vocabulary, self.rows = head.vocabulary, head.rows
        self.bias = None if head.bias is None else head.bias / temperature


def head_of(module: nn.Module) -> Head:
    """A Linear, an Embedding or a `Head` as an output layer."""
    is_dense = isinstance(module, nn.Linear | nn.Embedding)
    return _DenseHead(cast(nn.Linear, module)) if is_dense else cast(Head, module)


def token_losses(module: nn.Module, x: Tensor, targets: Tensor, cap: float) -> TokenLosses:
    """`PackBackend.head_loss` in float32."""
    head = head_of(module)
    if any(param.requires_grad for param in module.parameters()):
        right, top, best, total, *gradients = _by_tokens(head, x, targets, cap)
    else:
        right, top, best, total, *gradients = _by_vocabulary(head, x, targets, cap, True)
    logprobs = right - top - total.log()
    scores = torch.stack([logprobs[:, 0], (best[:, 0] == targets).float()])
    return TokenLosses(scores, gradients[0], gradients[1:])


def head_loss(
    module: nn.Module,
    hidden: Tensor,
    target: Tensor,
    cap: float,
    weights: TokenWeights | None = None,
) -> Tensor:
    """Returns [[the summed loss, the number of correct predictions]] for a pack.

    Args:
        module: a Linear, an Embedding or a `Head`.
        target: in the host's memory.
        cap: the soft cap of the logits; 0: none.
        weights: they scale the gradient, but not the returned loss. The layer must be frozen.

    Raises:
        ValueError: the targets do not match the tokens or the vocabulary.
    """
    head = head_of(module)
    if target.dtype != torch.int64 or target.shape != hidden.shape[:2] or len(target) != 1:
        raise ValueError("each token must have a target")
    trained = target != IGNORED
    wanted = target[trained]
    if bool(((wanted < 0) | (wanted >= head.vocabulary)).any()):
        raise ValueError("a target is not in the vocabulary")
    if hidden.is_cpu:
        x = hidden[trained]
    else:  # one copy; with a mask, the host would wait for the number of rows
        places, wanted = torch.stack([trained.nonzero()[:, 1], wanted]).to(hidden.device)
        x = hidden[0].index_select(0, places)
    if weights is not None and (temperature := weights.temperature) != 1:
        head, x, cap = _TemperedHead(head, temperature), x / temperature, cap / temperature
    params = [param for param in module.parameters() if param.requires_grad]
    needs_gradients = torch.is_grad_enabled()
    with torch.no_grad():
        if params and needs_gradients:
            found = _by_tokens(head, x, wanted, cap)
        elif isinstance(weights, GradientRecorder):
            found = _by_vocabulary(head, x, wanted, cap, needs_gradient=True)
            weights.gradient = found.pop().cpu().numpy()
        else:
            found = _by_vocabulary(head, x, wanted, cap, x.requires_grad)
        right, top, best, total, *gradients = found
        correct = (best[:, 0] == wanted).float()
        losses = top - right + total.log()
        sums = torch.stack([losses.sum(), correct.sum()])[None]
        if weights is not None:
            logprobs, hits = torch.stack([-losses[:, 0], correct]).cpu().numpy()  # in one copy
            weights.is_likeliest = hits > 0
            factors = x.new_tensor(weights.of(logprobs))
            for gradient in gradients:
                if weights.baseline is not None:
                    gradient.sub_(x.new_tensor(weights.baseline))
                gradient.mul_(factors[:, None])
    if not gradients:
        return sums
    loss: Tensor = _WithGradients.apply(sums, gradients, x, *params)  # type: ignore[no-untyped-call]
    return loss


def _logits(x: Tensor, rows: Tensor, bias: Tensor | None, cap: float, out: Tensor) -> Tensor:
    logits = product(x, rows.T, out[: len(x) * len(rows)].view(len(x), len(rows)))
    if bias is not None:
        logits += bias
    return logits.div_(cap).tanh_().mul_(cap) if cap else logits


def _first_max(logits: Tensor) -> tuple[Tensor, Tensor]:
    """Each row's maximum and its first column, [rows, 1]."""
    if logits.device.type == "cpu":  # numpy's argmax is vectorized, and torch's is not
        columns = torch.from_numpy(logits.numpy().argmax(1, keepdims=True))
    else:
        columns = logits.argmax(1, keepdim=True)
    return logits.gather(1, columns), columns


def _slope(logits: Tensor, cap: float) -> Tensor:
    """The derivative of the soft cap, from its output."""
    return (logits / cap).square_().neg_().add_(1)


def _by_vocabulary(
    head: Head, x: Tensor, wanted: Tensor, cap: float, needs_gradient: bool
) -> list[Tensor]:
    """For each token: its target's logit, the top logit, its id, and the sum of exp(logit - top).

    The gradient of `x` follows, if needed.
    """
    ranges = tiles(head.vocabulary, x.numel(), _TILES_MAX)
    found = in_tiles(partial(_online_softmax, head, x, wanted, cap, needs_gradient), ranges)
    right, top, best, total, for_x = found[0]
    for some, (own, highest, column, more, for_more) in zip(ranges[1:], found[1:], strict=True):
        right = torch.where(wanted[:, None] < some.start, right, own)
        best = torch.where(highest > top, column, best)
        before, top = top, torch.maximum(top, highest)
        shrink, share = (before - top).exp_(), (highest - top).exp_()
        total.mul_(shrink).addcmul_(more, share)
        for_x.mul_(shrink).addcmul_(for_more, share)
    if not needs_gradient:
        return [right, top, best, total]
    targets = head.rows(wanted)
    for_x.div_(total).sub_(targets * _slope(right, cap) if cap else targets)
    return [right, top, best, total, for_x]


def _online_softmax(
    head: Head, x: Tensor, wanted: Tensor, cap: float, needs_gradient: bool, ids: slice
) -> list[Tensor]:
    """`_by_vocabulary` for a range of ids, but last the rows' sum weighted by exp(logit - top)."""
    values = _SLICE_VALUES if x.is_cpu else _GPU_SLICE_VALUES
    step = max(1, values // max(x.shape))
    room, for_x = x.new_empty(len(x) * min(step, ids.stop - ids.start)), torch.zeros_like(x)
    right, total = x.new_zeros(len(x), 1), x.new_zeros(len(x), 1)
    top, best = torch.full_like(total, -math.inf), torch.zeros_like(wanted[:, None])
    for begin in range(ids.start, ids.stop if len(x) else 0, step):
        preemption_point()  # the head takes as long as many layers
        some, places = slice(begin, min(begin + step, ids.stop)), wanted[:, None] - begin
        rows = head.rows(some)
        logits = _logits(x, rows, None if head.bias is None else head.bias[some], cap, room)
        right = torch.where(places < 0, right, logits.gather(1, places.clamp(0, len(rows) - 1)))
        highest, columns = _first_max(logits)
        best = torch.where(highest > top, columns + begin, best)
        before, top = top, torch.maximum(top, highest)
        shrink, slope = (before - top).exp_(), _slope(logits, cap) if cap else None
        shares = logits.sub_(top).exp_()
        total.mul_(shrink).add_(shares.sum(1, keepdim=True))
        if needs_gradient:
            for_x.mul_(shrink).addmm_(shares if slope is None else shares.mul_(slope), rows)
    return [right, top, best, total, for_x]


def _by_tokens(head: Head, x: Tensor, wanted: Tensor, cap: float) -> list[Tensor]:
    """Like `_by_vocabulary`; the gradients of `x`, the weight and the bias follow."""
    weight, bias = head.rows(slice(None)), head.bias
    right, top, total = (x.new_empty(len(x), 1) for _ in range(3))
    best = torch.empty_like(wanted[:, None])
    for_x, for_weight = torch.empty_like(x), torch.empty_like(weight)
    for_bias = x.new_zeros(len(weight))
    chunks = max(1, math.ceil(len(x) / max(1, _CHUNK_VALUES // len(weight))))
    step = math.ceil(len(x) / chunks)
    room = x.new_empty(step * len(weight))
    for chunk in range(chunks):
        preemption_point()
        some = slice(chunk * step, (chunk + 1) * step)
        logits, places = _logits(x[some], weight, bias, cap, room), wanted[some]
        own = torch.arange(len(logits), device=x.device), places
        right[some, 0], (top[some], best[some]) = logits[own], _first_max(logits)
        slope = _slope(logits, cap) if cap else None
        error = torch.softmax(logits, 1, out=logits)
        total[some] = error.amax(1, keepdim=True).reciprocal_()
        error[own] -= 1
        if slope is not None:
            error *= slope
        product(error, weight, for_x[some])
        product(error.T, x[some], for_weight, beta=1 if chunk else 0)
        if bias is not None:
            for_bias += error.sum(0)
    return [right, top, best, total, for_x, for_weight, *([] if bias is None else [for_bias])]


class _WithGradients(torch.autograd.Function):
    """Returns `sums`, whose first value has the given gradients. Allows one backward pass."""

    @staticmethod
    def forward(ctx: Any, sums: Tensor, gradients: list[Tensor], *inputs: Tensor) -> Tensor:
        ctx.gradients = gradients
        return sums.clone()

    @staticmethod
    def backward(ctx: Any, *given: Tensor) -> tuple[Tensor | None, ...]:
        gradients, ctx.gradients = ctx.gradients, None
        return None, None, *(gradient.mul_(given[0][0, 0]) for gradient in gradients)
