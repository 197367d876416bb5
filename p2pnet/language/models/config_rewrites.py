"""Rewrites an imported config.json so that it states what transformers computes. Sans-I/O.

`design` must give a stored config the same layers in every version, so this comes before storing.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from p2pnet.errors import SpecError
from p2pnet.language.models.config_json import ALIASES, Config
from p2pnet.language.models.families import text_part
from p2pnet.language.models.positions import FULL, SLIDING

_ALL_LAYERS_ROUTE = {"norm_topk_prob": True, "decoder_sparse_step": 1, "mlp_only_layers": []}
# Settings of related families, which are constants in these.
_CONSTANTS: dict[str, dict[str, Any]] = {
    "qwen3_5_moe_text": _ALL_LAYERS_ROUTE,
    "gpt_oss": {**_ALL_LAYERS_ROUTE, "use_sliding_window": True},
    "gemma4_text": {"sliding_window_pattern": 6},
    "gemma4_unified_text": {"sliding_window_pattern": 6},
}
_GEMMAS = ("gemma3_text", "gemma4_text", "gemma4_unified_text")  # with RoPE settings by layer type


def text_model(config: Mapping[str, Any]) -> dict[str, Any]:
    """The config of a checkpoint's text model; raises SpecError."""
    found = dict(text_part(config))
    family = str(found.get("model_type"))
    found |= {key: value for key, value in _CONSTANTS.get(family, {}).items() if key in found}
    if family == "mistral" and "layer_types" in found:
        if config.get("model_type") == "mistral":  # as Ministral 8B was published
            found["model_type"] = "ministral"
        else:  # within a multimodal model, all layers have the window
            del found["layer_types"]
    if family == "gpt2":  # of two names for a size, the one of other families counts
        both = (key for key, alias in ALIASES.items() if key in found and alias in found)
        found |= {key: found[ALIASES[key]] for key in both}
    if family == "granitemoehybrid" and found.get("layers_block_type"):
        found["layer_types"] = found.pop("layers_block_type")
    kinds = found.get("layer_types")
    if family == "smollm3" and isinstance(kinds, list) and SLIDING in kinds:
        found["use_sliding_window"] = True
    if family in _GEMMAS and found.get("rope_parameters"):
        found = _with_whole_rope_parameters(Config(found, family))
    return found


def _with_whole_rope_parameters(config: Config) -> dict[str, Any]:
    """Moves the older keys that complete Gemma's `rope_parameters` into it."""
    found, rope = dict(config.given), dict(config.mapping("rope_parameters"))
    by_type = Config(rope, config.family)
    if config.family == "gemma3_text":
        if scaling := config.mapping("rope_scaling"):
            rope[FULL] = {**by_type.mapping(FULL), **scaling}
            del found["rope_scaling"]
    elif theta := config.get("rope_theta"):
        rope |= {kind: {"rope_theta": theta, **by_type.mapping(kind)} for kind in (SLIDING, FULL)}
    return found | {"rope_parameters": rope}


def check_rope_keys(given: Mapping[str, Any]) -> None:
    """Raises SpecError if a text model's RoPE settings stand where they would not be read."""
    config = Config(given, given["model_type"])
    scaling, parameters = (given.get(key) for key in ("rope_scaling", "rope_parameters"))
    if config.family in _GEMMAS:
        is_flat = config.mapping("rope_parameters").keys() - {SLIDING, FULL}
        if is_flat or (scaling and config.family != "gemma3_text"):
            raise SpecError(
                f"config.json has {'rope_parameters' if is_flat else 'rope_scaling'} for all "
                f"layers, but this model needs them by type: put them into {FULL} or {SLIDING} "
                "within rope_parameters"
            )
    elif scaling and parameters:
        theta = config.mapping("rope_parameters").get("rope_theta")
        used = config.mapping("rope_scaling").get("rope_theta") or config.number("rope_theta", 1e4)
        if theta not in (None, used):
            raise SpecError(
                "config.json has rope_scaling, which would replace its rope_parameters and lose "
                f"rope_theta={theta!r:.40}: move the keys of rope_scaling into rope_parameters"
            )
