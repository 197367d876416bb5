"""Opens local training data for a network, without a swarm."""

from __future__ import annotations

import asyncio
from typing import Any

from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.spec import load_spec
from p2pnet.training.data.training_data import TrainingData


def open_data(ref: str, graph: CompiledGraph) -> tuple[Any, Any]:
    """Loads local data for a network. It needs no session."""
    nobody: Any = None
    return asyncio.run(TrainingData(ref).samples(nobody, graph))


def language_model(length: int) -> CompiledGraph:
    """Returns a language model with this context length."""
    return load_spec(
        {
            "name": "reader",
            "inputs": {"x": {"shape": [length], "dtype": "int64"}},
            "nodes": [
                {
                    "id": "emb",
                    "type": "Embedding",
                    "config": {"num_embeddings": 256, "embedding_dim": 256},
                }
            ],
            "loss": {"id": "loss", "type": "CrossEntropyLoss", "config": {"class_dim": -1}},
            "optimizer": {"type": "SGD", "lr": 0.1},
        }
    )
