"""Which layers support incremental decoding, and which need the whole sequence."""

from __future__ import annotations

from typing import Any

import pytest

from p2pnet.graph.incremental_decoding import first_noncausal_node
from p2pnet.graph.spec import load_spec

WIDE = {"embed_dim": 8, "num_heads": 2}


@pytest.mark.parametrize(
    ("type", "config", "alone"),
    [
        ("Linear", {"in_features": 8, "out_features": 8}, True),
        ("MultiheadAttention", {**WIDE, "causal": True}, True),
        ("MultiheadAttention", WIDE, False),
        ("GRU", {"input_size": 8, "hidden_size": 8}, True),
        ("GRU", {"input_size": 8, "hidden_size": 4, "bidirectional": True}, False),
        ("Softmax", {"dim": -1}, True),
        ("Softmax", {"dim": 1}, False),
        ("Function", {"function": "abs"}, True),
        ("Function", {"function": "cumsum", "dim": 1}, False),
        ("Function", {"function": "cumsum", "dim": 2}, True),
    ],
    ids=str,
)
def test_noncausal_layers_are_detected(type: str, config: dict[str, Any], alone: bool) -> None:
    nodes = [
        {"id": "tokens", "type": "Embedding", "config": {"num_embeddings": 9, "embedding_dim": 8}},
        {"id": "places", "type": "PositionalEmbedding",
         "config": {"num_embeddings": 5, "embedding_dim": 8}},
        {"id": "it", "type": type, "config": config},
    ]  # fmt: skip
    spec = {
        "name": "n", "inputs": {"x": {"shape": [5], "dtype": "int64"}}, "nodes": nodes,
        "loss": {"id": "loss", "type": "MSELoss"}, "optimizer": {"type": "SGD"},
    }  # fmt: skip
    assert first_noncausal_node(load_spec(spec)) == ("" if alone else "it")
