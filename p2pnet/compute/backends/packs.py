"""What the backends that train and score packs have in common; see `p2pnet.graph.packed`.

Importing this module imports torch.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Sequence
from copy import copy
from typing import Self

import torch
from torch import Tensor, nn

from p2pnet.compute.backends.backend import AttentionSettings, DeltaNet, Expert, Layer
from p2pnet.compute.backends.plain import PlainBackend
from p2pnet.compute.batch import Batch
from p2pnet.compute.operations.head_loss import TokenLosses
from p2pnet.compute.operations.kv_cache import KVCache


class PackBackend(PlainBackend):
    """Computes [1, tokens, values], with autograd.

    Attributes:
        batch: the pack's samples, for the operations that mix tokens; see `of`.
    """

    batch: Batch

    @property
    @abstractmethod
    def name(self) -> str:
        """It differs between backends that round differently on the same device."""

    def of(self, batch: Batch) -> Self:
        """This backend for one pack."""
        bound = copy(self)
        bound.batch = batch
        return bound

    def note_weights(self, weights: Sequence[Tensor]) -> None:
        """Must be called when trainable matrices have changed."""

    def run(self, module: nn.Module, inputs: Sequence[Tensor], *, mixes_tokens: bool) -> Tensor:
        """A VNode's output for the pack. A backend may replace a whole layer here."""
        output: Tensor
        if isinstance(module, Layer):
            output = module(*inputs, backend=self)
        elif isinstance(module, nn.RMSNorm):
            output = self.rms_norm(module, *inputs)
        elif mixes_tokens:
            output = self._by_sample(module, *inputs)
        else:
            output = module(*inputs)
        return output

    @abstractmethod
    def head_loss(self, head: nn.Module, x: Tensor, targets: Tensor, cap: float) -> TokenLosses:
        """Scores targets without holding all logits. It returns gradients, and needs no autograd.

        Args:
            head: a Linear, an Embedding whose weight is tied, or a `FrozenMatrix`.
            cap: the soft cap of the logits; 0: none.
        """

    def experts(self, x: Tensor, shares: Tensor, first: int, experts: Sequence[Expert]) -> Tensor:
        return self._gathering_once(x, shares, first, experts)

    def positions(self, x: Tensor) -> Tensor:
        return self.batch.positions

    def convolve(self, mix: Callable[[KVCache, Tensor], Tensor], x: Tensor) -> Tensor:
        return self._by_sample(lambda sample: mix(KVCache(), sample), x)

    @abstractmethod
    def attend_pack(
        self, query: Tensor, key: Tensor, value: Tensor, settings: AttentionSettings
    ) -> Tensor:
        """RoPE and causal attention within each sample, for [tokens, heads, values]."""

    def query_scales(self, settings: AttentionSettings) -> Tensor | None:
        """The factors for the tokens of the complete samples, [tokens, 1, 1], if there are any."""
        if settings.query_scales is None:
            return None
        places = torch.cat([torch.arange(length) for length in self.batch.lengths])
        return settings.query_scales(places).to(self.batch.positions.device)[:, None, None]

    def _attend_heads(
        self, query: Tensor, key: Tensor, value: Tensor, settings: AttentionSettings
    ) -> Tensor:
        return self.attend_pack(query.squeeze(0), key.squeeze(0), value.squeeze(0), settings)[None]

    def _delta_heads(self, layer: DeltaNet, mixed: Tensor, beta: Tensor, decay: Tensor) -> Tensor:
        pieces = (torch.split(x, self.batch.lengths, 1) for x in (mixed, beta, decay))
        samples = zip(*pieces, strict=True)
        return torch.cat([chunk for sample in samples for chunk in layer.chunks(*sample)], dim=1)

    def _by_sample(self, compute: Callable[..., Tensor], *inputs: Tensor) -> Tensor:
        pieces = (torch.split(x, self.batch.lengths, 1) for x in inputs)
        outputs = [compute(*sample) for sample in zip(*pieces, strict=True)]
        return outputs[0] if len(outputs) == 1 else torch.cat(outputs, dim=1)
