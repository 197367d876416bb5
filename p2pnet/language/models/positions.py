"""Translates a config's RoPE and sliding-window settings. Sans-I/O."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

from p2pnet.errors import SpecError
from p2pnet.graph.catalogue.sequences import YARN_LLAMA4
from p2pnet.language.models.config_json import Config

SLIDING, FULL, RECURRENT = "sliding_attention", "full_attention", "linear_attention"
CONV = "conv"
QUERY_BETA = "llama_4_scaling_beta"
_ALL_SLIDING = ("mistral", "ministral3", "phi3")  # if their config has a window
_PARTIAL_ROPE = ("phi3", "qwen3_5_text", "qwen3_5_moe_text")  # the others ignore the setting


def _rope_config(config: Config) -> Mapping[str, Any]:
    """The config's RoPE settings, which transformers 5 keeps in `rope_parameters`."""
    given = config.mapping("rope_scaling") or config.mapping("rope_parameters")
    if any(isinstance(entry, dict) for entry in given.values()):
        raise SpecError("RoPE settings that differ between layers are not supported")
    return given


def _kind(config: Config, given: Mapping[str, Any]) -> str:
    kind = str(given.get("rope_type") or given.get("type") or "default")
    return "longrope" if config.family == "phi3" and kind in ("su", "yarn") else kind


def _original_length(config: Config, given: Mapping[str, Any], longest: int) -> int:
    """A model's context length before it was extended."""
    key = "original_max_position_embeddings"
    return config.whole(key, given.get(key, longest))


def longrope_length(config: Config, longest: int) -> int:
    """The length up to which a model with LongRoPE uses its short factors; 0 for other models."""
    given = _rope_config(config)
    is_long = _kind(config, given) == "longrope"
    return min(_original_length(config, given, longest), longest) if is_long else 0


def unscaled_length(config: Config, longest: int) -> int:
    """The length beyond which Ministral 3 scales its queries up; 0 for other models."""
    given = _rope_config(config)
    if config.family != "ministral3" or not given.get(QUERY_BETA):
        return 0
    return min(_original_length(config, given, longest), longest)


def rope(config: Config, longest: int, context: int) -> dict[str, Any]:
    """RotaryAttention's RoPE settings for a context length of `context` tokens."""
    given, theta = _rope_config(config), config.number("rope_theta", 10_000.0)
    if 0 < (unscaled := unscaled_length(config, longest)) < context:
        yarn = rope_settings(config, longest, given, theta)
        if yarn["rope"] != "yarn":
            raise SpecError(f"{QUERY_BETA} needs YaRN: use a --context of up to {unscaled}")
        beta = Config(given, config.family).number(QUERY_BETA, 0.0)
        return yarn | {"rope": YARN_LLAMA4, "rope_scaling": [*yarn["rope_scaling"], beta]}
    if not (short := longrope_length(config, longest)):
        return rope_settings(config, longest, given, theta)
    # transformers chooses the factors by the text's length, and recomputes everything when that
    # exceeds `short`. A KV cache must stay valid, so we choose by context length, like llama.cpp.
    key = "long_factor" if context > short else "short_factor"
    plain = rope_settings(config, longest, {**given, "rope_type": "default"}, theta)
    factors, pairs = given.get(key), plain.get("turned", config.head_dim) // 2
    if not isinstance(factors, list) or len(factors) != pairs:
        raise SpecError(f"config.json expects {key} to be a list of {pairs} numbers")
    scaling = Config(given, config.family)
    stretch = scaling.number("factor", longest / short)
    usual = math.sqrt(1 + math.log(stretch, max(short, 2))) if stretch > 1 else 1.0
    attention = scaling.number("attention_factor", usual)
    return plain | {"rope": "longrope", "rope_scaling": [attention, *factors]}


