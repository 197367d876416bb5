"""Reads a checkpoint's config.json with the defaults of transformers. Sans-I/O."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from p2pnet.errors import SpecError

CONFIG = "config.json"
POOLING = "1_Pooling/config.json"  # of embedding models
GENERATION = "generation_config.json"
SETTINGS = (CONFIG, GENERATION, "tokenizer_config.json", "special_tokens_map.json", POOLING)

_ACTIVATIONS = {
    "silu": "silu",
    "swish": "silu",
    "gelu": "gelu",
    "gelu_python": "gelu",
    "gelu_new": "gelu_tanh",
    "gelu_fast": "gelu_tanh",
    "gelu_pytorch_tanh": "gelu_tanh",
}


def _sizes(
    vocabulary: int, width: int, hidden: int, layers: int, heads: int, positions: int
) -> dict[str, Any]:
    return {
        "vocab_size": vocabulary, "hidden_size": width, "intermediate_size": hidden,
        "num_hidden_layers": layers, "num_attention_heads": heads,
        "max_position_embeddings": positions,
    }  # fmt: skip


_MISTRAL = {
    **_sizes(32_000, 4096, 14_336, 32, 32, 131_072), "num_key_value_heads": 8,
    "sliding_window": 4096,
}  # fmt: skip
_QWEN = {"num_key_value_heads": 32, "sliding_window": 4096, "max_window_layers": 28}
_QWEN35 = {
    "num_key_value_heads": 4, "head_dim": 256,
    "linear_conv_kernel_dim": 4, "linear_key_head_dim": 128, "linear_value_head_dim": 128,
    "linear_num_key_heads": 16, "linear_num_value_heads": 32, "partial_rotary_factor": 0.25,
    "full_attention_interval": 4,
}  # fmt: skip
_GEMMA = {
    "num_key_value_heads": 4, "head_dim": 256, "hidden_activation": "gelu_pytorch_tanh",
    "tie_word_embeddings": True,
}  # fmt: skip
_GEMMA4 = {
    **_GEMMA, "global_head_dim": 512, "rope_parameters": {
        "sliding_attention": {"rope_type": "default", "rope_theta": 1e4},
        "full_attention": {
            "rope_type": "proportional", "partial_rotary_factor": 0.25, "rope_theta": 1e6,
        },
    },
}  # fmt: skip
_BERT = {
    **_sizes(30_522, 768, 3072, 12, 12, 512), "layer_norm_eps": 1e-12, "type_vocab_size": 2,
    "hidden_act": "gelu",
}  # fmt: skip
# transformers' defaults, which it omits when it writes a config.json.
DEFAULTS: dict[str, dict[str, Any]] = {
    "llama": _sizes(32_000, 4096, 11_008, 32, 32, 2048),
    "mistral": _MISTRAL,
    "ministral": _MISTRAL,
    "ministral3": {
        **_sizes(131_072, 4096, 14_336, 34, 32, 262_144), "num_key_value_heads": 8,
        "head_dim": 128, "rms_norm_eps": 1e-5, "rope_parameters": {
            "rope_type": "yarn", "rope_theta": 1e6, "factor": 16.0, "mscale": 1.0,
            "mscale_all_dim": 1.0, "original_max_position_embeddings": 16_384,
            "llama_4_scaling_beta": 0.1,
        },
    },
    "granite": _sizes(32_000, 4096, 11_008, 32, 32, 2048),
    "granitemoehybrid": {
        **_sizes(32_000, 4096, 11_008, 32, 32, 2048), "shared_intermediate_size": 1024,
        "num_local_experts": 8,
    },
    "lfm2": {
        **_sizes(65_536, 2560, 12_288, 32, 32, 128_000), "num_key_value_heads": 8,
        "rope_theta": 1e6, "tie_word_embeddings": True, "conv_L_cache": 3,
        "block_auto_adjust_ff_dim": True, "block_ffn_dim_multiplier": 1.0, "block_multiple_of": 256,
    },
    "qwen2": {**_sizes(151_936, 4096, 22_016, 32, 32, 32_768), **_QWEN},
    "qwen2_5_vl_text": {
        **_sizes(152_064, 8192, 29_568, 80, 64, 32_768), "num_key_value_heads": 8,
        "sliding_window": 4096, "max_window_layers": 80, "rms_norm_eps": 1e-5, "rope_theta": 1e6,
    },
    "qwen3": {**_sizes(151_936, 4096, 22_016, 32, 32, 32_768), **_QWEN, "head_dim": 128},
    "qwen3_moe": {
        **_sizes(151_936, 2048, 6144, 24, 32, 32_768), "num_key_value_heads": 4,
        "sliding_window": 4096, "num_experts": 128, "num_experts_per_tok": 8,
        "moe_intermediate_size": 768,
    },
    "qwen3_vl_text": {
        **_sizes(151_936, 4096, 22_016, 32, 32, 128_000), "num_key_value_heads": 32,
        "head_dim": 128, "rope_theta": 500_000.0,
    },
    "qwen3_vl_moe_text": {
        **_sizes(151_936, 2048, 5632, 24, 16, 128_000), "num_key_value_heads": 16,
        "num_experts": 60, "num_experts_per_tok": 4, "moe_intermediate_size": 1408,
        "norm_topk_prob": True, "tie_word_embeddings": True, "rope_theta": 500_000.0,
    },
    "qwen3_5_text": {**_sizes(248_320, 4096, 12_288, 32, 16, 32_768), **_QWEN35},
    "qwen3_5_moe_text": {
        **_sizes(248_320, 2048, 0, 40, 16, 32_768), **_QWEN35, "num_key_value_heads": 2,
        "num_experts": 256, "num_experts_per_tok": 8, "moe_intermediate_size": 512,
        "shared_expert_intermediate_size": 512, "norm_topk_prob": True,
    },
    "gpt_oss": {
        **_sizes(201_088, 2880, 2880, 36, 64, 131_072), "num_key_value_heads": 8, "head_dim": 64,
        "rms_norm_eps": 1e-5, "attention_bias": True, "sliding_window": 128,
        "use_sliding_window": True, "num_experts": 128, "num_experts_per_tok": 4,
        "norm_topk_prob": True, "rope_theta": 150_000.0, "rope_parameters": {
            "rope_type": "yarn", "factor": 32.0, "truncate": False,
            "original_max_position_embeddings": 4096,
        },
    },
    "smollm3": {
        **_sizes(128_256, 2048, 11_008, 36, 16, 32_768), "num_key_value_heads": 4,
        "rope_theta": 2_000_000.0, "tie_word_embeddings": True,
    },
    "phi3": {
        **_sizes(32_064, 3072, 8192, 32, 32, 4096), "rms_norm_eps": 1e-5,
        "original_max_position_embeddings": 4096,
    },
    "gemma3_text": {
        **_sizes(262_208, 2304, 9216, 26, 8, 131_072), **_GEMMA, "sliding_window": 4096,
        "query_pre_attn_scalar": 256,
    },
    "gemma4_text": {
        **_sizes(262_144, 2304, 9216, 30, 8, 131_072), **_GEMMA4, "sliding_window": 512,
        "vocab_size_per_layer_input": 262_144, "hidden_size_per_layer_input": 256,
    },
    "gemma4_unified_text": {
        **_sizes(262_144, 2304, 9216, 30, 8, 262_144), **_GEMMA4, "sliding_window": 1024,
    },
    "bert": _BERT,
    "roberta": {**_BERT, "vocab_size": 50_265, "pad_token_id": 1},
    "xlm-roberta": {**_BERT, "pad_token_id": 1},
    "mpnet": {
        **_BERT, "vocab_size": 30_527, "pad_token_id": 1, "relative_attention_num_buckets": 32,
    },
    "gpt2": {
        "vocab_size": 50_257, "n_embd": 768, "n_layer": 12, "n_head": 12, "n_positions": 1024,
        "activation_function": "gelu_new", "tie_word_embeddings": True,
    },
}  # fmt: skip
ENCODERS = ("bert", "roberta", "xlm-roberta", "mpnet")  # these embed and cannot generate
# transformers' class for each family that generates text. Other programs select by it.
CAUSAL_LM_CLASSES = {
    "llama": "LlamaForCausalLM",
    "mistral": "MistralForCausalLM",
    "ministral": "MinistralForCausalLM",
    "ministral3": "Ministral3ForCausalLM",
    "granite": "GraniteForCausalLM",
    "granitemoehybrid": "GraniteMoeHybridForCausalLM",
    "lfm2": "Lfm2ForCausalLM",
    "gpt_oss": "GptOssForCausalLM",
    "smollm3": "SmolLM3ForCausalLM",
    "phi3": "Phi3ForCausalLM",
    "qwen2": "Qwen2ForCausalLM",
    "qwen3": "Qwen3ForCausalLM",
    "qwen3_moe": "Qwen3MoeForCausalLM",
    "qwen3_5_text": "Qwen3_5ForCausalLM",
    "qwen3_5_moe_text": "Qwen3_5MoeForCausalLM",
    "gemma3_text": "Gemma3ForCausalLM",
    "gemma4_text": "Gemma4ForCausalLM",
    "gemma4_unified_text": "Gemma4UnifiedForCausalLM",
    "gpt2": "GPT2LMHeadModel",
}
ALIASES = {
    "n_embd": "hidden_size", "n_head": "num_attention_heads", "n_layer": "num_hidden_layers",
    "n_positions": "max_position_embeddings", "num_experts": "num_local_experts",
}  # fmt: skip


@dataclass(frozen=True, slots=True)
class Config:
    """The config.json of a supported model family."""

    given: Mapping[str, Any]
    family: str

    def get(self, key: str, default: Any = None) -> Any:
        """A value; `default` if it is null, or missing without a default in transformers."""
        name = key if key in self.given else ALIASES.get(key, key)
        value = self.given[name] if name in self.given else DEFAULTS[self.family].get(key)
        return default if value is None else value

    def whole(self, key: str, default: int | None = None, least: int = 1) -> int:
        """An integer of at least `least`; raises SpecError."""
        value = self.get(key, default)
        if type(value) is not int or value < least:
            raise SpecError(
                f"config.json has no {key}: a whole number of at least {least}, not {value!r}"
            )
        return value

    def mapping(self, key: str) -> Mapping[str, Any]:
        """A JSON object, empty if it is missing; raises SpecError."""
        value = self.get(key) or DEFAULTS[self.family].get(key, {})
        if not isinstance(value, dict):
            raise SpecError(f"config.json expects {key} to be an object, not {value!r}")
        return value

    def number(self, key: str, default: float) -> float:
        """A number above 0; raises SpecError."""
        value = self.get(key, default)
        if isinstance(value, bool) or not isinstance(value, int | float) or not value > 0:
            raise SpecError(f"config.json expects {key} to be a number above 0, not {value!r}")
        return float(value)

    def activation(self, key: str) -> str:
        """An activation, by the name that our components use; raises SpecError."""
        name = self.get(key, "silu")
        if name not in _ACTIVATIONS:
            raise SpecError(
                f"the activation {name!r} of this checkpoint is not supported: "
                f"{', '.join(_ACTIVATIONS)} are"
            )
        return _ACTIVATIONS[name]

    def only(self, **wanted: Any) -> None:
        """Raises SpecError unless these keys have the given values, the only supported ones."""
        for key, value in wanted.items():
            if self.get(key, value) != value:
                raise SpecError(f"{key}={self.get(key)} is not supported: only {value}")

    @property
    def head_dim(self) -> int:
        """The size of an attention head."""
        return self.whole(
            "head_dim", self.whole("hidden_size") // self.whole("num_attention_heads")
        )


def parse_object(name: str, text: str) -> dict[str, Any]:
    """Parses a JSON file that must contain an object; raises SpecError."""
    try:
        found = json.loads(text)
    except (ValueError, RecursionError) as error:
        raise SpecError(f"{name} is not JSON: {error}") from None
    if not isinstance(found, dict):
        raise SpecError(f"{name} has no JSON object")
    return found
