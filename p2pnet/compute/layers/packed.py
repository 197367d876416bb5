"""Runs a layer on a pack, so that its samples do not see each other.

See `p2pnet.graph.packed`. Importing this module imports torch.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache

import torch
from torch import Tensor, nn

from p2pnet.compute.backends.backend import Backend
from p2pnet.compute.backends.float32 import FLOAT32
from p2pnet.compute.batch import Batch, SharedPrefixes, lengths_of
from p2pnet.compute.layers.lora import Linear, pairs
from p2pnet.compute.layers.projections import Projection


def forward_tokens(
    module: nn.Module, inputs: Sequence[Tensor], backend: Backend = FLOAT32
) -> Tensor:
    """The output for a pack of a module that does not mix tokens.

    A method `forward_tokens(backend, *inputs)` is preferred. It needs less time or memory in
    training than `forward`, whose last bits networks that are not packed rely on.
    """
    if isinstance(module, nn.RMSNorm):
        return backend.rms_norm(module, *inputs)
    if isinstance(module, Linear):
        x, *adapter = inputs
        (pair,) = pairs(next(iter(adapter), None), [(module.in_features, module.out_features)])
        return backend.linear(x, Projection.of(module, pair))
    own = getattr(module, "forward_tokens", None)
    output: Tensor = module(*inputs) if own is None else own(backend, *inputs)
    return output


def forward_samples(module: nn.Module, inputs: Sequence[Tensor], batch: Batch) -> Tensor:
    """The output for a pack of a module that mixes tokens.

    The module is called for each sample, unless it has a method `forward_packed(batch, *inputs)`.
    Inputs of shape [1, tokens, values] are sequences; others, such as an adapter, are passed whole.
    """
    if (at_once := getattr(module, "forward_packed", None)) is not None:
        output: Tensor = at_once(batch, *inputs)
        return output
    lengths = batch.lengths
    pieces = [torch.split(x, lengths, 1) if x.ndim == 3 else [x] * len(lengths) for x in inputs]
    outputs = [module(*sample) for sample in zip(*pieces, strict=True)]
    return outputs[0] if len(outputs) == 1 else torch.cat(outputs, dim=1)


def forward_packed(
    module: nn.Module, inputs: Sequence[Tensor], positions: Tensor, *, may_share: bool = False
) -> Tensor:
    """`forward_samples` in float32, given a pack's positions; raises ValueError for invalid ones.

    With `may_share`, the pack may have `SharedPrefixes`. It must have been made in this process,
    since they can expand to any size. A module that `shares_prefixes` expands them itself.
    """
    if positions.shape != inputs[0].shape[:2]:
        raise ValueError("each token must have a position")
    device = inputs[0].device
    if not may_share:
        return forward_samples(module, inputs, _batch(tuple(lengths_of(positions)), device, None))
    shared = _shared_prefixes(tuple(positions[0].tolist()), device)
    lengths = tuple(shared.lengths)
    if getattr(module, "shares_prefixes", False):
        return forward_samples(module, inputs, _batch(lengths, device, shared))
    complete = [shared.expand(x, 1) if x.ndim == 3 else x for x in inputs]
    return shared.compact(forward_samples(module, complete, _batch(lengths, device, None)), 1)


@lru_cache(maxsize=8)  # the same in all layers
def _shared_prefixes(positions: tuple[int, ...], device: torch.device) -> SharedPrefixes:
    return SharedPrefixes(torch.tensor([positions]), device)


@lru_cache(maxsize=8)  # likewise
def _batch(lengths: tuple[int, ...], device: torch.device, shared: SharedPrefixes | None) -> Batch:
    return Batch.of(FLOAT32, lengths, device, shared)
