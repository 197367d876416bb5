"""The tiny networks that a simulated community trains, and their samples."""

from __future__ import annotations

from typing import Any

import numpy as np

from p2pnet.hops.tensors import Array

MODEL = "model"
_SAMPLES, _CLASSES, _WIDTH, _LENGTH = 1024, 4, 8, 4

Job = tuple[dict[str, Any], tuple[Array, Array]]  # a spec without `rounds`, and samples


def classifier() -> Job:
    """A linear classifier of noisy one-hot vectors."""
    rng = np.random.default_rng(0)
    y = rng.integers(0, _CLASSES, _SAMPLES)
    x = rng.standard_normal((_SAMPLES, _WIDTH)).astype(np.float32)
    x[np.arange(_SAMPLES), y] += 1
    linear = {"in_features": _WIDTH, "out_features": _CLASSES}
    spec = {
        "name": MODEL,
        "inputs": {"x": {"shape": [_WIDTH], "dtype": "float32"}},
        "nodes": [{"id": "fc", "type": "Linear", "config": linear}],
        "loss": {"id": "loss", "type": "CrossEntropyLoss"},
        "optimizer": {"type": "SGD", "lr": 0.05},
        "batch_max": _SAMPLES,
    }
    return spec, (x, y)


def language_model() -> Job:
    """A bigram model of random tokens. Only language models return gradients in their rounds."""
    tokens = np.random.default_rng(0).integers(0, _CLASSES, (_SAMPLES, _LENGTH + 1))
    embedding = {"num_embeddings": _CLASSES, "embedding_dim": _WIDTH}
    linear = {"in_features": _WIDTH, "out_features": _CLASSES}
    spec = {
        "name": MODEL,
        "inputs": {"tokens": {"shape": [_LENGTH], "dtype": "int64"}},
        "nodes": [
            {"id": "embed", "type": "Embedding", "config": embedding},
            {"id": "out", "type": "Linear", "config": linear},
        ],
        "loss": {"id": "loss", "type": "CrossEntropyLoss", "config": {"class_dim": -1}},
        "optimizer": {"type": "AdamW", "lr": 0.01},
        "learning": "chain",
        "max_length": _LENGTH,
    }
    return spec, (tokens[:, :-1], tokens[:, 1:])
