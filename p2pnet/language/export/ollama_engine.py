"""Adapts GGUF metadata to the engine with which Ollama before 0.30 runs newer families. Sans-I/O.

It reads some settings from other keys than llama.cpp, and takes others from the published models.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

_MSCALE, _MSCALE_ALL_DIM = "rope.scaling.mscale", "rope.scaling.mscale_all_dim"
_QUERY_BETA = "rope.scaling_beta"
OLLAMA_KEYS = tuple(f"mistral3.{key}" for key in (_MSCALE, _MSCALE_ALL_DIM, _QUERY_BETA))


def ollama_values(architecture: str, values: Mapping[str, Any]) -> dict[str, Any]:
    """The metadata that only Ollama reads. All keys are without the architecture's prefix."""
    if architecture != "mistral3":
        return {}
    return {
        _MSCALE: 1.0,
        _MSCALE_ALL_DIM: values["rope.scaling.yarn_log_multiplier"],
        _QUERY_BETA: values["attention.temperature_scale"],
    }


def ignored_setting(architecture: str, values: Mapping[str, Any]) -> str:
    """Names a setting for which it is known to compute another model; "" if there is none."""
    is_yarn = values.get("rope.scaling.type") == "yarn"
    if is_yarn and architecture.startswith(("qwen3", "gemma3", "lfm2")):
        return "YaRN's attention factor"
    if architecture == "gemma3" and "attention.sliding_window" in values:
        if values["attention.sliding_window_pattern"] != min(6, values["block_count"] + 1):
            return "layer_types"
        if values["rope.freq_base_swa"] != 10_000:
            return "the sliding layers' rope_theta"
    return ""
