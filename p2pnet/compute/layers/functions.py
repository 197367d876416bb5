"""torch modules for `graph.catalogue.functions`, and for constants and bare parameters."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from p2pnet.compute.devices import moved
from p2pnet.graph.catalogue.functions import unpack_constant


def _pad(x: Tensor, dim: int, before: float, after: float, value: float) -> Tensor:
    last = x.ndim - 1 - dim % x.ndim  # F.pad begins with the last dimension
    return F.pad(x, (0, 0) * last + (int(before), int(after)), value=value)


def _expand(x: Tensor, dim: int, length: float) -> Tensor:
    shape = list(x.shape)
    shape[dim] = int(length)
    return x.expand(shape)


# By their names in `FUNCTIONS`. The arguments are the inputs, then `dim` if any, then `values`.
_CALLS: dict[str, Callable[..., Tensor]] = {
    name: getattr(torch, name)
    for name in (
        "abs", "exp", "log", "log1p", "sqrt", "rsqrt", "reciprocal", "sin", "cos", "erf",
        "add", "sub", "mul", "div", "maximum", "minimum", "matmul",
        "sum", "amax", "amin", "logsumexp", "cumsum", "clamp_min", "clamp_max",
    )
} | {
    "float": lambda x: x,  # all inputs are converted already
    "add_number": lambda x, number: x + number,
    "subtract_from": lambda x, number: number - x,
    "divide_by": lambda x, number: x / number,
    "power": lambda x, number: x**number,
    "where": lambda truth, x, y: torch.where(truth != 0, x, y),
    "hide": lambda x, truth: x.masked_fill(truth != 0, -math.inf),
    "max": lambda x, dim: x.max(dim).values,
    "min": lambda x, dim: x.min(dim).values,
    "flip": lambda x, dim: x.flip(dim),
    "norm": lambda x, dim, power: x.norm(power, dim),
    "normalize": lambda x, dim, power, eps: F.normalize(x, power, dim, eps),
    "roll": lambda x, dim, shift: x.roll(int(shift), dim),
    "expand": _expand,
    "pad": _pad,
    "index_select": lambda x, places, dim: x.index_select(dim, places[0].long()),
}  # fmt: skip


class Function(nn.Module):
    """Applies one of the catalogue's functions."""

    def __init__(self, function: str, values: Sequence[float], dim: int) -> None:
        super().__init__()
        self._call = _CALLS[function]
        self._rest = (*([dim] if dim else []), *values)

    def forward(self, *inputs: Tensor) -> Tensor:
        return self._call(*(x.float() for x in inputs), *self._rest)


class Parameter(nn.Module):
    """A bare parameter, such as a class token, broadcast over the samples."""

    def __init__(self, shape: Sequence[int], std: float, kept_as: str) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.empty(*shape))
        nn.init.normal_(self.weight, std=std)

    def forward(self, x: Tensor) -> Tensor:
        return self.weight.expand(x.shape[0], *self.weight.shape)


class Weighted(Parameter):
    """Combines its input with a bare parameter, by one of the functions in `USES`."""

    def __init__(self, function: str, shape: Sequence[int], std: float, kept_as: str) -> None:
        super().__init__(shape, std, kept_as)
        self._call = getattr(torch, function)

    def forward(self, x: Tensor) -> Tensor:
        found: Tensor = self._call(x, self.weight)
        return found


class Constant(nn.Module):
    """A constant tensor, broadcast over the samples."""

    def __init__(self, shape: Sequence[int], data: str) -> None:
        super().__init__()
        numbers = np.frombuffer(unpack_constant(data, math.prod(shape)), "<f4")
        self._value = torch.from_numpy(numbers.reshape(tuple(shape)).copy())

    def forward(self, x: Tensor) -> Tensor:
        return moved(self._value, x.device).expand(x.shape[0], *self._value.shape)


class Lookup(nn.Embedding):
    """An Embedding whose indices the network computes, so they may be floats."""

    def __init__(self, num_embeddings: int, embedding_dim: int, padding_idx: int) -> None:
        super().__init__(num_embeddings, embedding_dim, padding_idx if padding_idx >= 0 else None)

    def forward(self, x: Tensor) -> Tensor:
        return super().forward(x.long())


class StochasticDepth(nn.Module):
    """Drops whole samples at random, and rescales the others (Huang et al., ECCV 2016)."""

    def __init__(self, p: float) -> None:
        super().__init__()
        self.p = p

    def forward(self, x: Tensor) -> Tensor:
        if not self.training or not self.p:
            return x
        kept = x.new_empty([len(x)] + [1] * (x.ndim - 1)).bernoulli_(1 - self.p)
        return x * (kept.div_(1 - self.p) if self.p < 1 else kept)
