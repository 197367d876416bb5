"""At a transformer's stage boundary, only the residual crosses, and not also its norm."""

from __future__ import annotations

from typing import Any

import pytest

from p2pnet.graph.colocation import is_same, regrouped
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.compiler import from_json
from p2pnet.graph.spec import load_spec
from p2pnet.graph.stages import stages_of

WIDE = {"in_features": 64, "out_features": 64}
NORM = {"normalized_shape": 64}


def blocks(rename: dict[str, str] | None = None, **settings: Any) -> CompiledGraph:
    """Two blocks grouped as in a traced model: each layer starts a group."""
    rows = [
        ("in", "Linear", WIDE, ["x"], "in"),
        ("norm0", "LayerNorm", NORM, ["in"], "in"),
        ("up0", "Linear", WIDE, ["norm0"], "up0"),
        ("sum0", "Add", {}, ["in", "up0"], "up0"),
        ("norm1", "LayerNorm", NORM, ["sum0"], "up0"),
        ("up1", "Linear", WIDE, ["norm1"], "up1"),
        ("sum1", "Add", {}, ["sum0", "up1"], "up1"),
        ("norm2", "LayerNorm", NORM, ["sum1"], "up1"),
        ("out", "Linear", WIDE, ["norm2"], "out"),
    ]
    names = rename or {}
    nodes = [
        {"id": id, "type": kind, "config": config, "inputs": inputs, "group": names.get(of, of)}
        for id, kind, config, inputs, of in rows
    ]
    return load_spec(
        {
            "name": "blocks", "inputs": {"x": {"shape": [64]}}, "nodes": nodes,
            "loss": {"id": "loss", "type": "MSELoss", "group": "out"},
            "optimizer": {"type": "SGD", "lr": 0.1}, **settings,
        }
    )  # fmt: skip


def groups_of(graph: CompiledGraph) -> dict[str, str]:
    return {node.id: node.group for node in graph.nodes if node.type == "LayerNorm"}


def test_norm_moves_to_the_group_that_also_needs_its_input() -> None:
    graph = regrouped(blocks())
    assert groups_of(graph) == {"norm0": "up0", "norm1": "up1", "norm2": "up1"}
    (near,) = stages_of(graph, ["in", "norm0", "up0", "sum0"])
    assert {edge.node for edge in near.outputs} == {"sum0"}
    assert from_json(graph.to_json()) == graph
    assert regrouped(graph) == graph
    assert is_same(graph, blocks())


@pytest.mark.parametrize(
    "settings", [{"learning": "local"}, {"experts": "gradients"}, {"rename": {"up0": "mine"}}]
)
def test_groups_that_affect_results_or_were_chosen_are_unchanged(settings: Any) -> None:
    graph = blocks(**settings)
    assert regrouped(graph).node("norm1").group == graph.node("norm1").group != "up1"
