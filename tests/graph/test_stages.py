"""Pipeline stages: no stage waits for something that depends on it."""

from __future__ import annotations

import random
from itertools import pairwise

import pytest

from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.compiler import compile_graph
from p2pnet.graph.settings import Draft, TensorSpec
from p2pnet.graph.stages import (
    InputEdge,
    OutputEdge,
    Stage,
    inference_stages_of,
    stages_of,
    sums_of,
)

LINEAR = {"in_features": 4, "out_features": 4}


def graph_of(nodes: dict[str, list[str]]) -> CompiledGraph:
    drafts = [
        Draft(node, "Add", {}, tuple(refs))
        if len(refs) > 1
        else Draft(node, "Linear", LINEAR, tuple(refs))
        for node, refs in nodes.items()
    ]
    return compile_graph(
        name="net",
        inputs={"x": TensorSpec((4,))},
        nodes=drafts,
        loss=Draft("loss", "MSELoss", {}, (list(nodes)[-1],)),
        optimizer="SGD",
        optimizer_config={},
    )


RESIDUAL = graph_of({"a": ["x"], "b": ["a"], "c": ["b"], "sum": ["a", "c"], "out": ["sum"]})


def nodes_of(stages: tuple[Stage, ...]) -> list[tuple[str, ...]]:
    return [stage.nodes for stage in stages]


def test_network_on_one_host_is_one_stage() -> None:
    [stage] = stages_of(RESIDUAL, RESIDUAL.vnodes())
    assert stage.nodes == ("a", "b", "c", "sum", "out", "loss")
    assert stage.inputs == (InputEdge("a", 0, "x", False), InputEdge("loss", 1, "y", False))
    assert stage.outputs == ()
    assert stage.learns


def test_residual_block_is_split_at_a_remote_input() -> None:
    first, second = stages_of(RESIDUAL, ["a", "b", "sum"])
    assert (first.nodes, second.nodes) == (("a", "b"), ("sum",))
    assert first.outputs == (OutputEdge("a", "sum", 0, True), OutputEdge("b", "c", 0, True))
    assert second.inputs == (InputEdge("sum", 0, "a", True), InputEdge("sum", 1, "c", True))
    assert nodes_of(stages_of(RESIDUAL, ["c", "out", "loss"])) == [("c",), ("out", "loss")]


def test_two_hosts_do_not_wait_for_each_other() -> None:
    """Stages formed from convex sets would: a1 -> b1 and b2 -> a2."""
    graph = graph_of({"a1": ["x"], "b2": ["x"], "b1": ["a1"], "a2": ["b2"], "end": ["b1", "a2"]})
    assert nodes_of(stages_of(graph, ["a1", "a2"])) == [("a1",), ("a2",)]
    assert nodes_of(stages_of(graph, ["b1", "b2"])) == [("b2",), ("b1",)]


def test_consumers_of_the_same_tensor_share_a_stage() -> None:
    """A residual connection and its branch can all start once `a` arrives."""
    [stage] = stages_of(RESIDUAL, ["b", "c", "sum", "out", "loss"])
    assert stage.nodes == ("b", "c", "sum", "out", "loss")
    assert [edge.source for edge in stage.inputs] == ["a", "a", "y"]
    assert sums_of(RESIDUAL, stage) == [(1, 0)]  # the last consumer's gradient comes first


def test_only_gradients_that_torch_adds_first_are_added() -> None:
    graph = graph_of({"a": ["x"], "b": ["a"], "c": ["a", "a"], "d": ["a"], "end": ["b", "c", "d"]})

    def sums(*here: str) -> list[list[tuple[str, int]]]:
        [stage] = stages_of(graph, here)
        edges = [(edge.node, edge.slot) for edge in stage.gradients_out]
        return [[edges[place] for place in places] for places in sums_of(graph, stage)]

    assert sums("b", "c", "d") == [[("d", 0), ("c", 0), ("c", 1), ("b", 0)]]
    assert sums("c", "d") == [[("d", 0), ("c", 0), ("c", 1)]]
    assert sums("b", "d") == []
    assert sums("b", "c") == []


def test_forward_passes_leave_the_loss_out() -> None:
    [stage] = inference_stages_of(RESIDUAL, RESIDUAL.vnodes())
    assert stage.nodes == ("a", "b", "c", "sum", "out")
    assert stage.inputs == (InputEdge("a", 0, "x", False),)
    assert stage.outputs == ()
    assert inference_stages_of(RESIDUAL, ["loss"]) == ()


@pytest.mark.parametrize("seed", range(40))
def test_no_placement_of_any_graph_deadlocks(seed: int) -> None:
    """Stages form no cycle: each can run with all its inputs at once, forward and backward."""
    rng = random.Random(seed)
    nodes: dict[str, list[str]] = {}
    for index in range(rng.randint(3, 14)):
        names = ["x", *nodes]
        count = rng.choice((1, 1, 2, 3))
        nodes[f"n{index}"] = [rng.choice(names[-5:]) for _ in range(count)]
    ends = [node for node in nodes if not any(node in refs for refs in nodes.values())]
    nodes["end"] = [*ends, ends[0]]
    graph = graph_of(nodes)
    hosts = [[] for _ in range(rng.randint(1, 4))]
    for vnode in graph.vnodes():
        rng.choice(hosts).append(vnode)
    stages = [stage for host in hosts for stage in stages_of(graph, host)]
    assert sorted(n for stage in stages for n in stage.nodes) == sorted([*nodes, "loss"])

    done: set[str] = set()
    waiting = list(stages)
    order = []
    while waiting:
        ready = [s for s in waiting if all(e.source in {"x", "y", *done} for e in s.inputs)]
        assert ready, "stages wait for each other"
        for stage in ready:
            waiting.remove(stage)
            order.append(stage)
            done.update(stage.nodes)
    back: set[str] = set()
    for stage in reversed(order):
        assert all(edge.consumer in back for edge in stage.outputs)
        back.update(stage.nodes)
    for stage in stages:
        assert all(
            one < other for one, other in pairwise(map(list(graph_order(graph)).index, stage.nodes))
        )


def graph_order(graph: CompiledGraph) -> list[str]:
    return [*(node.id for node in graph.nodes), graph.loss.id]
