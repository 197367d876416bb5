"""Runs a component on the next tokens of its sequences, given a cache of the earlier ones.

A `Layer` gets the caches with its backend. For torch's own modules, the incremental forward passes
are here.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

import torch
from torch import Tensor, nn

from p2pnet.compute.backends.plain import PlainBackend
from p2pnet.compute.components import InferenceComponent
from p2pnet.compute.layers.attention import ScaledDotProductAttention
from p2pnet.compute.operations.kv_cache import KVCache, KVCacheBatch


def new_cache(component: InferenceComponent) -> KVCache | None:
    """An empty cache; None if the component is stateless or also looks at later tokens."""
    config = component.config
    causal = config.get("causal", True) and not (config.get("bidirectional") or config.get("ahead"))
    return KVCache() if causal and component.type in _FORWARDS else None


def infer_cached(
    component: InferenceComponent, inputs: Sequence[Tensor], caches: KVCacheBatch
) -> Tensor:
    """Like `component.infer`, for the tokens that follow those in `caches`; updates the caches."""
    forward = partial(_FORWARDS[component.type], component.module, caches)
    return component.infer(inputs, forward=forward, position=caches.tokens)


def _with_backend(module: nn.Module, caches: KVCacheBatch, *inputs: Tensor) -> Tensor:
    output: Tensor = module(*inputs, backend=PlainBackend(caches))
    return output


def _dot_product_attention(
    module: ScaledDotProductAttention, caches: KVCacheBatch, *inputs: Tensor
) -> Tensor:
    query, key, value, *mask = inputs
    return module.forward(*inputs) if mask else caches.attend(query, key, value, scale=module.scale)


def _recurrent(module: nn.LSTM | nn.GRU, caches: KVCacheBatch, x: Tensor) -> Tensor:
    """Caches the state after every token, since a session can rewind to any position.

    The hidden state is stored as the keys and the cell state as the values. A GRU stores its
    hidden state as both.
    """

    def run(cache: KVCache, x: Tensor) -> Tensor:
        outputs = []
        for token in torch.split(x, 1, dim=1):
            rows, layers = cache.last(), module.num_layers
            before = rows and (_by_layer(rows[0], layers), _by_layer(rows[1], layers))
            if isinstance(module, nn.LSTM):
                output, state = nn.LSTM.forward(module, token, before)
            else:
                output, hidden = nn.GRU.forward(module, token, before and before[0])
                state = hidden, hidden
            cache.add(*(tensor.transpose(0, 1).flatten(1)[:, None] for tensor in state))
            outputs.append(output)
        return torch.cat(outputs, dim=1)

    return caches.each(run, x)


def _by_layer(row: Tensor, layers: int) -> Tensor:
    """A cached state in torch's layout, [layers, samples, values]."""
    return row.view(len(row), layers, -1).transpose(0, 1).contiguous()


_LAYERS = (
    "PositionalEmbedding", "MultiheadAttention", "RotaryAttention", "SharedKVAttention",
    "GatedDeltaNet", "ShortConv",
)  # fmt: skip
_FORWARDS: dict[str, Callable[..., Tensor]] = {
    **dict.fromkeys(_LAYERS, _with_backend),
    "ScaledDotProductAttention": _dot_product_attention,
    **dict.fromkeys(("LSTM", "GRU"), _recurrent),
}
