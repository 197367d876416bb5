"""The interface to training data that needs a language model's own tokenizer."""

from __future__ import annotations

from pathlib import Path

from p2pnet.platforms.paths import has_separator


def is_checkpoint(model: str) -> bool:
    """Whether a model is named by a path or a hub id, rather than by its network."""
    return has_separator(model) or model.endswith(".gguf") or Path(model, "config.json").exists()
