"""Llama-like models as networks: Llama, Mistral, Phi-3, Qwen, SmolLM and gpt-oss. Sans-I/O."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from p2pnet.errors import SpecError
from p2pnet.features.language.models.architecture import Design, Sources, head, spec_of
from p2pnet.features.language.models.config_json import Config
from p2pnet.features.language.models.experts import mixed_layers, mixture, note_experts
from p2pnet.features.language.models.positions import (
    FAR,
    RECURRENT,
    layer_kinds,
    longrope_length,
    rope,
    turned_layers,
    windows,
)

_HYBRID = ("qwen3_5_text", "qwen3_5_moe_text")  # most of their layers are recurrent


def llama(config: Config, context: int) -> Design:
    """A pre-norm transformer with RoPE, grouped-query attention and gated MLPs or MoE."""
    width, layers = config.whole("hidden_size"), config.whole("num_hidden_layers")
    longest = config.whole("max_position_embeddings")
    short = longrope_length(config, longest)
    context = context or short
    norm = {"normalized_shape": width, "eps": config.number("rms_norm_eps", 1e-6)}
    tied = bool(config.get("tie_word_embeddings", False))
    ends = {"group": "ends"} if tied else {}
    embedding = {"num_embeddings": config.whole("vocab_size"), "embedding_dim": width}
    nodes: list[dict[str, Any]] = [
        {
            "id": "embed_tokens",
            "type": "Embedding",
            "config": embedding,
            "inputs": ["tokens"],
            **ends,
        }
    ]
    placed = rope(config, longest, context)
    sources = Sources("model.", "lm_head.")
    last, norms, mixed = "embed_tokens", ["norm"], mixed_layers(config, layers)
    for number, (name, mixer, settings) in enumerate(_mixers(config, layers, placed)):
        at = f"layers.{number}"
        for id, type, given, inputs in (
            ("input_layernorm", "RMSNorm", norm, [last]),
            (name, mixer, settings, None),
            ("attended", "Add", {}, [last, f"{at}.{name}"]),
            ("post_attention_layernorm", "RMSNorm", norm, None),
            *(() if mixed[number] else [("mlp", "GatedMLP", _feed_forward(config), None)]),
        ):
            node = {"id": f"{at}.{id}", "type": type, "config": given, "group": at}
            nodes.append(node if inputs is None else node | {"inputs": inputs})
        if mixed[number]:
            nodes += mixture(config, at)
            note_experts(config, at, sources)
        norms += [f"{at}.input_layernorm", f"{at}.post_attention_layernorm"]
        norms += [f"{at}.{name}.{qk}" for qk in ("q_norm", "k_norm") if settings.get("qk_norm")]
        last = f"{at}.output"
        ends_at = {"type": "Add", "inputs": [f"{at}.attended", f"{at}.mlp"], "group": at}
        nodes.append({"id": last, **ends_at})
    nodes.append({"id": "norm", "type": "RMSNorm", "config": norm, **ends})
    nodes.append(head(tied, "embed_tokens", embedding))
    if config.family in _HYBRID:
        sources.centre(norms)
    if config.family == "phi3":  # its QKV and gate/up projections are fused
        heads, kv_heads = (count * config.head_dim for count in _heads(config))
        for number in range(layers):
            rows = {"q_proj": heads, "k_proj": kv_heads, "v_proj": kv_heads}
            sources.join(f"layers.{number}.self_attn", "qkv_proj", rows)
            each = dict.fromkeys(("gate_proj", "up_proj"), config.whole("intermediate_size"))
            sources.join(f"layers.{number}.mlp", "gate_up_proj", each)
    warning = (
        f"with a context above {short}, this model uses its long-context RoPE factors (LongRoPE) "
        "for short texts too, so its output for those differs from transformers'"
    )
    spec = spec_of(nodes, longest, context)
    return Design(spec, sources, warning=warning if 0 < short < context else "")


def _heads(config: Config) -> tuple[int, int]:
    """The numbers of query heads and of KV heads."""
    heads = config.whole("num_attention_heads")
    kv_heads = config.whole("num_key_value_heads", heads)
    if heads % kv_heads and "num_key_value_heads" not in config.given:
        kv_heads = heads
    return heads, kv_heads


def _mixers(
    config: Config, layers: int, positions: dict[str, Any]
) -> Sequence[tuple[str, str, dict[str, Any]]]:
    """The name, type and settings of each layer's token mixer: attention or Gated DeltaNet."""
    heads, kv_heads = _heads(config)
    # The other families have no such setting, and transformers ignores it there.
    bias = config.family == "qwen2" or (
        config.family not in ("mistral", "phi3") and bool(config.get("attention_bias", False))
    )
    attention = {
        "embed_dim": config.whole("hidden_size"),
        "num_heads": heads,
        "num_kv_heads": kv_heads,
        "head_dim": config.head_dim,
        "bias": bias,
        "out_bias": bias and config.family != "qwen2",
        "qk_norm": config.family in ("qwen3", "qwen3_moe", *_HYBRID),
        "eps": config.number("rms_norm_eps", 1e-6),
        "gated": config.family in _HYBRID,
        "sinks": config.family == "gpt_oss",
    }
    placed = {True: positions, False: {"rope": "none"}}
    turned, layer_windows = turned_layers(config, layers), windows(config, layers)
    found = [
        ("self_attn", "RotaryAttention", {**attention, **placed[turns], **window})
        for turns, window in zip(turned, layer_windows, strict=True)
    ]
    if config.family not in _HYBRID:
        return found
    if config.activation("hidden_act") != "silu":
        raise SpecError("recurrent layers with another activation than silu are not supported")
    recurrent = {
        "embed_dim": attention["embed_dim"],
        "num_heads": config.whole("linear_num_value_heads"),
        "num_key_heads": config.whole("linear_num_key_heads"),
        "key_dim": config.whole("linear_key_head_dim"),
        "value_dim": config.whole("linear_value_head_dim"),
        "kernel_size": config.whole("linear_conv_kernel_dim"),
        "eps": attention["eps"],
    }
    kinds = layer_kinds(config, layers, (RECURRENT, FAR))
    return [
        attention_layer if kind == FAR else ("linear_attn", "GatedDeltaNet", recurrent)
        for attention_layer, kind in zip(found, kinds, strict=True)
    ]


def _feed_forward(config: Config) -> dict[str, Any]:
    return {
        "in_features": config.whole("hidden_size"),
        "hidden": config.whole("intermediate_size"),
        "activation": config.activation("hidden_act"),
        "bias": config.family in ("llama", "smollm3") and bool(config.get("mlp_bias", False)),
    }
