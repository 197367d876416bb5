"""A module's buffers: batch normalization's running statistics, or an operator graph's.

torch updates them during the forward pass. Here, like gradients, updates are held until `apply`.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any, cast

import torch
from torch import Tensor, nn

from p2pnet.compute.layers.operator_graph import OperatorGraph


class Buffers:
    """A module's buffers, if it has any. For `spread`, see `Component`.

    Attributes:
        own: the committed values, by torch's names.
        changing: those of them that a forward pass updates.
        held: the values as updated by forward passes since the last step.
    """

    def __init__(self, module: nn.Module, spread: int = 0) -> None:
        self._module = cast(Any, module)
        self.own = dict(module.named_buffers())
        self.of_program = isinstance(module, OperatorGraph)
        names = self._module.program.updates if self.of_program else self.own
        self.changing = {name: self.own[name] for name in sorted(names)}
        self.held: dict[str, Tensor] = {}
        self.spread = spread if self.changing else 0

    def replace(self, tensors: Mapping[str, Tensor]) -> None:
        """Overwrites the committed values."""
        for name, tensor in tensors.items():
            self.own[name].copy_(tensor)

    def no_statistics(self) -> Tensor:
        """Zeros for the statistics of all micro-batches: a mean and a variance each.

        An operator graph has one micro-batch, whose statistics are its buffers' new values.
        """
        if self.of_program:
            return torch.zeros(self._module.program.updated_values)
        return torch.zeros(self.spread, 2, len(self.own["running_mean"]))

    @contextmanager
    def holding(self) -> Iterator[None]:
        """Makes a forward pass update held copies of the buffers, not the committed ones."""
        own = self.changing
        if not own:
            yield
            return
        # A new copy per pass: its backward pass needs them unchanged.
        fresh = {name: self.held.get(name, tensor).clone() for name, tensor in own.items()}
        try:
            self._module._buffers.update(fresh)
            yield
            self.held = {name: self._module._buffers[name] for name in own}
        finally:
            self._module._buffers.update(own)

    @contextmanager
    def measuring(self, micro_batch: int, found: list[Tensor]) -> Iterator[None]:
        """Appends a forward pass's batch statistics to `found`, without updating the buffers."""
        if self.of_program:
            with self.holding():
                yield
            found.append(torch.cat([each.cpu().float().flatten() for each in self.held.values()]))
            self.held = {}
            return
        own, module = self.own, self._module
        momentum = module.momentum
        fresh = {name: torch.zeros_like(tensor) for name, tensor in own.items()}
        try:
            module._buffers.update(fresh)
            module.momentum = 1.0
            yield
        finally:
            module._buffers.update(own)
            module.momentum = momentum
        row = self.no_statistics()
        row[micro_batch, 0] = fresh["running_mean"].cpu()
        row[micro_batch, 1] = fresh["running_var"].cpu()
        found.append(row)

    @torch.no_grad()
    def track(self, statistics: Tensor) -> None:
        """Updates the running statistics, rounding the mean and the variance as torch does."""
        if self.of_program:
            buffers = self.changing.values()
            values = torch.split(statistics, [each.numel() for each in buffers])
            for buffer, new in zip(buffers, values, strict=True):
                buffer.copy_(new.view(buffer.shape))
            return
        share = float(self._module.momentum)
        running_mean, running_var = self.own["running_mean"], self.own["running_var"]
        for mean, variance in statistics.to(running_mean.device):
            running_mean.mul_(1 - share).add_(mean * share)
            running_var.mul_(1 - share).add_(variance, alpha=share)
        self.own["num_batches_tracked"].add_(len(statistics))
