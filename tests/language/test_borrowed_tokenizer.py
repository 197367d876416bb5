"""Only a network with the layers that its config.json describes becomes a checkpoint."""

from __future__ import annotations

import json
from typing import Any

import pytest
from tiny_language import language_graph

from p2pnet.errors import UsageError
from p2pnet.graph.adapters import Adaptation, with_adapters
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.spec import load_spec
from p2pnet.language.import_export import check_imported
from p2pnet.language.models.families import design, with_trainable_nodes

CONFIG = {
    "model_type": "llama", "vocab_size": 96, "hidden_size": 32, "intermediate_size": 48,
    "num_hidden_layers": 1, "num_attention_heads": 4, "max_position_embeddings": 64,
}  # fmt: skip
FILES = {"config.json": json.dumps(CONFIG)}


def llama(**changes: Any) -> CompiledGraph:
    return load_spec({"name": "own", **design(CONFIG | changes).spec})


def test_imported_networks_and_their_adapters_are_accepted() -> None:
    trained = load_spec({"name": "own", **with_trainable_nodes(design(CONFIG, 32).spec, ["norm"])})
    for graph in (llama(), trained, with_adapters(trained, Adaptation())):
        check_imported(graph, FILES)


def test_a_spec_that_borrows_a_tokenizer_is_refused() -> None:
    for graph in (
        language_graph(),
        with_adapters(language_graph(), Adaptation()),
        llama(hidden_size=16),
        llama(rope_theta=500.0),  # the same tensors, and other results
        llama(max_position_embeddings=128),
    ):
        with pytest.raises(UsageError, match=r"other layers.* --output weights\.safetensors"):
            check_imported(graph, FILES)
