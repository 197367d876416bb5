"""Models and losses that need operator graphs: a VAE, a focal loss, and an updated codebook."""

from __future__ import annotations

import torch
import torch.nn.functional as F
from torch import Tensor, nn


class VAE(nn.Module):
    """Has noise, several outputs, and another forward in eval mode."""

    def __init__(self) -> None:
        super().__init__()
        self.encoder = nn.Sequential(nn.Linear(6, 8), nn.CELU(), nn.Linear(8, 4))
        self.decoder = nn.Sequential(nn.Linear(2, 8), nn.ReLU(), nn.Linear(8, 6))

    def forward(self, x: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        mean, log_variance = torch.chunk(self.encoder(x), 2, dim=1)
        noise = torch.randn_like(mean) * (log_variance / 2).exp()
        return self.decoder(mean + noise if self.training else mean), mean, log_variance


def evidence_loss(outputs: tuple[Tensor, Tensor, Tensor], y: Tensor) -> Tensor:
    rebuilt, mean, log_variance = outputs
    divergence = (mean**2 + log_variance.exp() - 1 - log_variance).sum() / 2
    return (F.mse_loss(rebuilt, y, reduction="sum") + divergence) / len(y)


class FocalLoss(nn.Module):
    weights: Tensor

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("weights", torch.tensor([0.25, 1.0, 0.5]))

    def forward(self, logits: Tensor, y: Tensor) -> Tensor:
        entropy = F.cross_entropy(logits, y, reduction="none")
        return (self.weights[y] * (1 - (-entropy).exp()) ** 2 * entropy).mean()


class Centered(nn.Module):
    """Subtracts a moving average that it keeps itself."""

    center: Tensor

    def __init__(self, width: int) -> None:
        super().__init__()
        self.register_buffer("center", torch.zeros(width))

    def forward(self, x: Tensor) -> Tensor:
        found = x - self.center
        if self.training:
            self.center.data.mul_(0.9).add_(x.detach().mean(0), alpha=0.1)
        return found


def classifier() -> nn.Module:
    """Has a layer that is used twice, and a buffer that changes."""
    shared = nn.Linear(8, 8)
    body = nn.Sequential(nn.Linear(6, 8), Centered(8))
    return nn.Sequential(body, nn.Sequential(shared, nn.Softsign(), shared), nn.Linear(8, 3))
