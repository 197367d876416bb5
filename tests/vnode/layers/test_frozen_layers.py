"""Frozen nodes keep their weights, and the others train as in torch with requires_grad=False."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from memory_client import MemorySession
from memory_swarm import MemorySwarm
from memory_wire import keypair_of
from small_network import batch, train
from torch import nn

from p2pnet.client import submission
from p2pnet.client.from_torch.models import spec_of, states_of
from p2pnet.client.weights import fetch_weights
from p2pnet.errors import SpecError
from p2pnet.features.verification.replay import Replay
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.compiler import from_json
from p2pnet.graph.spec import load_spec
from p2pnet.records.manifest import Terms
from p2pnet.vnode.quantization import dequantize, quantize
from p2pnet.vnode.state import decode_state, encode_state, model_digest, weights_of

pytestmark = pytest.mark.runs_on("virtual asyncio")

STEPS = 7
ADAM = {"type": "Adam", "lr": 0.01}


def mlp(*frozen: int) -> nn.Sequential:
    """Four layers, of which those at `frozen` are not trained."""
    torch.manual_seed(2)
    model = nn.Sequential(
        nn.Linear(6, 8), nn.ReLU(), nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 8), nn.ReLU(),
        nn.Linear(8, 3),
    )  # fmt: skip
    for place in frozen:
        model[place].requires_grad_(False)
    return model


def graph_of(model: nn.Module, **settings: Any) -> CompiledGraph:
    given = {"name": "small", "loss": "CrossEntropyLoss", "optimizer": ADAM, "cut_every": 3}
    return load_spec(spec_of(model, **{**given, **settings}))


def train_in_torch(model: nn.Module, steps: int, micro_batches: int, clip_norm: float) -> None:
    torch.set_num_threads(1)
    trained = [param for param in model.parameters() if param.requires_grad]
    optimizer = torch.optim.Adam(trained, lr=0.01)
    for step in range(1, steps + 1):
        x, y = map(torch.from_numpy, batch(step))
        optimizer.zero_grad()
        for part, target in zip(
            x.tensor_split(micro_batches), y.tensor_split(micro_batches), strict=True
        ):
            loss = nn.functional.cross_entropy(model(part), target)
            loss.backward(torch.tensor(len(part) / len(x)))  # type: ignore[no-untyped-call]
        if clip_norm:
            nn.utils.clip_grad_norm_(trained, clip_norm)
        optimizer.step()


CASES: dict[str, tuple[tuple[int, ...], dict[str, Any]]] = {
    "the first layers": ((0, 2), {}),
    "one in the middle": ((2,), {}),
    "first and last": ((0, 6), {"micro_batches": 2, "clip_norm": 0.05}),
    "with copies": ((0, 4), {"micro_batches": 2, "lanes": 2, "replicas": 2}),
    "checked": ((0, 4), {"replicas": 2, "check": "all"}),
}


@pytest.mark.parametrize("name", CASES)
async def test_the_rest_trains_as_in_torch(name: str, tmp_path: Path) -> None:
    frozen, settings = CASES[name]
    model = mlp(*frozen)
    graph = graph_of(model, **settings)
    async with MemorySwarm(tmp_path, "abcd") as swarm:
        session = MemorySession(swarm)
        states, terms = states_of(model, graph), Terms(hosts_min=3)
        network = await submission.submit(
            session, graph, keypair_of("owner"), states, swarm["a"].peer_id, terms
        )
        trained = await train(session, network, 4)
        hosts = {location.host for location in (await session.status(network)).locations}
        swarm.kill(sorted(hosts - {swarm["a"].peer_id})[0])
        again = await train(session, network, STEPS, first=5)
        clip_norm = settings.get("clip_norm", 0.0)
        train_in_torch(model, STEPS, settings.get("micro_batches", 1), clip_norm)
        wanted = {name: tensor.numpy() for name, tensor in model.state_dict().items()}
        if clip_norm:  # p2pnet adds the squared norms exactly, torch in float32
            weights = await fetch_weights(session, network, again.done.states)
            for name, array in wanted.items():
                np.testing.assert_allclose(weights[name], array, rtol=0, atol=1e-6, err_msg=name)
        else:
            assert again.digest == model_digest(wanted)
        genesis = (await swarm.log_of(network.network_id)).genesis
        assert genesis is not None
        for vnode, ref in genesis.states.items():
            same = {done.states[vnode].digest == ref.digest for done in (trained.done, again.done)}
            assert same == {int(vnode) in frozen}, vnode
            if int(vnode) in frozen:  # the copies lost with a host are replaced
                alive = [
                    swarm[node].peer_id for node in "abcd" if swarm[node].peer_id in swarm.nodes
                ]
                assert len(set(alive) & set(again.done.states[vnode].holders)) > 1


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
        heard, _ = self.attention(x, x, x, attn_mask=mask, is_causal=True, need_weights=False)
        logits: torch.Tensor = self.head(self.norm(x + heard))
        return logits


def pictures() -> nn.Sequential:
    return nn.Sequential(
        nn.Conv2d(1, 4, 3), nn.BatchNorm2d(4), nn.ReLU(), nn.Conv2d(4, 4, 3), nn.BatchNorm2d(4),
        nn.Flatten(), nn.Linear(16, 3),
    )  # fmt: skip


KINDS: dict[str, tuple[Any, tuple[int, ...], list[str]]] = {
    "tied weights": (Speaker, (5,), ["words"]),
    "attention": (Speaker, (5,), ["attention"]),
    "all before the last norm": (Speaker, (5,), ["words", "attention"]),
    "running statistics": (pictures, (1, 6, 6), ["0", "1", "4"]),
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
    replay = Replay(graph, states_of(model, graph), 0)
    optimizer = torch.optim.Adam(
        [param for param in model.parameters() if param.requires_grad], lr=0.01
    )
    rng = np.random.default_rng(3)
    for _ in range(3):
        x = rng.integers(0, 16, (4, *shape))
        y = rng.integers(0, 3, (4, *(shape if make is Speaker else ())))
        x = x if make is Speaker else x.astype(np.float32)
        replay.step([{next(iter(graph.inputs)): x, "y": y}])
        optimizer.zero_grad()
        prediction = model(torch.from_numpy(x)).flatten(0, y.ndim - 1)
        loss = nn.functional.cross_entropy(prediction, torch.from_numpy(y).flatten())
        loss.backward()  # type: ignore[no-untyped-call]
        optimizer.step()
    found: dict[str, Any] = {}
    for vnode, state in replay.states().items():
        tensors, step = decode_state(state)
        assert step == (0 if vnode in frozen else 3)
        assert not (vnode in frozen and [name for name in tensors if name.startswith("opt.")])
        found |= weights_of(vnode, tensors)
    for key, wanted in model.state_dict().items():
        if key != "head.weight":
            np.testing.assert_array_equal(found[key], wanted.numpy(), key)


def test_only_trained_layers_cost_memory_and_work() -> None:
    whole, partly, last = graph_of(mlp()), graph_of(mlp(2)), graph_of(mlp(0, 2, 4))
    for vnode, params in (("0", 56), ("2", 72)):
        # Adam keeps the parameters, their gradients, two copies and a step for each
        assert whole.node(vnode).state_bytes == 4 * (4 * params + 2)
        assert last.node(vnode).state_bytes == 4 * params
        assert last.memory_bytes(vnode) < whole.memory_bytes(vnode) - 12 * params
        assert last.node(vnode).flops_backward == 0
    # a gradient still flows through "2" to "0", but not beyond the first trained layer
    assert partly.node("2").flops_backward == whole.node("2").flops_backward // 2
    assert partly.gradient_flows("2", 0)
    assert not last.gradient_flows("6", 0)
    assert [node.id for node in last.nodes if last.is_reached(node.id)] == ["6"]
    assert from_json(last.to_json()) == last
    assert b"frozen" not in whole.to_json()


def spec(nodes: Mapping[str, bool], **more: Any) -> dict[str, Any]:
    layer = {"type": "Linear", "config": {"in_features": 32, "out_features": 32}}
    return {
        "name": "small", "inputs": {"x": {"shape": [32]}}, "optimizer": {"type": "SGD"},
        "nodes": [{"id": id, "trainable": trained, **layer} for id, trained in nodes.items()],
        "loss": {"id": "loss", "type": "MSELoss"}, **more,
    }  # fmt: skip


def test_quantized_frozen_layer_trains_like_its_dequantized_form() -> None:
    graph = load_spec(spec({"a": True, "b": False}, weights="int8"))
    matrix = np.random.default_rng(1).standard_normal((32, 32)).astype(np.float32)
    bias, packed = np.zeros(32, np.float32), quantize(matrix, "int8")
    whole = {"param.weight": dequantize(packed), "param.bias": bias}
    parts = {f"param.weight:{name}": part for name, part in packed.items()} | {"param.bias": bias}
    results = []
    for state in (whole, parts):
        replay = Replay(graph, {"b": encode_state(state, 0)}, 0)
        replay.step([{"x": matrix, "y": matrix}])
        results.append(replay.states())
    assert results[0]["a"] == results[1]["a"]
    assert results[1]["b"] == encode_state(parts, 0)


@pytest.mark.parametrize(
    ("given", "said"),
    [
        (spec({"a": False, "b": False}), "no node can be trained: write trainable: false once"),
        (spec({"a": False, "b": True}, learning="local"), "a: trainable: false needs learning: "),
        (spec({"a": True}, weights="int8"), "weights: int8 needs trainable: false"),
        (spec({"a": "perhaps"}), "node a.trainable: expected true or false, not 'perhaps'"),  # type: ignore[dict-item]
    ],
)
def test_invalid_freezing_is_refused(given: dict[str, Any], said: str) -> None:
    with pytest.raises(SpecError, match=said):
        load_spec(given)


def test_half_a_layer_cannot_be_frozen() -> None:
    model = mlp()
    model[2].bias.requires_grad_(False)
    with pytest.raises(SpecError, match=r"2\.bias has requires_grad=False, but 2\.weight is"):
        graph_of(model)


def test_slow_step_timeout_covers_large_steps() -> None:
    """A frozen layer's host reports long before the others, which must not count as failed."""
    assert graph_of(mlp(0)).slow_step_s == 0
    given = spec({"a": False, "b": True}, inputs={"x": {"shape": [32_768]}}, batch_max=20)
    for node in given["nodes"]:
        node["config"] = {"in_features": 32_768, "out_features": 32_768}
    assert load_spec(given).slow_step_s == 34  # 8 * 32,768^2 operations for each of 20 samples
