"""Gemma 3 as a network. Sans-I/O."""

from __future__ import annotations

from typing import Any

from p2pnet.errors import SpecError
from p2pnet.language.models.architecture import Design, NetworkBuilder, Source
from p2pnet.language.models.config_json import Config
from p2pnet.language.models.positions import FULL, SLIDING, layer_kinds, rope_settings


def gemma3(config: Config, context: int) -> Design:
    """Like Llama, but with a norm also after each sublayer, and RoPE settings by layer type."""
    for key in ("attn_logit_softcapping", "use_bidirectional_attention"):
        if config.get(key):
            raise SpecError(f"{key}={config.get(key)} is not supported")
    width, heads = config.whole("hidden_size"), config.whole("num_attention_heads")
    head_dim, layers = config.whole("head_dim"), config.whole("num_hidden_layers")
    longest = config.whole("max_position_embeddings")
    eps = config.number("rms_norm_eps", 1e-6)
    bias = bool(config.get("attention_bias", False))
    attention = {
        "embed_dim": width, "num_heads": heads, "num_kv_heads": config.whole("num_key_value_heads"),
        "head_dim": head_dim, "bias": bias, "out_bias": bias, "qk_norm": True, "eps": eps,
    }  # fmt: skip
    mlp = {
        "in_features": width,
        "hidden": config.whole("intermediate_size"),
        "activation": config.activation("hidden_activation"),
    }
    placed, kinds = _positions(config, longest), layer_kinds(config, layers, (SLIDING, FULL))
    net = NetworkBuilder(config, width, eps, prefix="model.")
    net.embedding("embed_tokens", config.whole("vocab_size"), "tokens")
    x = net.add("embedded", "Scale", {"factor": width**0.5})
    # Attention is scaled by query_pre_attn_scalar instead of head_dim.
    scale = (head_dim / config.number("query_pre_attn_scalar", 256)) ** 0.5
    for number, kind in enumerate(kinds):
        at = net.group = f"layers.{number}"
        net.norm(f"{at}.input_layernorm")
        net.add(f"{at}.self_attn", "RotaryAttention", attention | placed[kind])
        x = net.add(f"{at}.attended", "Add", {}, x, net.norm(f"{at}.post_attention_layernorm"))
        net.norm(f"{at}.pre_feedforward_layernorm")
        net.add(f"{at}.mlp", "GatedMLP", mlp)
        x = net.add(f"{at}.output", "Add", {}, x, net.norm(f"{at}.post_feedforward_layernorm"))
        query = f"{at}.self_attn.q_norm.weight"
        net.sources[query] = Source(f"model.{query}", plus=1.0, times=scale)
    net.group = "ends"
    net.norm("norm")
    net.centre_norms([f"layers.{number}.self_attn.k_norm" for number in range(layers)])
    net.lm_head("embed_tokens", may_cap=True)
    return Design(net.spec(longest, context), net.sources)


def _positions(config: Config, longest: int) -> dict[str, dict[str, Any]]:
    """The RoPE settings of sliding-window and of full-attention layers."""
    given = Config(config.mapping("rope_parameters"), config.family)
    sliding, full = given.mapping(SLIDING), given.mapping(FULL) or config.mapping("rope_scaling")
    window = {"window": config.whole("sliding_window")}
    return {
        SLIDING: rope_settings(config, longest, sliding, config.number("rope_local_base_freq", 1e4))
        | window,
        FULL: rope_settings(config, longest, full, config.number("rope_theta", 1e6)),
    }
