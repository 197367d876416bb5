"""Liquid AI's dense LFM2 and LFM2.5 as networks. Sans-I/O."""

from __future__ import annotations

import math

from p2pnet.errors import SpecError
from p2pnet.language.models.architecture import Design, NetworkBuilder, Source
from p2pnet.language.models.config_json import Config
from p2pnet.language.models.positions import CONV, FULL, layer_kinds, rope

# The checkpoint's names for the parts of our layers, where they differ.
_NAMES = {
    "self_attn.o_proj": "self_attn.out_proj",
    "self_attn.q_norm": "self_attn.q_layernorm",
    "self_attn.k_norm": "self_attn.k_layernorm",
    "feed_forward.gate_proj": "feed_forward.w1",
    "feed_forward.up_proj": "feed_forward.w3",
    "feed_forward.down_proj": "feed_forward.w2",
}


def lfm2(config: Config, context: int) -> Design:
    """Like Llama with QK norms, but most layers have a short convolution instead of attention."""
    config.only(conv_bias=False)
    if config.get("tie_embedding") is False:  # the published configs' name for it
        config = Config({**config.given, "tie_word_embeddings": False}, config.family)
    width, longest = config.whole("hidden_size"), config.whole("max_position_embeddings")
    net = NetworkBuilder(config, width, config.number("norm_eps", 1e-5), prefix="model.")
    attention = {
        "embed_dim": width,
        "num_heads": config.whole("num_attention_heads"),
        "num_kv_heads": config.whole("num_key_value_heads"),
        "head_dim": config.head_dim,
        "qk_norm": True,
        "eps": net.eps,
        **rope(config, longest, context),
    }
    convolution = {"embed_dim": width, "kernel_size": config.whole("conv_L_cache")}
    mlp = {"in_features": width, "hidden": _mlp_width(config)}
    ends = net.group = "ends" if config.get("tie_word_embeddings") else ""
    x = net.embedding("embed_tokens", config.whole("vocab_size"), "tokens")
    for number, kind in enumerate(_kinds(config)):
        at = net.group = f"layers.{number}"
        net.norm(f"{at}.operator_norm")
        if kind == CONV:
            mixed = net.add(f"{at}.conv", "ShortConv", convolution)
        else:
            mixed = net.add(f"{at}.self_attn", "RotaryAttention", attention)
        x = net.add(f"{at}.attended", "Add", {}, x, mixed)
        net.norm(f"{at}.ffn_norm")
        x = net.add(f"{at}.output", "Add", {}, x, net.add(f"{at}.feed_forward", "GatedMLP", mlp))
        for ours, theirs in _NAMES.items():
            net.sources[f"{at}.{ours}.weight"] = Source(f"model.{at}.{theirs}.weight")
    net.group = ends
    net.norm("embedding_norm")  # despite its name, it follows the last layer
    net.lm_head("embed_tokens")
    return Design(net.spec(longest, context), net.sources)


def _kinds(config: Config) -> list[str]:
    """Each layer's type. The first published configs list only the layers with attention."""
    layers = config.whole("num_hidden_layers")
    if config.get("layer_types") is not None:
        return layer_kinds(config, layers, (CONV, FULL))
    attending = config.get("full_attn_idxs", range(layers))
    if not isinstance(attending, list | range):
        raise SpecError(f"config.json expects full_attn_idxs to be a list, not {attending!r}")
    return [FULL if number in attending else CONV for number in range(layers)]


def _mlp_width(config: Config) -> int:
    """A config may give the width of an ungated MLP with as many weights, as Llama's first did."""
    width = config.whole("block_ff_dim" if "block_ff_dim" in config.given else "intermediate_size")
    if not config.get("block_auto_adjust_ff_dim"):
        return width
    width = 2 * width // 3
    if config.get("block_ffn_dim_multiplier") is None:
        return width
    width = int(width * config.number("block_ffn_dim_multiplier", 1.0))
    multiple = config.whole("block_multiple_of")
    return math.ceil(width / multiple) * multiple
