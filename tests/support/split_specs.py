"""A spec that is large enough to get micro-batches by default."""

from __future__ import annotations

from typing import Any


def tagger(tokens: int = 1024, width: int = 512, **settings: Any) -> dict[str, Any]:
    """A network that predicts one of 8 classes for each token."""
    return {
        "name": "tagger",
        "inputs": {"x": {"shape": [tokens, width]}},
        "nodes": [
            {"id": "a", "type": "Linear", "config": {"in_features": width, "out_features": width}},
            {"id": "b", "type": "Linear", "config": {"in_features": width, "out_features": 8}},
        ],
        "loss": {"id": "loss", "type": "CrossEntropyLoss", "config": {"class_dim": -1}},
        "optimizer": {"type": "SGD", "lr": 0.1},
        **settings,
    }
