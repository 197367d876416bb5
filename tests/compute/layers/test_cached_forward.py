"""A component gives the same output for a sequence in chunks as for the whole sequence."""

import pytest
import torch
from component_cases import (
    GROUPED,
    check_same,
    inputs_for,
    make_component,
)
from torch import Tensor

from p2pnet.compute.cached_forward import infer_cached, new_cache
from p2pnet.compute.operations.kv_cache import KVCacheBatch
from p2pnet.errors import MalformedError

SEQUENCES = (
    "MultiheadAttention", "ScaledDotProductAttention", "RotaryAttention", "GatedDeltaNet", "LSTM",
    "GRU", "ShortConv",
)  # fmt: skip


@pytest.mark.parametrize("type", SEQUENCES)
def test_chunks_match_the_whole_sequence(type: str) -> None:
    component = make_component(type, **({"bidirectional": False} if type == "GRU" else {}))
    x = torch.randn(3, 9, 6)
    inputs = [x] * (3 if type.startswith("Scaled") else 1)
    whole = component.infer(inputs)
    cache = new_cache(component)
    assert cache is not None
    parts = [
        infer_cached(component, [tensor[:, low:high] for tensor in inputs], KVCacheBatch([cache]))
        for low, high in ((0, 4), (4, 5), (5, 8), (8, 9))
    ]
    assert torch.allclose(torch.cat(parts, dim=1), whole, atol=1e-6)
    assert cache.tokens == 9
    if type == "GatedDeltaNet":  # it caches a state instead of tokens
        assert (cache.earliest, cache.size_bytes) == (9, 4 * 3 * (2 * 3 * 4 + 14))
        return
    if type == "ShortConv":  # it caches the last two inputs
        assert (cache.earliest, cache.size_bytes) == (9, 4 * 3 * 2 * 6)
        return
    width = cache.size_bytes / (2 * 4 * 3 * 64)  # the capacity is 64 tokens
    assert width == {"RotaryAttention": 4, "LSTM": 8, "GRU": 4}.get(type, 6)


def test_positions_continue_across_chunks_up_to_the_limit() -> None:
    component = make_component("PositionalEmbedding")
    x = torch.randn(1, 9, 6)
    cache = new_cache(component)
    assert cache is not None
    caches = KVCacheBatch([cache])
    parts = [infer_cached(component, [x[:, low : low + 3]], caches) for low in (0, 3, 6)]
    assert torch.equal(torch.cat(parts, dim=1), component.infer([x]))
    with pytest.raises(MalformedError, match="v supports 9 tokens, but the sequence now has 10"):
        infer_cached(component, [x[:, :1]], caches)
    assert new_cache(make_component("Linear")) is None
    assert new_cache(make_component("MultiheadAttention", causal=False)) is None


def test_gqa_with_a_kv_cache_on_other_device() -> None:
    inputs = inputs_for("ScaledDotProductAttention", GROUPED)

    def in_parts(device: str) -> list[Tensor]:
        component = make_component("ScaledDotProductAttention", device=device)
        cache = new_cache(component)
        assert cache is not None
        parts = zip(*(tensor.split([2, 2, 1], dim=2) for tensor in inputs), strict=True)
        return [infer_cached(component, part, KVCacheBatch([cache])) for part in parts]

    check_same(in_parts)
