"""The operations from which layers compute, and which each backend implements.

A layer has one `forward`, which calls only these. Its backend decides whether that trains or
decodes, on which device and at which precision:

    plain.PlainBackend          torch's own operations, on equally long samples, with KV caches
    packs.PackBackend           trains and scores a pack of samples of any lengths
        float32.Float32Backend      on any device; the reference
            cpu.backend.CpuBackend      short packs in compiled kernels
        gpu.backend.GpuBackend      float16 products
    cpu.decoding.Tracer         records the calls of the CPU's decoding kernels

Importing this module imports torch.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple, Protocol

from torch import Tensor, nn

from p2pnet.compute.operations.kv_cache import KVCache
from p2pnet.compute.operations.projections import Projection
from p2pnet.compute.rope import Rope


class Layer:
    """Marks a module whose `forward` takes the keyword `backend`."""


class Mlp(NamedTuple):
    """The layers of a gated MLP."""

    gate: Projection
    up: Projection
    down: Projection
    activation: str

    @property
    def layers(self) -> tuple[Projection, ...]:
        return self.gate, self.up, self.down

    @property
    def learns(self) -> bool:
        """Whether any of its weights needs a gradient."""
        return any(layer.learns for layer in self.layers)


class Expert(Protocol):
    """A gated MLP among many, most of which a token does not need."""

    def mlp(self) -> Mlp: ...

    def parameters(self) -> Iterator[nn.Parameter]: ...


class AttentionSettings(NamedTuple):
    """What distinguishes one layer's attention.

    Attributes:
        heads: of the queries, and of the keys and values.
        window: a token sees at most so many; 0: all.
        scale: of the scores; 0: the inverse root of a head's size.
        q_norm, k_norm: normalize each head before RoPE.
        is_gated: every other head of the queries is a sigmoid gate for the output.
        sinks: a further logit in the softmax of each head.
        query_scales: returns the factors of the queries at some positions.
        bias: returns what is added to the scores of so many tokens, unless it is causal.
        dropout: of torch's MultiheadAttention, whose kernel float32 then uses too.
    """

    heads: tuple[int, int]
    head_dim: int
    rope: Rope | None = None
    window: int = 0
    scale: float = 0.0
    q_norm: nn.RMSNorm | None = None
    k_norm: nn.RMSNorm | None = None
    is_gated: bool = False
    sinks: Tensor | None = None
    query_scales: Callable[[Tensor], Tensor] | None = None
    is_causal: bool = True
    bias: Callable[[int], Tensor] | None = None
    dropout: float | None = None


class DeltaNet(Protocol):
    """What the delta rule needs of a `GatedDeltaNet`."""

    @property
    def norm(self) -> nn.RMSNorm: ...

    def log_decay(self, projected: Tensor) -> Tensor: ...

    def continued(self, cache: KVCache, mixed: Tensor, beta: Tensor, decay: Tensor) -> Tensor: ...

    def chunks(self, mixed: Tensor, beta: Tensor, decay: Tensor) -> Iterator[Tensor]: ...


class Backend(ABC):
    """Its operations take and return float32 [samples, tokens, values]."""

    @abstractmethod
    def linear(self, x: Tensor, layer: Projection) -> Tensor:
        """The output of torch's Linear, to which the LoRA update is then added."""

    @abstractmethod
    def project(self, x: Tensor, layers: Sequence[Projection]) -> list[Tensor]:
        """The outputs of a language model's linear layers that share an input."""

    @abstractmethod
    def gated_mlp(self, x: Tensor, mlp: Mlp) -> Tensor:
        """down(activation(gate(x)) * up(x))."""

    @abstractmethod
    def experts(self, x: Tensor, shares: Tensor, first: int, experts: Sequence[Expert]) -> Tensor:
        """Sums the experts' outputs for their tokens, weighted by `shares[..., first:]`."""

    @abstractmethod
    def attend(self, projected: Sequence[Tensor], settings: AttentionSettings) -> Tensor:
        """Attention within each sample.

        Args:
            projected: the queries, keys and values. The last two or all three may be concatenated.
        """

    @abstractmethod
    def positions(self, x: Tensor) -> Tensor:
        """The position of each token in its sample."""

    @abstractmethod
    def convolve(self, mix: Callable[[KVCache, Tensor], Tensor], x: Tensor) -> Tensor:
        """Calls a causal convolution for each sample, with the cache of its earlier tokens."""

    @abstractmethod
    def delta_rule(
        self, layer: DeltaNet, mixed: Tensor, gate: Tensor, beta: Tensor, decay: Tensor
    ) -> Tensor:
        """The gated and normalized output of a `GatedDeltaNet`, from its input projections."""
