"""Llama-like models as networks: Llama, Mistral, Phi-3, Qwen, SmolLM and gpt-oss. Sans-I/O."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from p2pnet.errors import SpecError
from p2pnet.language.models.architecture import Design, NetworkBuilder
from p2pnet.language.models.config_json import Config
from p2pnet.language.models.experts import add_moe, moe_layers
from p2pnet.language.models.positions import (
    FULL,
    RECURRENT,
    layer_kinds,
    longrope_length,
    rope,
    rope_layers,
    unscaled_length,
    windows,
)

_HYBRID = ("qwen3_5_text", "qwen3_5_moe_text")  # most of their layers are recurrent


def llama(config: Config, context: int) -> Design:
    """A pre-norm transformer with RoPE, grouped-query attention and gated MLPs or MoE."""
    width, layers = config.whole("hidden_size"), config.whole("num_hidden_layers")
    longest = config.whole("max_position_embeddings")
    short = longrope_length(config, longest)
    context = context or short or unscaled_length(config, longest)
    net = NetworkBuilder(config, width, config.number("rms_norm_eps", 1e-6), prefix="model.")
    ends = net.group = "ends" if config.get("tie_word_embeddings") else ""
    x = net.embedding("embed_tokens", config.whole("vocab_size"), "tokens")
    mixers = _mixers(config, layers, rope(config, longest, context))
    is_moe, qk_norms = moe_layers(config, layers), []
    for number, (name, mixer, settings) in enumerate(mixers):
        at = net.group = f"layers.{number}"
        net.norm(f"{at}.input_layernorm")
        x = net.add(f"{at}.attended", "Add", {}, x, net.add(f"{at}.{name}", mixer, settings))
        normed = net.norm(f"{at}.post_attention_layernorm")
        if is_moe[number]:
            add_moe(net, f"{at}.mlp", normed)
        else:
            net.add(f"{at}.mlp", "GatedMLP", _feed_forward(config))
        x = net.add(f"{at}.output", "Add", {}, x, f"{at}.mlp")
        qk_norms += [f"{at}.{name}.{qk}" for qk in ("q_norm", "k_norm") if settings.get("qk_norm")]
        if config.family == "phi3":  # its QKV and gate/up projections are fused
            heads, kv_heads = (count * config.head_dim for count in _heads(config))
            rows = {"q_proj": heads, "k_proj": kv_heads, "v_proj": kv_heads}
            net.sources.join(f"{at}.self_attn", "qkv_proj", rows)
            rows = dict.fromkeys(("gate_proj", "up_proj"), config.whole("intermediate_size"))
            net.sources.join(f"{at}.mlp", "gate_up_proj", rows)
    net.group = ends
    net.norm("norm")
    net.lm_head("embed_tokens")
    if config.family in _HYBRID:
        net.centre_norms(qk_norms)
    warning = (
        f"with a context above {short}, this model uses its long-context RoPE factors (LongRoPE) "
        "for short texts too, so its output for those differs from transformers'"
    )
    spec = net.spec(longest, context)
    return Design(spec, net.sources, warning=warning if 0 < short < context else "")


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
        config.family not in ("mistral", "ministral", "ministral3", "phi3")
        and bool(config.get("attention_bias", False))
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
    turned, layer_windows = rope_layers(config, layers), windows(config, layers)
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
    kinds = layer_kinds(config, layers, (RECURRENT, FULL))
    return [
        attention_layer if kind == FULL else ("linear_attn", "GatedDeltaNet", recurrent)
        for attention_layer, kind in zip(found, kinds, strict=True)
    ]


def _feed_forward(config: Config) -> dict[str, Any]:
    return {
        "in_features": config.whole("hidden_size"),
        "hidden": config.whole("intermediate_size"),
        "activation": config.activation("hidden_act"),
        "bias": config.family in ("llama", "smollm3") and bool(config.get("mlp_bias", False)),
    }
