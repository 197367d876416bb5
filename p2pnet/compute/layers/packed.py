"""Runs a layer on a pack, so that its samples do not see each other.

See `p2pnet.graph.packed`. Importing this module imports torch.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from typing import Any, cast

import numpy as np
import torch
from torch import Tensor, nn

from p2pnet.compute.layers.rms_norm import rms_norm


def lengths_of(positions: Tensor) -> list[int]:
    """The lengths of a pack's samples; raises ValueError unless each one counts up from 0."""
    if positions.dtype != torch.int64 or positions.ndim != 2 or len(positions) != 1:
        raise ValueError("positions must be int64 [1, tokens]")
    row = positions[0]
    if row[0] != 0 or not bool(((row[1:] == 0) | (row[1:] == row[:-1] + 1)).all()):
        raise ValueError("positions must count up from 0 in each sample")
    starts = (row == 0).nonzero()[:, 0].tolist()
    return [end - start for start, end in zip(starts, [*starts[1:], len(row)], strict=True)]


class SharedPrefixes:
    """A pack in which a sample that starts at position n shares its first n tokens with the last.

    Raises ValueError if the last sample has fewer.

    Attributes:
        lengths: of the complete samples.
        shared_lengths: how many tokens each of them shares.
        every_token: those of all complete samples, as places in the pack.
        shares_queries: attention computes the queries of shared tokens once, as it can on a CPU.
    """

    def __init__(self, positions: Tensor, device: torch.device) -> None:
        self.shares_queries = device.type == "cpu"
        self.shared_lengths: list[int] = []
        row, samples = positions[0].numpy(), [np.arange(0)]
        for own in np.split(np.arange(len(row)), np.flatnonzero(np.diff(row) != 1) + 1):
            if not 0 <= row[own[0]] <= len(samples[-1]):
                raise ValueError("a sample shares more tokens than the last one has")
            self.shared_lengths.append(int(row[own[0]]))
            samples.append(np.concatenate([samples[-1][: row[own[0]]], own]))
        self.lengths, every = [*map(len, samples[1:])], np.concatenate(samples)
        indices = every, np.unique(every, return_index=True)[1]
        self.every_token, self._first = (torch.from_numpy(each).to(device) for each in indices)

    def expand(self, x: Tensor, dim: int) -> Tensor:
        """Repeats the shared tokens, so that all samples are complete."""
        return x.index_select(dim, self.every_token)

    def compact(self, x: Tensor, dim: int) -> Tensor:
        """The inverse of `expand`."""
        return x.index_select(dim, self._first)


def forward_tokens(module: nn.Module, inputs: Sequence[Tensor]) -> Tensor:
    """The output for a pack of a module that does not mix tokens.

    A method `forward_tokens` is preferred. It needs less time or memory in training than `forward`,
    whose last bits networks that are not packed rely on.
    """
    if isinstance(module, nn.RMSNorm):
        return rms_norm(module, *inputs)
    output: Tensor = getattr(module, "forward_tokens", module)(*inputs)
    return output


def forward_packed(
    module: nn.Module, inputs: Sequence[Tensor], positions: Tensor, *, may_share: bool = False
) -> Tensor:
    """A module's output for a pack; raises ValueError for invalid positions.

    The module is called for each sample, unless it has a method `forward_packed(lengths, *inputs)`.
    Inputs of shape [1, tokens, values] are sequences; others, such as an adapter, are passed whole.

    With `may_share`, the pack may have `SharedPrefixes`. It must have been made in this process,
    since they can expand to any size. A module that `shares_prefixes` expands them itself.
    """
    if positions.shape != inputs[0].shape[:2]:
        raise ValueError("each token must have a position")
    if not may_share:
        return _forward_samples(module, inputs, lengths_of(positions))
    shared = _shared_prefixes(tuple(positions[0].tolist()), inputs[0].device)
    if getattr(module, "shares_prefixes", False):
        output: Tensor = cast(Any, module).forward_packed(shared.lengths, *inputs, shared=shared)
        return output
    complete = [shared.expand(x, 1) if x.ndim == 3 else x for x in inputs]
    return shared.compact(_forward_samples(module, complete, shared.lengths), 1)


@lru_cache(maxsize=8)  # the same in all layers
def _shared_prefixes(positions: tuple[int, ...], device: torch.device) -> SharedPrefixes:
    return SharedPrefixes(torch.tensor([positions]), device)


def _forward_samples(module: nn.Module, inputs: Sequence[Tensor], lengths: list[int]) -> Tensor:
    if (at_once := getattr(module, "forward_packed", None)) is not None:
        output: Tensor = at_once(lengths, *inputs)
        return output
    pieces = [torch.split(x, lengths, 1) if x.ndim == 3 else [x] * len(lengths) for x in inputs]
    outputs = [module(*sample) for sample in zip(*pieces, strict=True)]
    return outputs[0] if len(outputs) == 1 else torch.cat(outputs, dim=1)
