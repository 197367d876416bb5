"""A replay of a network with frozen layers matches torch with requires_grad=False."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from frozen_specs import check_training, graph_of, spec
from torch import nn

from p2pnet.compute.quantization import dequantize, quantize
from p2pnet.compute.state import decode_state, encode_state, weights_of
from p2pnet.from_torch.models import states_of
from p2pnet.graph.spec import load_spec
from p2pnet.vnode.training.local_trainer import LocalTrainer


class Speaker(nn.Module):
    """A small language model with a tied head."""

    def __init__(self) -> None:
        super().__init__()
        self.words = nn.Embedding(16, 8)
        self.attention = nn.MultiheadAttention(8, 2, batch_first=True)
        self.norm = nn.LayerNorm(8)
        self.head = nn.Linear(8, 16, bias=False)
        self.head.weight = self.words.weight

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        x = self.words(tokens)
        mask = nn.Transformer.generate_square_subsequent_mask(5)
        attended, _ = self.attention(x, x, x, attn_mask=mask, is_causal=True, need_weights=False)
        logits: torch.Tensor = self.head(self.norm(x + attended))
        return logits


def images() -> nn.Sequential:
    return nn.Sequential(
        nn.Conv2d(1, 4, 3), nn.BatchNorm2d(4), nn.ReLU(), nn.Conv2d(4, 4, 3), nn.BatchNorm2d(4),
        nn.Flatten(), nn.Linear(16, 3),
    )  # fmt: skip


KINDS: dict[str, tuple[Any, tuple[int, ...], list[str]]] = {
    "tied weights": (Speaker, (5,), ["words"]),
    "attention": (Speaker, (5,), ["attention"]),
    "all before the last norm": (Speaker, (5,), ["words", "attention"]),
    "running statistics": (images, (1, 6, 6), ["0", "1", "4"]),
}


@pytest.mark.parametrize("name", KINDS)
def test_every_kind_of_layer_can_be_frozen(name: str) -> None:
    make, shape, frozen = KINDS[name]
    torch.manual_seed(4)
    torch.set_num_threads(1)
    model = make()
    for layer in frozen:  # for running statistics, that is torch's eval mode
        model.get_submodule(layer).requires_grad_(False).eval()
    graph = graph_of(model, input_shape=shape)
    trainer = LocalTrainer(graph, states_of(model, graph), 0)
    optimizer = torch.optim.Adam(
        [param for param in model.parameters() if param.requires_grad], lr=0.01
    )
    rng = np.random.default_rng(3)
    for _ in range(3):
        x = rng.integers(0, 16, (4, *shape))
        y = rng.integers(0, 3, (4, *(shape if make is Speaker else ())))
        x = x if make is Speaker else x.astype(np.float32)
        trainer.step([{next(iter(graph.inputs)): x, "y": y}])
        optimizer.zero_grad()
        prediction = model(torch.from_numpy(x)).flatten(0, y.ndim - 1)
        loss = nn.functional.cross_entropy(prediction, torch.from_numpy(y).flatten())
        loss.backward()  # type: ignore[no-untyped-call]
        optimizer.step()
    found: dict[str, Any] = {}
    for vnode, state in trainer.states().items():
        tensors, step = decode_state(state)
        assert step == (0 if vnode in frozen else 3)
        assert not (vnode in frozen and [name for name in tensors if name.startswith("opt.")])
        found |= weights_of(vnode, tensors)
    for key, wanted in model.state_dict().items():
        if key != "head.weight":
            np.testing.assert_array_equal(found[key], wanted.numpy(), key)


def test_quantized_frozen_layer_trains_like_its_dequantized_form() -> None:
    graph = load_spec(spec({"a": True, "b": False}, weights="int8"))
    matrix = np.random.default_rng(1).standard_normal((32, 32)).astype(np.float32)
    bias, packed = np.zeros(32, np.float32), quantize(matrix, "int8")
    whole = {"param.weight": dequantize(packed), "param.bias": bias}
    parts = {f"param.weight:{name}": part for name, part in packed.items()} | {"param.bias": bias}
    results = []
    for state in (whole, parts):
        trainer = LocalTrainer(graph, {"b": encode_state(state, 0)}, 0)
        trainer.step([{"x": matrix, "y": matrix}])
        results.append(trainer.states())
    assert results[0]["a"] == results[1]["a"]
    assert results[1]["b"] == encode_state(parts, 0)


@pytest.mark.runs_on("virtual asyncio")
@pytest.mark.medium
async def test_verified_training_with_frozen_layers_matches_torch(tmp_path: Path) -> None:
    await check_training(tmp_path, (0, 4), {"replicas": 2, "check": "all"})
