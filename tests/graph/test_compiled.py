"""A network's callable subgraphs, what its owner allows, and the input gradients of a step."""

from __future__ import annotations

import json
from typing import Any

import numpy as np
import pytest

from p2pnet.compute.state import InputGradients
from p2pnet.errors import SpecError
from p2pnet.graph.compiled import (
    INPUT_GRADIENTS_KEPT,
    PART_GRADIENTS_KEPT,
    CompiledGraph,
    Subgraph,
    allows,
    is_whole,
)
from p2pnet.graph.compiler import from_json
from p2pnet.graph.memory import vnode_bytes
from p2pnet.graph.settings import EXPERTS
from p2pnet.graph.spec import load_spec
from p2pnet.graph.stages import stages_of

WIDE = {"in_features": 4, "out_features": 4}


def network(**changes: Any) -> CompiledGraph:
    """x -> a -> [b -> c] -> sum(c, x): with b and c a group, and a skip from the input."""
    spec: dict[str, Any] = {
        "name": "net",
        "inputs": {"x": {"shape": [4]}},
        "nodes": [
            {"id": "a", "type": "Linear", "config": WIDE},
            {"id": "b", "type": "Linear", "config": WIDE, "group": "g"},
            {"id": "c", "type": "ReLU", "group": "g"},
            {"id": "sum", "type": "Add", "inputs": ["c", "x"]},
        ],
        "loss": {"id": "loss", "type": "GivenGradient"},
        "optimizer": {"type": "SGD", "lr": 0.1},
    }
    return load_spec({**spec, **changes})


def test_nodes_and_groups_are_parts() -> None:
    assert network().parts == {
        "a": Subgraph("a", ("a",), ("x",), ("a",)),
        "b": Subgraph("b", ("b",), ("a",), ("b",)),
        "g": Subgraph("g", ("b", "c"), ("a",), ("c",)),
        "c": Subgraph("c", ("c",), ("b",), ("c",)),
        "sum": Subgraph("sum", ("sum",), ("c", "x"), ("sum",)),
    }


def test_group_takes_precedence_over_a_node_of_the_same_name() -> None:
    graph = network(
        nodes=[
            {"id": "ffn", "type": "Linear", "config": WIDE, "group": "ffn"},
            {"id": "act", "type": "ReLU", "group": "ffn"},
        ]
    )
    assert graph.parts["ffn"] == Subgraph("ffn", ("ffn", "act"), ("x",), ("act",))
    assert list(graph.parts) == ["ffn", "act"]
    assert is_whole(graph, graph.parts["ffn"])
    assert not is_whole(graph, graph.parts["act"])


def test_a_part_takes_each_input_once_and_may_have_several_outputs() -> None:
    graph = network(
        nodes=[
            {"id": "a", "type": "Linear", "config": WIDE, "group": "g"},
            {"id": "b", "type": "Linear", "config": WIDE, "inputs": ["x"], "group": "g"},
            {"id": "sum", "type": "Add", "inputs": ["a", "b"]},
        ]
    )
    assert graph.parts["g"] == Subgraph("g", ("a", "b"), ("x",), ("a", "b"))


def test_externally_computed_nodes_are_not_parts() -> None:
    expert = {"type": "HivemindExpert", "config": {"uid": "ffn.0"}}
    graph = network(
        nodes=[
            {"id": "a", "type": "Linear", "config": WIDE},
            {"id": "b", **expert},
            {"id": "c", "type": "ReLU", "group": "g"},
            {"id": "d", **expert, "group": "g"},
        ]
    )
    assert list(graph.parts) == ["a", "c"]


def test_heads_and_losses_are_not_parts() -> None:
    graph = network(
        learning="local", loss={"id": "loss", "type": "MSELoss"}, nodes=[
            {"id": "a", "type": "Linear", "config": WIDE},
            {"id": "b", "type": "Linear", "config": WIDE},
        ],
    )  # fmt: skip
    assert graph.parts["a"].nodes == ("a",)
    targets = [node.id for node in (*graph.nodes, graph.loss) if graph.takes_target(node.id)]
    assert len(targets) == 2
    assert not any(node in targets for part in graph.parts.values() for node in part.nodes)


