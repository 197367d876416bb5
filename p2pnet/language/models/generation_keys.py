"""The keys that an imported generation_config.json may have. Sans-I/O."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any


def _is_number(value: Any) -> bool:
    return type(value) in (int, float) and value >= 0


def _is_token(value: Any) -> bool:
    return type(value) is int


def _are_tokens(value: Any) -> bool:
    return isinstance(value, list) and all(map(_is_token, value))


def _are_single_tokens(value: Any) -> bool:
    return isinstance(value, list) and all(_are_tokens(word) and len(word) == 1 for word in value)


# With the values that can be applied.
_APPLIED: dict[str, Callable[[Any], bool]] = {
    "do_sample": lambda value: isinstance(value, bool),
    "temperature": _is_number,
    "top_k": lambda value: type(value) is int,
    "top_p": lambda value: _is_number(value) and value <= 1,
    "min_p": lambda value: _is_number(value) and value <= 1,
    "repetition_penalty": lambda value: _is_number(value) and value > 0,
    "eos_token_id": lambda value: _is_token(value) or _are_tokens(value),
    "suppress_tokens": _are_tokens,
    "bad_words_ids": _are_single_tokens,
}
_WITHOUT_EFFECT = frozenset({
    "transformers_version", "bos_token_id", "pad_token_id", "decoder_start_token_id",
    # Each request says how much it wants, and what else is returned.
    "max_length", "max_new_tokens", "max_time", "num_return_sequences", "output_attentions",
    "output_hidden_states", "output_scores", "output_logits", "return_dict_in_generate",
    # how it is computed
    "use_cache", "cache_implementation", "cache_config", "max_cache_len", "compile_config",
    "disable_compile", "continuous_batching_config", "prefill_chunk_size", "low_memory",
    "renormalize_logits", "remove_invalid_values", "attn_implementation",
    # speculative decoding
    "use_mtp", "is_assistant", "num_assistant_tokens", "num_assistant_tokens_schedule",
    "assistant_confidence_threshold", "prompt_lookup_num_tokens", "max_matching_ngram_size",
    "assistant_early_exit", "assistant_lookbehind", "target_lookbehind", "speculation_type",
    "assistant_ensemble_weight",
    # only for beam search, which is refused
    "early_stopping", "length_penalty", "num_beam_groups", "diversity_penalty",
})  # fmt: skip
# With the value that turns each off.
_REFUSED: dict[str, Any] = {
    "num_beams": 1, "penalty_alpha": 0, "dola_layers": None, "guidance_scale": 1,
    "typical_p": 1, "top_h": None, "epsilon_cutoff": 0, "eta_cutoff": 0,
    "min_length": 0, "min_new_tokens": 0, "exponential_decay_length_penalty": None,
    "no_repeat_ngram_size": 0, "encoder_no_repeat_ngram_size": 0, "encoder_repetition_penalty": 1,
    "presence_penalty": 0, "frequency_penalty": 0,
    "begin_suppress_tokens": [], "sequence_bias": [], "force_words_ids": [], "constraints": [],
    "forced_bos_token_id": None, "forced_eos_token_id": None, "stop_strings": [],
    "token_healing": False, "watermarking_config": None,
}  # fmt: skip
KNOWN = frozenset({*_APPLIED, *_WITHOUT_EFFECT, *_REFUSED})
# transformers 4 wrote these into config.json, whether or not the model's author had chosen them.
_OLD_DEFAULTS = {
    "do_sample": False, "temperature": 1, "top_k": 50, "top_p": 1, "repetition_penalty": 1,
}  # fmt: skip
_IDS = ("bos_token_id", "eos_token_id", "pad_token_id")


def unsupported_keys(generation: Mapping[str, Any]) -> dict[str, Any]:
    """The settings of a generation config that would be ignored, but may change replies."""
    return {key: value for key, value in generation.items() if not _is_supported(key, value)}


def _is_supported(key: str, value: Any) -> bool:
    if value is None or key in _WITHOUT_EFFECT or key.startswith(("_", "p2pnet_", "unsloth_")):
        return True
    return _APPLIED[key](value) if key in _APPLIED else bool(value == _REFUSED.get(key))


def generation_config_in(config: Mapping[str, Any]) -> dict[str, Any]:
    """The generation config within a config.json; empty if that has only token ids.

    transformers reads it if there is no generation_config.json.
    """
    unset = _REFUSED | _OLD_DEFAULTS
    chosen = {
        key: value
        for key, value in config.items()
        if key in KNOWN - _WITHOUT_EFFECT - {*_IDS} and value not in (None, unset.get(key))
    }
    return chosen and chosen | {key: config[key] for key in _IDS if config.get(key) is not None}
