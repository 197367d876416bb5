"""Translates a GGUF file's metadata to the config.json of transformers. Sans-I/O."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np

from p2pnet.errors import SpecError
from p2pnet.hops.tensors import Array
from p2pnet.language.checkpoints.gguf_header import Tensor
from p2pnet.language.models.config_json import CAUSAL_LM_CLASSES
from p2pnet.language.models.positions import CONV, FULL, QUERY_BETA, RECURRENT, SLIDING

Json = dict[str, Any]

# Tensors that become RoPE settings.
_ROPE_FREQS = "rope_freqs.weight"
_ROPE_FACTORS = {f"{kind}_factor": f"rope_factors_{kind}.weight" for kind in ("short", "long")}
# Settings that llama.cpp applies, but that we support for only some families, or none.
_RARE = (
    "logit_scale", "embedding_scale", "residual_scale", "attn_logit_softcapping",
    "final_logit_softcapping", "attention.scale", "attention.clamp_kqv", "attention.max_alibi_bias",
    "attention.sliding_window", "attention.temperature_scale", "expert_count",
    "expert_weights_scale", "rope.scaling.yarn_log_multiplier", "rope.scaling.alpha",
)  # fmt: skip
_YARN_KEYS = {"beta_fast": "beta_fast", "beta_slow": "beta_slow", "attention_factor": "attn_factor"}
# By GGUF's keys: Granite's keys in config.json, and Ministral 3's in its RoPE settings.
GRANITE_KEYS = {
    "embedding_scale": "embedding_multiplier",
    "attention.scale": "attention_multiplier",
    "residual_scale": "residual_multiplier",
    "logit_scale": "logits_scaling",
}
MINISTRAL_KEYS = {
    "rope.scaling.yarn_log_multiplier": "mscale_all_dim",
    "attention.temperature_scale": QUERY_BETA,
}
_UNROTATED = 1e29  # a divisor in `_ROPE_FREQS` from which a pair counts as not rotated


class Metadata:
    """A model's GGUF metadata. Getters raise SpecError for a missing or mistyped value.

    Args:
        read: reads a small tensor; None before the download, when only the header is validated.

    Attributes:
        used: the keys and tensors that were read; all others must have no effect on the model.
    """

    def __init__(
        self,
        values: Mapping[str, Any],
        tensors: Mapping[str, Tensor],
        read: Callable[[str], Array] | None,
    ) -> None:
        self.values, self.tensors, self._read = values, tensors, read
        self.architecture = str(values.get("general.architecture"))
        self.used: set[str] = set()

    def get(self, key: str, default: Any = None) -> Any:
        self.used.add(key)
        found = self.values.get(f"{self.architecture}.{key}", default)
        if found is None:
            raise SpecError(f"this GGUF file has no {self.architecture}.{key}: is it damaged?")
        return found

    def whole(self, key: str, default: int | None = None, least: int = 1) -> int:
        found = self.get(key, default)
        if type(found) is not int or found < least:
            raise self.unsupported(key)
        return found

    def number(self, key: str, default: float | None = None) -> float:
        found = self.get(key, default)
        if not isinstance(found, int | float):
            raise self.unsupported(key)
        return float(found)

    def by_layer(self, key: str, layers: int) -> list[Any]:
        found = self.get(key)
        if isinstance(found, list) and len(found) != layers:
            raise self.unsupported(key)
        return found if isinstance(found, list) else [found] * layers

    def only(self, key: str, wanted: Any) -> None:
        if self.get(key, wanted) != wanted:
            raise self.unsupported(key)

    def unsupported(self, key: str) -> SpecError:
        return SpecError(
            f"{self.architecture}.{key}={str(self.get(key, 0))[:80]} of this GGUF file is not "
            "supported: use a model without it"
        )

    def vector(self, tensor: str) -> Array | None:
        """A tensor that holds a setting; None if it is absent or not downloaded yet."""
        self.used.add(tensor)
        return self._read(tensor).flatten() if self._read and tensor in self.tensors else None

    def rows(self, tensor: str) -> int:
        if tensor not in self.tensors:
            raise SpecError(f"this GGUF file has no {tensor}: is it a complete language model?")
        return math.prod(self.tensors[tensor].shape[:-1])

    @property
    def layers(self) -> int:
        """The number of layers, without those for multi-token prediction."""
        layers = self.whole("block_count") - self.whole("nextn_predict_layers", 0, least=0)
        if not 0 < layers <= len(self.tensors):
            raise self.unsupported("block_count")
        return layers


def _decoder(meta: Metadata, **overrides: Any) -> Json:
    """The config common to Llama-like models, with a family's `overrides`."""
    heads, width = meta.whole("attention.head_count"), meta.whole("embedding_length")
    head_dim = meta.whole("attention.key_length", width // heads)
    meta.only("attention.value_length", head_dim)
    if "partial_rotary_factor" not in overrides:
        meta.only("rope.dimension_count", head_dim)
    theta = meta.number("rope.freq_base", overrides.pop("rope_theta", 10_000.0))
    return {
        "hidden_size": width,
        "intermediate_size": overrides.get("intermediate_size")
        or meta.whole("feed_forward_length"),
        "num_hidden_layers": meta.layers,
        "num_attention_heads": heads,
        "num_key_value_heads": overrides.get("num_key_value_heads")
        or meta.whole("attention.head_count_kv", heads),
        "head_dim": head_dim,
        "rms_norm_eps": meta.number("attention.layer_norm_rms_epsilon", 1e-6),
        "rope_theta": theta,
        "max_position_embeddings": meta.whole("context_length"),
        "vocab_size": meta.rows("token_embd.weight"),
        "tie_word_embeddings": "output.weight" not in meta.tensors,
        "attention_bias": meta.architecture != "qwen2" and "blk.0.attn_q.bias" in meta.tensors,
        "is_causal": bool(meta.get("attention.causal", True)),
        "hidden_act": "silu",
        "bos_token_id": meta.values.get("tokenizer.ggml.bos_token_id"),
        "eos_token_id": meta.values.get("tokenizer.ggml.eos_token_id"),
        **_scaling(meta),
        **overrides,
    }


def _scaling(meta: Metadata) -> Json:
    kind = meta.get("rope.scaling.type", "none")
    if kind in ("none", "longrope"):  # LongRoPE's factors are tensors
        return {}
    if kind not in ("linear", "yarn"):
        raise meta.unsupported("rope.scaling.type")
    scaling = {"rope_type": kind, "factor": meta.number("rope.scaling.factor", 1.0)}
    if kind == "yarn":
        meta.only("rope.scaling.yarn_ext_factor", 1.0)
        length = meta.whole("rope.scaling.original_context_length", meta.whole("context_length"))
        scaling["original_max_position_embeddings"] = length
        for name, key in _YARN_KEYS.items():
            if value := meta.number(f"rope.scaling.yarn_{key}", 0.0):
                scaling[name] = value
    return {"rope_scaling": scaling}


def _llama(meta: Metadata) -> Json:
    config = _decoder(meta)
    if "blk.0.ffn_up.bias" in meta.tensors:
        config["mlp_bias"] = True
    if (divisors := meta.vector(_ROPE_FREQS)) is not None:
        divisors = divisors.astype(np.float64)
        config["rope_scaling"] = llama3_scaling(divisors, config["rope_theta"], config["head_dim"])
    return config


def llama3_scaling(divisors: Array, theta: float, head_dim: int) -> Json:
    """Recovers the RoPE scaling parameters of Llama 3.1 and later.

    GGUF stores only the resulting divisor of each frequency, so this checks that the parameters
    common to these models reproduce them.
    """
    factor, low, high, length = float(divisors.max()), 1.0, 4.0, 8192
    usual = llama3_divisors(theta, head_dim, factor, low, high, length)
    if divisors.shape != usual.shape or not np.allclose(divisors, usual, rtol=1e-3):
        raise _unknown_scaling()
    return {
        "rope_type": "llama3",
        "factor": factor,
        "low_freq_factor": low,
        "high_freq_factor": high,
        "original_max_position_embeddings": length,
    }


def llama3_divisors(
    theta: float, head_dim: int, factor: float, low: float, high: float, length: float
) -> Array:
    """By how much Llama 3.1's RoPE scaling divides each frequency."""
    waves = 2 * math.pi * theta ** (np.arange(0, head_dim, 2) / head_dim)
    share = ((length / waves - low) / (high - low)).clip(0, 1)
    divisors: Array = 1 / ((1 - share) / factor + share)
    return divisors


def _unknown_scaling() -> SpecError:
    return SpecError(
        "this GGUF file's RoPE scaling is of a kind that it does not describe: use "
        "the checkpoint's directory instead"
    )


def _ministral3(meta: Metadata) -> Json:
    config = _decoder(meta)
    config["rope_parameters"] = {
        "rope_type": "default",
        "rope_theta": config.pop("rope_theta"),
        "original_max_position_embeddings": config["max_position_embeddings"],
        "mscale": 1.0,
        **config.pop("rope_scaling", {}),
        **{name: meta.number(key, 0.0) for key, name in MINISTRAL_KEYS.items()},
    }
    return config


def _kv_heads(meta: Metadata) -> list[int]:
    """Each layer's number of KV heads, which is 0 without attention and otherwise the same."""
    heads = meta.by_layer("attention.head_count_kv", meta.layers)
    if any(type(count) is not int for count in heads) or len(set(heads) - {0}) != 1:
        raise meta.unsupported("attention.head_count_kv")
    return heads


def _granite(meta: Metadata) -> Json:
    meta.only("rope.scaling.finetuned", True)  # for Granite, it says whether RoPE is used
    config = _decoder(meta, num_key_value_heads=max(_kv_heads(meta)))
    config["mlp_bias"] = "blk.0.ffn_up.bias" in meta.tensors
    for key, name in GRANITE_KEYS.items():
        usual = config["head_dim"] ** -0.5 if key == "attention.scale" else 1.0
        config[name] = meta.number(key, 0.0) or usual
    return config


def _lfm2(meta: Metadata) -> Json:
    heads = _kv_heads(meta)
    config = _decoder(meta, num_key_value_heads=max(heads))
    config["norm_eps"] = config.pop("rms_norm_eps")
    return config | {
        "layer_types": [FULL if count else CONV for count in heads],
        "conv_L_cache": meta.whole("shortconv.l_cache"),
        "block_auto_adjust_ff_dim": False,
    }


def _experts(meta: Metadata) -> Json:
    hidden = meta.whole("expert_feed_forward_length")
    return {
        "num_experts": meta.whole("expert_count"),
        "num_experts_per_tok": meta.whole("expert_used_count"),
        "moe_intermediate_size": hidden,
        "intermediate_size": hidden,  # of dense layers; these models have none
        "norm_topk_prob": bool(meta.get("expert_weights_norm", True)),
    }


def _qwen3_moe(meta: Metadata) -> Json:
    return _decoder(meta, **_experts(meta))


def _partial_rope(meta: Metadata, **overrides: Any) -> Json:
    config = _decoder(meta, partial_rotary_factor=1.0, **overrides)
    rotary_dim = meta.whole("rope.dimension_count", config["head_dim"])
    return config | {"partial_rotary_factor": rotary_dim / config["head_dim"]}


def _qwen35(meta: Metadata, **overrides: Any) -> Json:
    heads = meta.whole("ssm.time_step_rank")
    recurrent = (f"blk.{number}.ssm_a" in meta.tensors for number in range(meta.layers))
    return _partial_rope(meta, **overrides) | {
        "layer_types": [RECURRENT if yes else FULL for yes in recurrent],
        "linear_conv_kernel_dim": meta.whole("ssm.conv_kernel"),
        "linear_key_head_dim": meta.whole("ssm.state_size"),
        "linear_num_key_heads": meta.whole("ssm.group_count"),
        "linear_num_value_heads": heads,
        "linear_value_head_dim": meta.whole("ssm.inner_size") // heads,
    }


def _qwen35_moe(meta: Metadata) -> Json:
    shared = meta.whole("expert_shared_feed_forward_length")
    return _qwen35(meta, **_experts(meta), shared_expert_intermediate_size=shared)


def _gpt_oss(meta: Metadata) -> Json:
    config = _decoder(
        meta,
        num_local_experts=meta.whole("expert_count"),
        num_experts_per_tok=meta.whole("expert_used_count"),
        sliding_window=meta.whole("attention.sliding_window"),
    )
    scaling = config.get("rope_scaling", {"rope_type": "default"})
    return config | {"rope_scaling": {**scaling, "truncate": False}}  # GGUF has no key for this


def _phi3(meta: Metadata) -> Json:
    window = meta.whole("attention.sliding_window", 0, least=0)
    config = _partial_rope(meta, sliding_window=window or None, pad_token_id=None)
    vectors = {key: meta.vector(name) for key, name in _ROPE_FACTORS.items()}
    attention = meta.number("rope.scaling.attn_factor", 1.0)
    if factors := {key: vector.tolist() for key, vector in vectors.items() if vector is not None}:
        length = meta.whole("rope.scaling.original_context_length")
        config["original_max_position_embeddings"] = length
        config["rope_scaling"] = {"rope_type": "longrope", "attention_factor": attention, **factors}
    return config


def _gemma(meta: Metadata, **overrides: Any) -> Json:
    config = _decoder(meta, rope_theta=1e6, **overrides)
    del config["hidden_act"]
    window = meta.whole("attention.sliding_window", 0, least=0)
    key = "attention.sliding_window_pattern"
    if isinstance(meta.get(key, 6), list):
        sliding = meta.by_layer(key, meta.layers)
    else:
        sliding = [(number + 1) % meta.whole(key, 6) for number in range(meta.layers)]
    full = config.pop("rope_scaling", {"rope_type": "default"})
    return config | {
        "sliding_window": window or config["max_position_embeddings"],
        "layer_types": [SLIDING if window and yes else FULL for yes in sliding],
        "final_logit_softcapping": meta.number("final_logit_softcapping", 0.0) or None,
        "rope_parameters": {
            SLIDING: {"rope_type": "default", "rope_theta": meta.number("rope.freq_base_swa", 1e4)},
            FULL: {**full, "rope_theta": config.pop("rope_theta")},
        },
    }


def _gemma3(meta: Metadata) -> Json:
    config = _gemma(meta)
    # GGUF has no key for this. Only the 27B model differs; llama.cpp detects it by its depth.
    scalar_27b = config["hidden_size"] // config["num_attention_heads"]
    config["query_pre_attn_scalar"] = scalar_27b if meta.layers == 62 else config["head_dim"]
    return config


def _gemma4(meta: Metadata) -> Json:
    hidden = meta.by_layer("feed_forward_length", meta.layers)
    heads = meta.by_layer("attention.head_count_kv", meta.layers)
    experts = meta.whole("expert_count", 0, least=0)
    config = _gemma(meta, intermediate_size=hidden[0], num_key_value_heads=heads[0])
    share = 0.25
    if (divisors := meta.vector(_ROPE_FREQS)) is not None:
        rotated = int((divisors < _UNROTATED).sum())
        if (divisors[:rotated] != 1).any():
            raise _unknown_scaling()
        share = rotated / len(divisors)
    config["rope_parameters"][FULL] |= {"rope_type": "proportional", "partial_rotary_factor": share}
    head_dim = meta.whole("attention.key_length_swa")
    meta.only("rope.dimension_count_swa", head_dim)
    first_full = [*config["layer_types"], FULL].index(FULL)
    per_layer = meta.whole("embedding_length_per_layer_input", 0, least=0)
    config |= {
        "global_head_dim": config["head_dim"],
        "head_dim": head_dim,
        "num_global_key_value_heads": heads[-1],
        "attention_k_eq_v": f"blk.{first_full}.attn_v.weight" not in meta.tensors,
        "num_kv_shared_layers": meta.whole("attention.shared_kv_layers", 0, least=0),
        "use_double_wide_mlp": hidden[-1] != hidden[0],
        "hidden_size_per_layer_input": per_layer,
    }
    if per_layer:
        config["vocab_size_per_layer_input"] = meta.rows("per_layer_token_embd.weight")
    if experts:
        config |= {
            "enable_moe_block": True,
            "num_experts": experts,
            "top_k_experts": meta.whole("expert_used_count"),
            "moe_intermediate_size": meta.whole("expert_feed_forward_length"),
        }
    return config


def _gpt2(meta: Metadata) -> Json:
    return {
        "n_embd": meta.whole("embedding_length"),
        "n_inner": meta.rows("blk.0.ffn_up.weight"),
        "n_layer": meta.layers,
        "n_head": meta.whole("attention.head_count"),
        "n_positions": meta.rows("position_embd.weight"),
        "layer_norm_epsilon": meta.number("attention.layer_norm_epsilon"),
        "vocab_size": meta.rows("token_embd.weight"),
        "tie_word_embeddings": "output.weight" not in meta.tensors,
    }


def _bert(meta: Metadata) -> Json:
    """Also covers RoBERTa and XLM-RoBERTa, which equal BERT without their padding positions."""
    return {
        "hidden_size": meta.whole("embedding_length"),
        "intermediate_size": meta.whole("feed_forward_length"),
        "num_hidden_layers": meta.layers,
        "num_attention_heads": meta.whole("attention.head_count"),
        "max_position_embeddings": meta.rows("position_embd.weight"),
        "layer_norm_eps": meta.number("attention.layer_norm_epsilon"),
        "vocab_size": meta.rows("token_embd.weight"),
        "type_vocab_size": meta.rows("token_types.weight"),
    }


@dataclass(frozen=True, slots=True)
class Architecture:
    """One of llama.cpp's architectures.

    Attributes:
        model_type: its name in transformers.
        ends: end-of-generation tokens that llama.cpp recognizes by their text.
    """

    model_type: str
    config: Callable[[Metadata], Json]
    ends: tuple[str, ...] = ()


_QWEN_ENDS = ("<|im_end|>", "<|endoftext|>")
ARCHITECTURES = {
    "llama": Architecture("llama", _llama),
    "mistral3": Architecture("ministral3", _ministral3),
    "granite": Architecture("granite", _granite),
    "lfm2": Architecture("lfm2", _lfm2),
    "smollm3": Architecture("smollm3", _llama),
    "qwen2": Architecture("qwen2", _llama),
    "qwen3": Architecture("qwen3", _llama),
    "qwen3vl": Architecture("qwen3", _llama, _QWEN_ENDS),
    "qwen3moe": Architecture("qwen3_moe", _qwen3_moe, _QWEN_ENDS),
    "qwen3vlmoe": Architecture("qwen3_moe", _qwen3_moe, _QWEN_ENDS),
    "qwen35": Architecture("qwen3_5_text", _qwen35, _QWEN_ENDS),
    "qwen35moe": Architecture("qwen3_5_moe_text", _qwen35_moe, _QWEN_ENDS),
    "gpt-oss": Architecture("gpt_oss", _gpt_oss, ("<|return|>", "<|call|>")),
    "phi3": Architecture("phi3", _phi3, ("<|end|>", *_QWEN_ENDS)),
    "gemma3": Architecture("gemma3_text", _gemma3, ("<eos>", "<end_of_turn>")),
    "gemma4": Architecture("gemma4_text", _gemma4, ("<eos>", "<turn|>", "<|tool_response>")),
    "gpt2": Architecture("gpt2", _gpt2),
    "bert": Architecture("bert", _bert),
}


def config_of(meta: Metadata) -> Json:
    """Builds the config.json; raises SpecError for an unsupported model."""
    if meta.values.get("general.type") == "adapter":
        raise SpecError("this GGUF file is an adapter: import its directory, as peft wrote it")
    if meta.architecture not in ARCHITECTURES:
        raise SpecError(
            f"GGUF files of the architecture {meta.architecture[:80]!r} are not supported: "
            f"{', '.join(ARCHITECTURES)} are"
        )
    known = ARCHITECTURES[meta.architecture]
    config = known.config(meta)
    for key, neutral in (dict.fromkeys(_RARE, 0) | {"rope.scaling.attn_factor": 1}).items():
        if key not in meta.used:
            meta.only(key, neutral)
    model_class = {**CAUSAL_LM_CLASSES, "bert": "BertModel"}[known.model_type]
    return {"model_type": known.model_type, "architectures": [model_class], **config}
