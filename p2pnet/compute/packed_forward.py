"""Runs one VNode on a pack in float32, so that its samples do not see each other.

See `p2pnet.graph.packed`. Importing this module imports torch.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache

import torch
from torch import Tensor, nn

from p2pnet.compute.backends.cpu.backend import CpuBackend
from p2pnet.compute.batch import Batch, SharedPrefixes, lengths_of

_BACKEND = CpuBackend()


def forward_tokens(module: nn.Module, inputs: Sequence[Tensor]) -> Tensor:
    """The output for a pack of a module that does not mix tokens."""
    return _BACKEND.run(module, inputs, mixes_tokens=False)


def forward_packed(
    module: nn.Module, inputs: Sequence[Tensor], positions: Tensor, *, may_share: bool = False
) -> Tensor:
    """The output for a pack of a module that mixes tokens; raises ValueError for invalid positions.

    With `may_share`, the pack may have `SharedPrefixes`. It must have been made in this process,
    since they can expand to any size. A module that `shares_prefixes` expands them itself.
    """
    if positions.shape != inputs[0].shape[:2]:
        raise ValueError("each token must have a position")
    device = inputs[0].device
    if not may_share:
        return _forward_samples(module, inputs, _batch(tuple(lengths_of(positions)), device, None))
    shared = _shared_prefixes(tuple(positions[0].tolist()), device)
    lengths = tuple(shared.lengths)
    if getattr(module, "shares_prefixes", False):
        return _forward_samples(module, inputs, _batch(lengths, device, shared))
    complete = [shared.expand(x, 1) if x.ndim == 3 else x for x in inputs]
    return shared.compact(_forward_samples(module, complete, _batch(lengths, device, None)), 1)


def _forward_samples(module: nn.Module, inputs: Sequence[Tensor], batch: Batch) -> Tensor:
    return _BACKEND.of(batch).run(module, inputs, mixes_tokens=True)


@lru_cache(maxsize=8)  # the same in all layers
def _shared_prefixes(positions: tuple[int, ...], device: torch.device) -> SharedPrefixes:
    return SharedPrefixes(torch.tensor([positions]), device)


@lru_cache(maxsize=8)  # likewise
def _batch(lengths: tuple[int, ...], device: torch.device, shared: SharedPrefixes | None) -> Batch:
    return Batch.of(lengths, device, shared)
