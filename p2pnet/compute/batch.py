"""Where the samples of a pack begin and end, for the layers that mix tokens.

Importing this module imports torch.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor

from p2pnet.compute.devices import moved
from p2pnet.compute.joined_packs import complete_samples
from p2pnet.compute.rope import Angles, Rope, frequencies


class Batch:
    """A ragged batch: samples that follow each other in one sequence.

    Args:
        lengths: of the complete samples.
        positions: of their tokens, on the device.

    Attributes:
        shared: the tokens that the sequence has only once, if any.
        starts: int32 on the device: each sample's first token, and then the end, once or more.
            Only ragged attention needs them.
        longest: no sample has more tokens.
        reads_lengths: a layer has read `lengths`, so that its operations suit only this batch.
    """

    def __init__(
        self,
        lengths: Sequence[int],
        positions: Tensor,
        shared: SharedPrefixes | None = None,
        starts: Tensor | None = None,
        longest: int = 0,
    ) -> None:
        self.positions, self.shared = positions, shared
        self.starts, self.longest = starts, longest or max(lengths)
        self.reads_lengths = False
        self._lengths = lengths
        self._angles: dict[tuple[Rope, bool], Angles] = {}
        self._frequencies: list[Tensor] = []  # a captured graph needs them to stay

    @classmethod
    def of(
        cls,
        lengths: Sequence[int],
        device: torch.device,
        shared: SharedPrefixes | None = None,
    ) -> Batch:
        """The batch of samples with these lengths."""
        positions = torch.cat([torch.arange(length, device=device) for length in lengths])
        return cls(lengths, positions, shared)

    @property
    def lengths(self) -> list[int]:
        """Those of the complete samples."""
        self.reads_lengths = True
        return list(self._lengths)

    def angles(self, rope: Rope) -> Angles:
        """RoPE's angles for the tokens of the complete samples."""
        if (rope, False) not in self._angles:
            self._angles[rope, False] = self._angles_at(rope, self.positions)
        return self._angles[rope, False]

    def angles_by_position(self, rope: Rope) -> Angles:
        """RoPE's angles for the tokens of the longest sample."""
        if (rope, True) not in self._angles:
            positions = torch.arange(self.longest, device=self.positions.device)
            self._angles[rope, True] = self._angles_at(rope, positions)
        return self._angles[rope, True]

    def _angles_at(self, rope: Rope, positions: Tensor) -> Angles:
        inv_freq, scale = frequencies(*rope)
        self._frequencies.append(inv_freq := moved(inv_freq, positions.device))
        angles = positions[:, None, None].float() * inv_freq
        return angles.cos() * scale, angles.sin() * scale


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
        self.lengths, self.shared_lengths, every = complete_samples(positions[0].numpy())
        indices = every, np.unique(every, return_index=True)[1]
        self.every_token, self._first = (torch.from_numpy(each).to(device) for each in indices)

    def expand(self, x: Tensor, dim: int) -> Tensor:
        """Repeats the shared tokens, so that all samples are complete."""
        return x.index_select(dim, self.every_token)

    def compact(self, x: Tensor, dim: int) -> Tensor:
        """The inverse of `expand`."""
        return x.index_select(dim, self._first)
