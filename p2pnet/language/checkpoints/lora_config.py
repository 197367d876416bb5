"""Interprets a PEFT `adapter_config.json`, which must describe plain LoRA. Sans-I/O."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from typing import Any

from p2pnet.errors import SpecError
from p2pnet.language.checkpoints.model_files import ADAPTER_CONFIG

# The keys of PEFT's LoraConfig, in three groups. Any other key must be unset.
APPLIED = (
    "peft_type", "init_lora_weights", "r", "rank_pattern", "lora_alpha", "alpha_pattern",
    "use_rslora", "target_modules", "exclude_modules", "layers_to_transform", "layers_pattern",
)  # fmt: skip
# Metadata, training settings, and settings that matter only together with a refused one.
WITHOUT_EFFECT = (
    "task_type", "auto_mapping", "peft_version", "base_model_name_or_path", "revision",
    "inference_mode", "runtime_config", "lora_dropout", "fan_in_fan_out", "merge_weights",
    "megatron_core", "qalora_group_size", "ensure_weight_tying", "loftq_config", "eva_config",
    "corda_config", "astra_config", "lora_ga_config",
)  # fmt: skip
REFUSED = {
    "bias": "also changes the model's biases",
    "lora_bias": "adds biases",
    "use_dora": "rescales the weights (DoRA)",
    "use_qalora": "pools each layer's inputs (QA-LoRA)",
    "use_bdlora": "has block-diagonal matrices (BD-LoRA)",
    "modules_to_save": "replaces whole modules",
    "trainable_token_indices": "changes token embeddings",
    "layer_replication": "repeats layers",
    "target_parameters": "changes parameters outside linear layers",
    "alora_invocation_tokens": "is active only after certain tokens (aLoRA)",
    "arrow_config": "routes between several adapters (Arrow)",
    "kasa_config": "truncates the base weights (KaSA)",
    "monteclora_config": "samples its weights (MonteCLoRA)",
    "velora_config": "is a VeLoRA variant",
    "megatron_config": "is for Megatron's parallel layers",
}
# Initializations that leave the base weights unchanged; the others subtract from them.
_PLAIN_INITS = ("gaussian", "eva", "orthogonal", "mica", "nora")
_CONVERTIBLE_INITS = ("pissa", "olora", "corda", "astra", "lora_ga")
_MERGE = "merge it into the model with peft's merge_and_unload(), and import that model"
_DEFAULT = 8  # peft's r and lora_alpha


class LoraConfig:
    """A LoRA adapter's settings. Layers are named as in the base model, without PEFT's prefix.

    Raises:
        SpecError: with these settings PEFT would compute something other than W + scale * B A.
    """

    def __init__(self, settings: Mapping[str, Any]) -> None:
        self._settings = settings
        if (kind := settings.get("peft_type") or "LORA") != "LORA":
            raise SpecError(f"adapters of peft_type {kind!r} are not supported: only LORA is")
        for key, value in settings.items():
            if not value or (key, value) == ("bias", "none") or key in (*APPLIED, *WITHOUT_EFFECT):
                continue
            if key in REFUSED:
                raise SpecError(
                    f"adapters with {key}={_shown(value)} are not supported, since such an "
                    f"adapter {REFUSED[key]}: {_MERGE}"
                )
            raise SpecError(
                f"{ADAPTER_CONFIG} sets {key[:60]}={_shown(value)}, which p2pnet does not know: "
                f"remove that key if it does not change the adapter's results, or else {_MERGE}"
            )
        _check_init(settings.get("init_lora_weights"))

    def scale(self, layer: str, rank: int) -> float:
        """The multiplier of B A for a layer whose matrices have this rank; raises SpecError."""
        if not self._is_target(layer):
            raise SpecError(
                f"the adapter has weights for {layer}, which its {ADAPTER_CONFIG} excludes "
                "(target_modules, exclude_modules, layers_to_transform): save it again with peft"
            )
        if (wanted := self._for_layer("r", "rank_pattern", layer)) != rank:
            raise SpecError(
                f"the adapter's weights for {layer} have the rank {rank}, but its {ADAPTER_CONFIG} "
                f"says {_shown(wanted)}: are both files from the same adapter?"
            )
        alpha = self._for_layer("lora_alpha", "alpha_pattern", layer)
        if type(alpha) not in (int, float) or not 0 < alpha < 1e30:
            raise SpecError(
                f"{ADAPTER_CONFIG} expects lora_alpha to be a number above 0, not {_shown(alpha)}"
            )
        return float(alpha / (math.sqrt(rank) if self._typed("use_rslora", bool) else rank))

    def _for_layer(self, key: str, patterns: str, layer: str) -> Any:
        """The value of the first pattern that matches the name's end, else of `key`."""
        for pattern, value in (self._typed(patterns, dict) or {}).items():
            if _match(patterns, rf"(.*\.)?({pattern})", layer):
                return value
        return self._settings.get(key, _DEFAULT)

    def _is_target(self, layer: str) -> bool:
        if self._matches("exclude_modules", layer):
            return False
        targets = self._typed("target_modules", str, list)
        if (
            not targets
            or targets == "all-linear"
            or (isinstance(targets, list) and layer in targets)
        ):
            return True
        if not self._matches("target_modules", layer):
            return False
        blocks = self._typed("layers_to_transform", int, list)
        if blocks is None or blocks == []:
            return True
        number = re.search(r"\.(\d+)\.", layer)
        return bool(number and int(number[1]) in (blocks if isinstance(blocks, list) else [blocks]))

    def _matches(self, key: str, layer: str) -> bool:
        """Whether the layer matches the setting, a regex or a list of name suffixes."""
        given = self._typed(key, str, list) or []
        if isinstance(given, str):
            return _match(key, given, layer)
        return any(f".{layer}".endswith(f".{end}") for end in given)

    def _typed(self, key: str, *types: type) -> Any:
        value = self._settings.get(key)
        if value is not None and type(value) not in types:
            raise SpecError(f"{ADAPTER_CONFIG} has an invalid {key}: {_shown(value)}")
        return value


def _check_init(init: object) -> None:
    if init is None or isinstance(init, bool) or str(init).lower() in _PLAIN_INITS:
        return
    advice = _MERGE
    if str(init).lower().startswith(_CONVERTIBLE_INITS):
        advice = (
            "convert it to plain LoRA with peft's "
            f"save_pretrained(path_initial_model_for_weight_conversion=...), or {_MERGE}"
        )
    raise SpecError(
        f"adapters with init_lora_weights={_shown(init)} are not supported, since they are "
        f"trained on changed base weights: {advice}"
    )


def _match(key: str, pattern: str, layer: str) -> bool:
    try:
        return re.fullmatch(pattern, layer) is not None
    except re.error as error:
        raise SpecError(f"{ADAPTER_CONFIG} has an invalid pattern in {key}: {error}") from None


def _shown(value: object) -> str:
    return repr(value)[:80]
