"""IBM's dense Granite models as networks. Sans-I/O."""

from __future__ import annotations

import math
from typing import Any

from p2pnet.errors import SpecError
from p2pnet.language.models.architecture import Design, NetworkBuilder, Source
from p2pnet.language.models.config_json import Config
from p2pnet.language.models.positions import FULL, rope

_HYBRID = "granitemoehybrid"  # the type of all Granite 4.0 models, also the dense ones


def granite(config: Config, context: int) -> Design:
    """Like Llama, with multipliers for embeddings, attention, residual branches and logits."""
    width, longest = config.whole("hidden_size"), config.whole("max_position_embeddings")
    if is_hybrid_type := config.family == _HYBRID:
        _check_dense(config)
    net = NetworkBuilder(config, width, config.number("rms_norm_eps", 1e-6), prefix="model.")
    heads, bias = config.whole("num_attention_heads"), bool(config.get("attention_bias", False))
    attention = {
        "embed_dim": width,
        "num_heads": heads,
        "num_kv_heads": config.whole("num_key_value_heads", heads),
        "head_dim": config.head_dim,
        "bias": bias,
        "out_bias": bias,
        "eps": net.eps,
        **_scaled_rope(config, longest),
    }
    hidden = config.whole("shared_intermediate_size" if is_hybrid_type else "intermediate_size")
    mlp = {
        "in_features": width,
        "hidden": hidden,
        "activation": config.activation("hidden_act"),
        "bias": not is_hybrid_type and bool(config.get("mlp_bias", False)),
    }
    residual = {"factor": config.number("residual_multiplier", 1.0)}
    net.embedding("embed_tokens", config.whole("vocab_size"), "tokens")
    x = net.add("embedded", "Scale", {"factor": config.number("embedding_multiplier", 1.0)})
    for number in range(config.whole("num_hidden_layers")):
        at = net.group = f"layers.{number}"
        net.norm(f"{at}.input_layernorm")
        net.add(f"{at}.self_attn", "RotaryAttention", attention)
        x = net.add(f"{at}.attended", "Add", {}, x, net.add(f"{at}.attn_scaled", "Scale", residual))
        net.norm(f"{at}.post_attention_layernorm")
        net.add(f"{at}.mlp", "GatedMLP", mlp)
        x = net.add(f"{at}.output", "Add", {}, x, net.add(f"{at}.mlp_scaled", "Scale", residual))
        if is_hybrid_type:
            net.sources.update(_shared_mlp(at, hidden))
    net.group = "ends" if config.get("tie_word_embeddings") else ""
    net.norm("norm")
    # The head is linear, so scaling its input scales the logits, which are far more values.
    net.add("norm_scaled", "Scale", {"factor": 1 / config.number("logits_scaling", 1.0)})
    net.lm_head("embed_tokens")
    return Design(net.spec(longest, context), net.sources)


def _check_dense(config: Config) -> None:
    kinds = config.get("layer_types")  # without it, all are Mamba layers
    only_attends = isinstance(kinds, list) and all(kind in ("attention", FULL) for kind in kinds)
    if not only_attends or config.get("num_local_experts"):
        raise SpecError(
            "Granite models with Mamba layers or experts are not supported: use a dense one, "
            "without -h- in its name, such as ibm-granite/granite-4.0-micro"
        )
    if config.get("position_embedding_type") != "rope":
        raise SpecError("Granite models without RoPE (position_embedding_type) are not supported")


def _scaled_rope(config: Config, longest: int) -> dict[str, Any]:
    """RoPE settings that also scale attention by `attention_multiplier`, not 1 / sqrt(head_dim).

    LongRoPE with factors of 1 is plain RoPE, except that it multiplies both queries and keys by its
    attention factor. So the weights stay as published, which quantized files and adapters need.
    """
    plain = rope(config, longest, longest)
    if plain["rope"] != "default":
        raise SpecError("Granite models with RoPE scaling are not supported: use one without it")
    factor = math.sqrt(config.number("attention_multiplier", 1.0) * math.sqrt(config.head_dim))
    return plain | {"rope": "longrope", "rope_scaling": [factor, *[1.0] * (config.head_dim // 2)]}


def _shared_mlp(layer: str, hidden: int) -> dict[str, Source]:
    """Granite 4.0 stores an MLP as a shared expert, with fused gate and up projections."""
    fused = f"model.{layer}.shared_mlp.input_linear.weight"
    return {
        f"{layer}.mlp.gate_proj.weight": Source(fused, begin=0),
        f"{layer}.mlp.up_proj.weight": Source(fused, begin=hidden),
        f"{layer}.mlp.down_proj.weight": Source(f"model.{layer}.shared_mlp.output_linear.weight"),
    }
