"""The float32 backend, which on a CPU computes an adapted layer of a short pack in one launch.

Importing this module imports torch.
"""

from __future__ import annotations

from collections.abc import Sequence

from torch import Tensor, nn

from p2pnet.compute.backends.float32 import Float32Backend
from p2pnet.compute.layers.feedforward import GatedMLP
from p2pnet.compute.layers.rotary_attention import RotaryAttention
from p2pnet.compute.parallel import IS_FUSED

_FUSED_PACK_TOKENS = 1024  # with more, a BLAS makes up for torch's many operations


class CpuBackend(Float32Backend):
    """It fuses only within an inner loop, and layers whose weights are laid out for the kernels."""

    def run(self, module: nn.Module, inputs: Sequence[Tensor], *, mixes_tokens: bool) -> Tensor:
        fused = None
        if len(inputs) == 2 and inputs[0].shape[1] <= _FUSED_PACK_TOKENS and IS_FUSED.get():
            if isinstance(module, GatedMLP):
                fused = self._fused_mlp(module, *inputs)
            elif isinstance(module, RotaryAttention):
                fused = self._fused_attention(module, *inputs)
        return super().run(module, inputs, mixes_tokens=mixes_tokens) if fused is None else fused

    def _fused_mlp(self, module: GatedMLP, x: Tensor, adapter: Tensor) -> Tensor | None:
        layers = module.mlp().layers
        if not all(layer.has_kernel for layer in layers):
            return None
        from p2pnet.compute.backends.cpu.fused_training import FusedMLP  # llvmlite

        if not FusedMLP.supports(module.activation):
            return None
        return FusedMLP(layers, module.activation)(x, adapter)

    def _fused_attention(
        self, module: RotaryAttention, x: Tensor, adapter: Tensor
    ) -> Tensor | None:
        layers, batch = module.layers(), self.batch
        is_usual = module.sinks is None and not (module.gated or module.scales_queries)
        if not (is_usual and all(layer.has_kernel for layer in layers)):
            return None
        from p2pnet.compute.backends.cpu.fused_training import FusedAttention, short_pack

        if (pack := short_pack(tuple(batch.lengths), batch.shared, module.window)) is None:
            return None
        norms = [norm for norm in (module.q_norm, module.k_norm) if norm is not None]
        angles = () if module.rope is None else batch.angles_by_position(module.rope)
        return FusedAttention(layers, pack, module.head_dim, norms, angles)(x, adapter)
