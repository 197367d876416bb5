"""Frozen nodes keep their weights, and the others train as in torch with requires_grad=False."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from frozen_specs import check_training, graph_of, mlp, spec

from p2pnet.errors import SpecError
from p2pnet.from_torch.conversion import convert
from p2pnet.graph.compiler import from_json
from p2pnet.graph.memory import vnode_bytes
from p2pnet.graph.spec import load_spec

pytestmark = pytest.mark.runs_on("virtual asyncio")

CASES: dict[str, tuple[tuple[int, ...], dict[str, Any]]] = {
    "the first layers": ((0, 2), {}),
    "one in the middle": ((2,), {}),
    "first and last": ((0, 6), {"micro_batches": 2, "clip_norm": 0.05}),
    "with copies": ((0, 4), {"micro_batches": 2, "lanes": 2, "replicas": 2}),
}


@pytest.mark.parametrize("name", CASES)
@pytest.mark.more
async def test_the_rest_trains_as_in_torch(name: str, tmp_path: Path) -> None:
    frozen, settings = CASES[name]
    await check_training(tmp_path, frozen, settings)


def test_only_trained_layers_cost_memory_and_work() -> None:
    whole, partly, last = graph_of(mlp()), graph_of(mlp(2)), graph_of(mlp(0, 2, 4))
    for vnode, params in (("0", 56), ("2", 72)):
        # Adam keeps the parameters, their gradients, two copies and a step for each
        assert whole.node(vnode).state_bytes == 4 * (4 * params + 2)
        assert last.node(vnode).state_bytes == 4 * params
        assert vnode_bytes(last, vnode) < vnode_bytes(whole, vnode) - 12 * params
        assert last.node(vnode).flops_backward == 0
    # a gradient still flows through "2" to "0", but not beyond the first trained layer
    assert partly.node("2").flops_backward == whole.node("2").flops_backward // 2
    assert partly.gradient_flows("2", 0)
    assert not last.gradient_flows("6", 0)
    assert [node.id for node in last.nodes if last.is_reached(node.id)] == ["6"]
    assert from_json(last.to_json()) == last
    assert b"frozen" not in whole.to_json()


@pytest.mark.parametrize(
    ("given", "message"),
    [
        (spec({"a": False, "b": False}), "no node can be trained: write trainable: false once"),
        (spec({"a": True}, weights="int8"), "weights: int8 needs trainable: false"),
        (spec({"a": "perhaps"}), "node a.trainable: expected true or false, not 'perhaps'"),  # type: ignore[dict-item]
    ],
)
def test_invalid_freezing_is_refused(given: dict[str, Any], message: str) -> None:
    with pytest.raises(SpecError, match=message):
        load_spec(given)


def test_half_a_layer_is_frozen_by_a_parameter_group() -> None:
    model = mlp()
    model[2].bias.requires_grad_(False)
    given, _ = convert(model, name="n", loss="CrossEntropyLoss", optimizer="SGD")
    graph = load_spec(given)
    assert not graph.node("2").frozen
    assert [(each.params, each.trainable) for each in graph.optimizer.groups] == [
        (("2.bias",), False)
    ]


def test_slow_step_timeout_covers_large_steps() -> None:
    """A frozen layer's host reports long before the others, which must not count as failed."""
    assert graph_of(mlp(0)).slow_step_s == 0
    given = spec({"a": False, "b": True}, inputs={"x": {"shape": [32_768]}}, batch_max=20)
    for node in given["nodes"]:
        node["config"] = {"in_features": 32_768, "out_features": 32_768}
    assert load_spec(given).slow_step_s == 34  # 8 * 32,768^2 operations for each of 20 samples
