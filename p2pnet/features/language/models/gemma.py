"""Gemma 3 as a network. Sans-I/O."""

from __future__ import annotations

from typing import Any

from p2pnet.errors import SpecError
from p2pnet.features.language.models.architecture import (
    Design,
    Source,
    Sources,
    capped,
    head,
    spec_of,
)
from p2pnet.features.language.models.config_json import Config
from p2pnet.features.language.models.positions import FAR, NEAR, layer_kinds, turns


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
    norm = {"normalized_shape": width, "eps": eps}
    mlp = {
        "in_features": width,
        "hidden": config.whole("intermediate_size"),
        "activation": config.activation("hidden_activation"),
        "bias": False,
    }
    placed, kinds = _positions(config, longest), layer_kinds(config, layers, (NEAR, FAR))
    tied = bool(config.get("tie_word_embeddings"))
    embedding = {"num_embeddings": config.whole("vocab_size"), "embedding_dim": width}
    ends = {"group": "ends"}
    nodes: list[dict[str, Any]] = [
        {
            "id": "embed_tokens",
            "type": "Embedding",
            "config": embedding,
            "inputs": ["tokens"],
            **ends,
        },
        {"id": "embedded", "type": "Scale", "config": {"factor": width**0.5}, **ends},
    ]
    last, sources = "embedded", Sources("model.", "lm_head.")
    norms = ["norm"]
    for number, kind in enumerate(kinds):
        at = f"layers.{number}"
        for id, type, settings, inputs in (
            ("input_layernorm", "RMSNorm", norm, [last]),
            ("self_attn", "RotaryAttention", attention | placed[kind], None),
            ("post_attention_layernorm", "RMSNorm", norm, None),
            ("attended", "Add", {}, [last, f"{at}.post_attention_layernorm"]),
            ("pre_feedforward_layernorm", "RMSNorm", norm, None),
            ("mlp", "GatedMLP", mlp, None),
            ("post_feedforward_layernorm", "RMSNorm", norm, None),
            ("output", "Add", {}, [f"{at}.attended", f"{at}.post_feedforward_layernorm"]),
        ):
            node = {"id": f"{at}.{id}", "type": type, "config": settings, "group": at}
            nodes.append(node if inputs is None else node | {"inputs": inputs})
            norms += [f"{at}.{id}"] if type == "RMSNorm" else []
        norms.append(f"{at}.self_attn.k_norm")
        # Attention is scaled by query_pre_attn_scalar instead of head_dim.
        scale = (head_dim / config.number("query_pre_attn_scalar", 256)) ** 0.5
        query = f"{at}.self_attn.q_norm.weight"
        sources[query] = Source(f"model.{query}", plus=1.0, times=scale)
        last = f"{at}.output"
    sources.centre(norms)
    nodes.append({"id": "norm", "type": "RMSNorm", "config": norm, **ends})
    nodes += capped(head(tied, "embed_tokens", embedding), config)
    return Design(spec_of(nodes, longest, context), sources)


def _positions(config: Config, longest: int) -> dict[str, dict[str, Any]]:
    """The RoPE settings of sliding-window and of full-attention layers."""
    given = Config(config.mapping("rope_parameters"), config.family)
    sliding, full = given.mapping(NEAR), given.mapping(FAR) or config.mapping("rope_scaling")
    window = {"window": config.whole("sliding_window")}
    return {
        NEAR: turns(config, longest, sliding, config.number("rope_local_base_freq", 1e4)) | window,
        FAR: turns(config, longest, full, config.number("rope_theta", 1e6)),
    }