def rope_settings(
    config: Config, longest: int, given: Mapping[str, Any], default_theta: float
) -> dict[str, Any]:
    """Translates a config's RoPE settings to RotaryAttention's."""
    kind, length = _kind(config, given), _original_length(config, given, longest)
    share = given.get("partial_rotary_factor") or config.get("partial_rotary_factor") or 1.0
    try:
        theta = float(given.get("rope_theta") or default_theta)
        factor = float(given.get("factor") or (longest / length if kind == "yarn" else 1.0))
        scaling: dict[str, list[float]] = {
            "default": [],
            "dynamic": [],  # takes effect only beyond the context length
            "linear": [factor],
            "proportional": [float(share), factor],
            "llama3": [
                factor,
                float(given.get("low_freq_factor") or 1.0),
                float(given.get("high_freq_factor") or 4.0),
                float(length),
            ],
            "yarn": [
                factor,
                float(length),
                float(given.get("beta_fast") or 32.0),
                float(given.get("beta_slow") or 1.0),
                float(given.get("attention_factor") or _attention_factor(given, factor)),
            ],
        }
        whole = share == 1.0 or kind == "proportional"
        partial_rope = {} if whole else {"turned": int(config.head_dim * share)}
    except (TypeError, ValueError, ZeroDivisionError):
        raise SpecError("rope_scaling has something other than numbers") from None
    if kind not in scaling:
        raise SpecError(f"RoPE of the type {kind!r} is not supported: {', '.join(scaling)} are")
    if partial_rope and config.family not in _PARTIAL_ROPE:
        raise SpecError(f"partial_rotary_factor={share} is not supported with {kind} RoPE")
    used = "default" if kind == "dynamic" else kind
    if kind == "yarn" and given.get("truncate") is False:
        used = "yarn_exact"
    return {"rope": used, "theta": theta, "rope_scaling": scaling[kind], **partial_rope}


def _attention_factor(given: Mapping[str, Any], factor: float) -> float:
    """YaRN's attention temperature factor."""

    def scale(share: float) -> float:
        return 0.1 * share * math.log(factor) + 1.0 if factor > 1 else 1.0

    one, all_dims = given.get("mscale"), given.get("mscale_all_dim")
    return scale(one) / scale(all_dims) if one and all_dims else scale(1.0)


def layer_kinds(config: Config, layers: int, known: Sequence[str]) -> list[str]:
    """Each layer's type: from `layer_types`, or derived as for configs that lack it."""
    kinds = config.get("layer_types")
    if kinds is None:
        if config.family == "smollm3":
            sliding = [not rotated for rotated in rope_layers(config, layers)]
        elif config.family == "ministral":
            sliding = [True] * layers
        elif config.family == "gpt_oss":
            sliding = [number % 2 == 0 for number in range(layers)]
        elif config.family.startswith("gemma"):
            every = config.whole("sliding_window_pattern", 6)
            sliding = [(number + 1) % every != 0 for number in range(layers)]
        elif RECURRENT in known:
            every = config.whole("full_attention_interval")
            sliding = [(number + 1) % every != 0 for number in range(layers)]
        else:
            first = config.get("max_window_layers", layers)
            sliding = [number >= first for number in range(layers)]
        kinds = [known[0] if is_sliding else FULL for is_sliding in sliding]
    unknown = sorted({str(kind) for kind in kinds} - set(known))
    if unknown or len(kinds) != layers:
        raise SpecError(f"layer_types of this checkpoint are not supported: {unknown}")
    return list(kinds)


def windows(config: Config, layers: int) -> list[dict[str, int]]:
    """Each layer's sliding-window setting."""
    window = config.get("sliding_window")
    enabled = config.family in (*_ALL_SLIDING, "ministral") or config.get("use_sliding_window")
    if config.family == "llama" or not window or not enabled:
        return [{}] * layers
    if config.family in (*_ALL_SLIDING, "qwen3_moe"):
        return [{"window": int(window)}] * layers
    kinds = layer_kinds(config, layers, (SLIDING, FULL))
    return [{"window": int(window)} if kind == SLIDING else {} for kind in kinds]


def rope_layers(config: Config, layers: int) -> list[bool]:
    """Whether each layer uses RoPE. SmolLM3 omits it in every fourth layer (NoPE)."""
    if config.family != "smollm3":
        return [True] * layers
    given = config.get("no_rope_layers")
    if given is None:
        every = config.whole("no_rope_layer_interval", 4)
        return [(number + 1) % every != 0 for number in range(layers)]
    if len(given) < layers:
        raise SpecError(f"no_rope_layers has {len(given)} values for {layers} layers")
    return [bool(flag) for flag in given[:layers]]
