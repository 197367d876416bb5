"""The dashboard's view model."""

from __future__ import annotations

from typing import Any

from p2pnet.dashboard.view_model import (
    POINTS_MAX,
    curve,
    graph_of,
    highest,
    history_of,
    traffic_of,
)
from p2pnet.graph.spec import load_spec
from p2pnet.v1.pnode_pb2 import EdgeTraffic

SPEC: dict[str, Any] = {
    "name": "words",
    "inputs": {"x": {"shape": [8], "dtype": "int64"}},
    "nodes": [
        {"id": "emb", "type": "Embedding", "config": {"num_embeddings": 16, "embedding_dim": 4}},
        {"id": "a", "type": "Linear", "config": {"in_features": 4, "out_features": 4}},
        {"id": "sum", "type": "Add", "inputs": ["a", "emb"]},
        {"id": "head", "type": "TiedLinear", "tied": "emb"},
    ],
    "loss": {"id": "loss", "type": "CrossEntropyLoss"},
    "optimizer": {"type": "Adam", "lr": 0.001},
}


def test_a_graph_has_columns_from_the_input_to_the_loss() -> None:
    rows = {row["id"]: (row["column"], row["from"]) for row in graph_of(load_spec(SPEC))}
    assert rows == {
        "emb": (0, ["sum"]),  # it also holds the tied output head
        "a": (1, ["emb"]),
        "sum": (2, ["a", "emb"]),
        "loss": (3, ["emb"]),
    }


def test_traffic_covers_only_the_drawn_edges() -> None:
    reported = [
        ("a", "sum", 1000.0), ("sum", "a", 234.0), ("emb", "loss", 5e6),
        ("a", "nothing", 1e9), ("emb", "emb", 1e9), ("emb", "a", float("nan")), ("a", "emb", -1.0),
        ("emb", "sum", float("inf")),
    ]  # fmt: skip
    edges = [EdgeTraffic(source=a, vnode=b, bytes_per_s=rate) for a, b, rate in reported]
    assert traffic_of(edges, graph_of(load_spec(SPEC))) == [
        ("emb", "loss", 5e6),
        ("a", "sum", 1200.0),  # both directions
    ]


def test_a_long_curve_is_averaged_into_stable_points() -> None:
    steps = [(step, float(step % 2), None) for step in range(1, 1000)]
    shown = curve(steps)
    assert len(shown) <= POINTS_MAX + 1
    assert {loss for _, loss, _ in shown[1:-1]} <= {0.4, 0.5, 0.6}
    assert shown[-1][0] == 999
    assert curve([*steps, (1000, 0.0, None)])[:100] == shown[:100]
    assert curve(steps[:3]) == [(1, 1.0, None), (2, 0.0, None), (3, 1.0, None)]
    assert curve([]) == []


def test_one_outlier_does_not_flatten_a_curve() -> None:
    assert highest([3.0, 2.0, 900.0, 1.0, 0.5]) == 3.0
    assert highest([3.0, 2.9, 2.8]) == 3.0
    assert highest([1.0, 5.0, 5.0, 1.0]) == 5.0
    assert highest([7.0]) == 7.0
    assert highest([1.0, 900.0]) == 1.0


def test_a_history_is_newest_first_and_marks_void_entries() -> None:
    claim = {
        "kind": "claim", "orchestrator": "o", "counts": True, "void": "", "reason": "submitted",
        "epoch": 1, "host": "a", "from": None, "commits": [5, 10],
    }  # fmt: skip
    moved = {**claim, "epoch": 2, "host": "b", "from": "a", "reason": "a has failed", "commits": []}
    forged = {**claim, "epoch": 3, "counts": False, "void": "its signature is invalid"}
    reported = history_of({"name": "n", "vnode": "v", "history": [claim, moved, forged]})
    assert [(row["what"], row["commits"], row["last_commit"]) for row in reported["rows"]] == [
        ("A void entry by o: its signature is invalid", 2, 10),
        ("Moved from a to b: a has failed", 0, None),
        ("On a: submitted", 2, 10),
    ]
