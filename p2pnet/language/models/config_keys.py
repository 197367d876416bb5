"""The keys that an imported config.json may have. Sans-I/O.

A family applies those of `_APPLIED` that its class in transformers does, and ignores the others as
that class does. A key that is in no list may change what the model computes, so it is refused.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Any

from p2pnet.language.checkpoints.dequantization import QUANT_KEYS
from p2pnet.language.models import generation_keys
from p2pnet.language.models.positions import FULL, QUERY_BETA, SLIDING

_ROPE_KEYS = ("rope_scaling", "rope_parameters")
# A family's function raises SpecError for the values that it does not implement.
_APPLIED = frozenset({
    "model_type", "architectures", "text_config", "dtype", "torch_dtype", *QUANT_KEYS,
    "is_causal", "per_layer_config", "tie_word_embeddings", "vocab_size", "hidden_size",
    "intermediate_size", "num_hidden_layers", "hidden_act", "rms_norm_eps", "mlp_bias",
    # attention
    "num_attention_heads", "num_key_value_heads", "head_dim", "attention_bias", "layer_types",
    "sliding_window", "use_sliding_window", "max_window_layers",
    # positions
    *_ROPE_KEYS, "max_position_embeddings", "original_max_position_embeddings", "rope_theta",
    "partial_rotary_factor", "no_rope_layers", "no_rope_layer_interval", "position_embedding_type",
    # mixtures of experts
    "num_experts", "num_local_experts", "num_experts_per_tok", "moe_intermediate_size",
    "shared_expert_intermediate_size", "norm_topk_prob", "decoder_sparse_step", "mlp_only_layers",
    "swiglu_limit", "swiglu_alpha",
    # Qwen 3.5
    "full_attention_interval", "linear_conv_kernel_dim", "linear_key_head_dim",
    "linear_value_head_dim", "linear_num_key_heads", "linear_num_value_heads",
    # Gemma
    "hidden_activation", "query_pre_attn_scalar", "sliding_window_pattern", "rope_local_base_freq",
    "attn_logit_softcapping", "final_logit_softcapping", "use_bidirectional_attention",
    "global_head_dim", "num_global_key_value_heads", "attention_k_eq_v", "num_kv_shared_layers",
    "hidden_size_per_layer_input", "vocab_size_per_layer_input", "use_double_wide_mlp",
    "enable_moe_block", "top_k_experts",
    # Granite
    "embedding_multiplier", "attention_multiplier", "residual_multiplier", "logits_scaling",
    "shared_intermediate_size", "layers_block_type",
    # LFM2
    "norm_eps", "tie_embedding", "full_attn_idxs", "conv_bias", "conv_L_cache", "block_ff_dim",
    "block_auto_adjust_ff_dim", "block_ffn_dim_multiplier", "block_multiple_of",
    # GPT-2
    "n_embd", "n_inner", "n_layer", "n_head", "n_positions", "activation_function",
    "layer_norm_epsilon", "scale_attn_weights", "scale_attn_by_inverse_layer_idx",
    # encoders
    "layer_norm_eps", "type_vocab_size", "relative_attention_num_buckets", "is_decoder",
    "add_cross_attention",
})  # fmt: skip
_WITHOUT_EFFECT = frozenset({
    # metadata
    "auto_map", "custom_pipelines", "tokenizer_class", "model_name", "name_or_path", "license",
    "finetuning_task", "task_specific_params", "prefix", "transformers.js_config",
    "is_llama_config", "organization", "max_sequence_length", "max_seq_length", "seq_length",
    "model_max_length", "tokenizer_model_max_length", "tokenizer_padding_side", "padding_side",
    # how it is computed, and what else is returned
    "return_dict", "output_past", "output_router_logits", "torchscript", "use_bfloat16",
    "attn_implementation", "experts_implementation", "use_flash_attn", "use_flash_attention",
    "use_flash_attention_2", "flash_attn", "pretraining_tp", "chunk_size_feed_forward",
    "reorder_and_upcast_attn", "fusion_config", "distributed_config",
    # only for vLLM
    "language_model_only", "dual_chunk_attention_config",
    # training
    "initializer_range", "init_method", "gradient_checkpointing", "router_aux_loss_coef",
    "loss_type", "tf_legacy_loss", "ignore_index",
    # heads that are not imported
    "id2label", "label2id", "num_labels", "problem_type", "tie_encoder_decoder",
    "cross_attention_hidden_size", "num_nextn_predict_layers",
    # Published configs repeat other keys, or the shapes of tensors, with these.
    "n_ctx", "n_special", "predict_special_tokens", "directionality", "num_heads",
    "experts_per_token", "expert_intermediate_size", "initial_context_length", "use_qk_norm",
    "qkv_bias", "attn_output_gate", "block_dim", "block_norm_eps", "conv_dim", "conv_dim_out",
    "theta", "embedding_size",
    # of Granite's Mamba layers, which `layer_types` must not have
    "time_step_limit", "time_step_min", "time_step_max",
    # of image encoders
    "spatial_merge_size", "scale_factor", "perceiver_config", "use_thumbnail", "tile_size",
    "min_tiles", "max_tiles", "max_pixels_tolerance", "encoder_patch_size", "downsample_factor",
    "downsample_ratio", "pixel_shuffle_factor", "use_resampler", "resampler_config",
})  # fmt: skip
_WITHOUT_EFFECT_PATTERN = re.compile(
    r"(_|p2pnet_|unsloth_).*|.*_version"  # metadata
    r"|.*_token_(id|ids|index)"
    r"|.*(dropout|dropout_prob|_pdrop|_init_scale|_xavier_init)"  # training
    r"|(summary|pooler|mtp|mamba)_.*"  # layers that are not imported
    r"|(.*_)?(vision|image|video|audio|mm|projector)_.*"
)
# Published configs have these keys with these values, which describe what the family does anyway.
_NEUTRAL = {
    "is_encoder_decoder": False, "pruned_heads": {}, "rope_interleaved": False,
    "use_pos_enc": True, "block_use_swiglu": True, "normalization_function": "rmsnorm",
    "output_gate_type": "swish", "use_mrope": False, "lm_head_bias": False, "bias": False,
    "interpolate_factor": 1, "full_attn_mod": 1,
}  # fmt: skip
_ROPE_APPLIED = frozenset({
    "rope_type", "type", "rope_theta", "factor", "original_max_position_embeddings",
    "partial_rotary_factor", "attention_factor", "beta_fast", "beta_slow", "mscale",
    "mscale_all_dim", "truncate", "low_freq_factor", "high_freq_factor", "short_factor",
    "long_factor", QUERY_BETA,
})  # fmt: skip
# For text, the axes of multimodal RoPE coincide. transformers reads none of the others.
_ROPE_WITHOUT_EFFECT = frozenset({
    "mrope_section", "mrope_interleaved", "max_position_embeddings", "finetuned", "attn_factor",
})  # fmt: skip


def unsupported_keys(config: Mapping[str, Any]) -> dict[str, Any]:
    """The settings of a config, and of its text model, that would be ignored but may matter."""
    return dict(_unsupported(config))


def _unsupported(config: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    for key, value in config.items():
        if key == "text_config" and isinstance(value, dict):
            yield from _unsupported(value)
        elif key in _ROPE_KEYS and isinstance(value, dict):
            yield from _unsupported_in_rope(value)
        elif value is not None and not _is_known(key, value):
            yield key, value


def _is_known(key: str, value: Any) -> bool:
    if key in _NEUTRAL:
        return bool(value == _NEUTRAL[key])
    listed = key in _APPLIED or key in _WITHOUT_EFFECT or key in generation_keys.KNOWN
    return listed or _WITHOUT_EFFECT_PATTERN.fullmatch(key) is not None


def _unsupported_in_rope(rope: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    for key, value in rope.items():
        if key in (SLIDING, FULL) and isinstance(value, dict):
            yield from _unsupported_in_rope(value)
        elif value is not None and key not in _ROPE_APPLIED | _ROPE_WITHOUT_EFFECT:
            yield key, value