@pytest.mark.parametrize("experts", EXPERTS)
def test_each_level_of_use_includes_the_previous_ones(experts: str) -> None:
    graph = network(experts=experts)
    assert [allows(graph, use) for use in EXPERTS] == [
        EXPERTS.index(use) <= EXPERTS.index(experts) for use in EXPERTS
    ]


def test_default_settings_do_not_change_the_graph() -> None:
    assert "experts" not in json.loads(network().to_json())
    graph = network(experts="train")
    assert json.loads(graph.to_json())["experts"] == "train"
    assert from_json(graph.to_json()) == graph


@pytest.mark.parametrize(
    ("changes", "why"),
    [
        ({"experts": "all"}, "experts must be one of closed, forward, gradients, train, not 'all'"),
        ({"experts": "train", "loss": {"id": "loss", "type": "MSELoss"}}, "loss is MSELoss"),
        ({"experts": "train", "staleness": 1}, "a staleness of 0"),
        ({"experts": "train", "learning": "local"}, "learning: chain"),
        ({"micro_batches": 2}, "GivenGradient needs micro_batches: 1"),
    ],
)
def test_error_says_why_callers_cannot_train(changes: dict[str, Any], why: str) -> None:
    with pytest.raises(SpecError, match=why):
        network(**changes)


def test_inputs_have_gradients_only_if_callers_train() -> None:
    for experts in EXPERTS:
        graph = network(experts=experts)
        assert graph.gradient_flows("a", 0) is (experts == "train")
        assert graph.gradient_flows("sum", 1) is (experts == "train")
        assert graph.gradient_flows("b", 0)
    tokens = network(
        experts="train",
        inputs={"t": {"shape": [3], "dtype": "int64"}},
        nodes=[
            {
                "id": "emb",
                "type": "Embedding",
                "config": {"num_embeddings": 5, "embedding_dim": 4},
            }
        ],
    )
    assert not tokens.gradient_flows("emb", 0), "whole numbers have none"


def test_hosts_reserve_memory_for_input_gradients() -> None:
    def more(vnode: str) -> int:
        return vnode_bytes(network(experts="train"), vnode) - vnode_bytes(network(), vnode)

    batch = 1024 * 4 * 4  # samples, values, bytes
    assert more("a") == (INPUT_GRADIENTS_KEPT + PART_GRADIENTS_KEPT) * batch
    # once alone, and once as the first node of a group
    assert more("b") == 2 * PART_GRADIENTS_KEPT * batch
    assert more("c") == 0  # it has no weights


def test_parts_keep_only_the_newest_steps() -> None:
    kept = InputGradients()
    for step in range(1, PART_GRADIENTS_KEPT + 2):
        kept.put_parts(step, {"a": [np.float32([[step]])]})
    assert kept.of(1, "", "a") is None
    assert kept.of(2, "", "b") is None
    assert kept.of(2, "", "a") == [np.float32([[2]])]


def test_gradients_are_summed_from_the_last_consumer_to_the_first() -> None:
    graph = network(experts="train")
    kept = InputGradients()
    kept.set_stages(stages_of(graph, ["a", "sum"]))
    one, other = np.float32([[1e8, 1.0]]), np.float32([[-1e8, 2.0]])
    kept.put(1, ("sum", 1), other)
    assert kept.of(1, "x") is None, "the other consumer's is still to come"
    kept.put(1, ("a", 0), one)
    np.testing.assert_array_equal(kept.of(1, "x"), [other + one])
    assert kept.of(2, "x") is None
    assert kept.of(1, "nothing") is None


def test_old_steps_are_released() -> None:
    kept = InputGradients()
    kept.set_stages(stages_of(network(experts="train"), ["a"]))
    for step in range(1, 100):
        kept.put(step, ("a", 0), np.full((1, 4), step, np.float32))
        there = [old for old in range(1, step + 1) if kept.of(old, "x") is not None]
        assert there == list(range(max(1, step + 1 - INPUT_GRADIENTS_KEPT), step + 1))
