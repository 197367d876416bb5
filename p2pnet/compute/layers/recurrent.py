"""torch's LSTM and GRU, batch first. They return the output for each token, without the state."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn


@contextmanager
def differentiable(x: Tensor, *, is_training: bool) -> Iterator[None]:
    """Disables cuDNN if gradients are needed in eval mode, where it has no backward pass."""
    # The setting is the whole process's, and several workers compute on the CPU at once.
    if x.is_cpu or is_training or not torch.is_grad_enabled():
        yield
        return
    enabled, torch.backends.cudnn.enabled = torch.backends.cudnn.enabled, False
    try:
        yield
    finally:
        torch.backends.cudnn.enabled = enabled


class LSTM(nn.LSTM):
    """torch's LSTM, with all its arguments except `batch_first`."""

    def __init__(self, **config: Any) -> None:
        super().__init__(**config, batch_first=True)

    def forward(self, x: Tensor) -> Tensor:  # type: ignore[override]
        with differentiable(x, is_training=self.training):
            return super().forward(x)[0]


class GRU(nn.GRU):
    """torch's GRU, with all its arguments except `batch_first`."""

    def __init__(self, **config: Any) -> None:
        super().__init__(**config, batch_first=True)

    def forward(self, x: Tensor) -> Tensor:  # type: ignore[override]
        with differentiable(x, is_training=self.training):
            return super().forward(x)[0]
