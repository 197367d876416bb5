"""How the layers of a model know where tokens are, and how far back they look. Pure."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

from p2pnet.errors import SpecError
from p2pnet.features.language.models.config_json import Config

NEAR, FAR, RECURRENT = "sliding_attention", "full_attention", "linear_attention"
_TURNED_IN_PART = ("phi3", "qwen3_5_text", "qwen3_5_moe_text")  # the others ignore the setting


def _given(config: Config) -> Mapping[str, Any]:
    """What config.json says of positions: transformers 5 has all in `rope_parameters`."""
    given = config.mapping("rope_scaling") or config.mapping("rope_parameters")
    if any(isinstance(entry, dict) for entry in given.values()):
        raise SpecError("positions that differ from layer to layer are not supported")
    return given


def _kind(config: Config, given: Mapping[str, Any]) -> str:
    kind = str(given.get("rope_type") or given.get("type") or "default")
    return "longrope" if config.family == "phi3" and kind in ("su", "yarn") else kind


def _original_length(config: Config, given: Mapping[str, Any], longest: int) -> int:
    """The context of a model before it was extended."""
    key = "original_max_position_embeddings"
    return config.whole(key, given.get(key, longest))


def longrope_length(config: Config, longest: int) -> int:
    """The length up to which a model with LongRoPE uses its short factors; 0 for other models."""
    given = _given(config)
    is_long = _kind(config, given) == "longrope"
    return min(_original_length(config, given, longest), longest) if is_long else 0


def rope(config: Config, longest: int, context: int) -> dict[str, Any]:
    """The settings for positions in a network for texts of up to `context` tokens."""
    given, theta = _given(config), config.number("rope_theta", 10_000.0)
    if not (short := longrope_length(config, longest)):
        return turns(config, longest, given, theta)
    # transformers chooses by the length of the text, and computes all of it again when that passes
    # `short`. A KV cache must stay valid, so the context chooses, as in llama.cpp.
    key = "long_factor" if context > short else "short_factor"
    plain = turns(config, longest, {**given, "rope_type": "default"}, theta)
    factors, pairs = given.get(key), plain.get("turned", config.head_dim) // 2
    if not isinstance(factors, list) or len(factors) != pairs:
        raise SpecError(f"config.json expects {key} to be a list of {pairs} numbers")
    scaling = Config(given, config.family)
    stretch = scaling.number("factor", longest / short)
    usual = math.sqrt(1 + math.log(stretch, max(short, 2))) if stretch > 1 else 1.0
    attention = scaling.number("attention_factor", usual)
    return plain | {"rope": "longrope", "rope_scaling": [attention, *factors]}


def turns(
    config: Config, longest: int, given: Mapping[str, Any], usual_theta: float
) -> dict[str, Any]:
    """The settings of a RotaryAttention for what config.json says of positions."""
    kind, length = _kind(config, given), _original_length(config, given, longest)
    share = given.get("partial_rotary_factor") or config.get("partial_rotary_factor") or 1.0
    try:
        theta = float(given.get("rope_theta") or usual_theta)
        factor = float(given.get("factor") or (longest / length if kind == "yarn" else 1.0))
        scaling: dict[str, list[float]] = {
            "default": [],
            "dynamic": [],  # which begins beyond the longest text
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
        partly = {} if whole else {"turned": int(config.head_dim * share)}
    except (TypeError, ValueError, ZeroDivisionError):
        raise SpecError("rope_scaling has something other than numbers") from None
    if kind not in scaling:
        raise SpecError(
            f"positions of the type {kind!r} are not supported: {', '.join(scaling)} are"
        )
    if partly and config.family not in _TURNED_IN_PART:
        raise SpecError(f"partial_rotary_factor={share} is not supported with {kind} positions")
    used = "default" if kind == "dynamic" else kind
    if kind == "yarn" and given.get("truncate") is False:
        used = "yarn_exact"
    return {"rope": used, "theta": theta, "rope_scaling": scaling[kind], **partly}


def _attention_factor(given: Mapping[str, Any], factor: float) -> float:
    """By how much YaRN sharpens attention to longer texts."""

    def scale(share: float) -> float:
        return 0.1 * share * math.log(factor) + 1.0 if factor > 1 else 1.0

    one, all_dims = given.get("mscale"), given.get("mscale_all_dim")
    return scale(one) / scale(all_dims) if one and all_dims else scale(1.0)


def layer_kinds(config: Config, layers: int, known: Sequence[str]) -> list[str]:
    """What each layer is: by `layer_types`, or as older configs and those of few words say it."""
    kinds = config.get("layer_types")
    if kinds is None:
        if config.family == "smollm3":
            near = [not it for it in turned_layers(config, layers)]
        elif config.family == "gpt_oss":
            near = [number % 2 == 0 for number in range(layers)]
        elif config.family.startswith("gemma"):
            every = config.whole("sliding_window_pattern", 6)
            near = [(number + 1) % every != 0 for number in range(layers)]
        elif RECURRENT in known:
            every = config.whole("full_attention_interval")
            near = [(number + 1) % every != 0 for number in range(layers)]
        else:
            first = config.get("max_window_layers", layers)
            near = [number >= first for number in range(layers)]
        kinds = [known[0] if it else FAR for it in near]
    unknown = sorted({str(kind) for kind in kinds} - set(known))
    if unknown or len(kinds) != layers:
        raise SpecError(f"layer_types of this checkpoint are not supported: {unknown}")
    return list(kinds)


def windows(config: Config, layers: int) -> list[dict[str, int]]:
    """How far each layer looks back."""
    window = config.get("sliding_window")
    if config.family == "llama" or not window:
        return [{}] * layers
    if config.family in ("mistral", "phi3"):
        return [{"window": int(window)}] * layers
    if not config.get("use_sliding_window", False):
        return [{}] * layers
    if config.family == "qwen3_moe":
        return [{"window": int(window)}] * layers
    kinds = layer_kinds(config, layers, (NEAR, FAR))
    return [{"window": int(window)} if kind == NEAR else {} for kind in kinds]


def turned_layers(config: Config, layers: int) -> list[bool]:
    """Which layers use positions: SmolLM3 leaves every fourth without."""
    if config.family != "smollm3":
        return [True] * layers
    given = config.get("no_rope_layers")
    if given is None:
        every = config.whole("no_rope_layer_interval", 4)
        return [(number + 1) % every != 0 for number in range(layers)]
    if len(given) < layers:
        raise SpecError(f"no_rope_layers has {len(given)} values for {layers} layers")
    return [bool(it) for it in given[:layers]]
