"""GPT-2 as a network. Sans-I/O."""

from __future__ import annotations

from typing import Any

from p2pnet.features.language.models.architecture import Design, Source, activation, head, spec_of
from p2pnet.features.language.models.config_json import Config


def gpt2(config: Config, context: int) -> Design:
    """A pre-norm transformer with learned position embeddings."""
    width, heads = config.whole("n_embd"), config.whole("n_head")
    for key, wanted in (
        ("scale_attn_weights", True),
        ("scale_attn_by_inverse_layer_idx", False),
        ("add_cross_attention", False),
    ):
        config.only(key, wanted)
    longest = config.whole("n_positions")
    hidden = config.whole("n_inner", 4 * width)
    act, settings = activation(config.activation("activation_function"))
    norm = {"normalized_shape": width, "eps": config.number("layer_norm_epsilon", 1e-5)}
    embedding = {"num_embeddings": config.whole("vocab_size"), "embedding_dim": width}
    positions = {"num_embeddings": longest, "embedding_dim": width}
    tied = bool(config.get("tie_word_embeddings"))
    nodes: list[dict[str, Any]] = [
        {
            "id": "wte", "type": "Embedding", "config": embedding, "inputs": ["tokens"],
            "group": "ends",
        },
        {"id": "wpe", "type": "PositionalEmbedding", "config": positions, "group": "ends"},
    ]  # fmt: skip
    sources = {
        "wte.weight": Source("wte.weight"),
        "wpe.weight": Source("wpe.weight"),
        "ln_f.weight": Source("ln_f.weight"),
        "ln_f.bias": Source("ln_f.bias"),
    }
    last = "wpe"
    for number in range(config.whole("n_layer")):
        at = f"h.{number}"
        attention = {"embed_dim": width, "num_heads": heads, "causal": True}
        up = {"in_features": width, "out_features": hidden}
        down = {"in_features": hidden, "out_features": width}
        for id, node in (
            ("ln_1", {"type": "LayerNorm", "config": norm, "inputs": [last]}),
            ("attn", {"type": "MultiheadAttention", "config": attention}),
            ("attended", {"type": "Add", "inputs": [last, f"{at}.attn"]}),
            ("ln_2", {"type": "LayerNorm", "config": norm}),
            ("mlp.c_fc", {"type": "Linear", "config": up}),
            ("mlp.act", {"type": act, "config": settings}),
            ("mlp.c_proj", {"type": "Linear", "config": down}),
            ("output", {"type": "Add", "inputs": [f"{at}.attended", f"{at}.mlp.c_proj"]}),
        ):
            nodes.append({"id": f"{at}.{id}", "group": at, **node})
        last = f"{at}.output"
        for param, tensor in (
            ("attn.in_proj_", "attn.c_attn."),
            ("attn.out_proj.", "attn.c_proj."),
            ("mlp.c_fc.", "mlp.c_fc."),
            ("mlp.c_proj.", "mlp.c_proj."),
        ):
            # GPT-2's Conv1D layers store their weights as (inputs, outputs).
            sources[f"{at}.{param}weight"] = Source(f"{at}.{tensor}weight", turned=True)
            sources[f"{at}.{param}bias"] = Source(f"{at}.{tensor}bias")
        for name in ("ln_1.weight", "ln_1.bias", "ln_2.weight", "ln_2.bias"):
            sources[f"{at}.{name}"] = Source(f"{at}.{name}")
    nodes.append({"id": "ln_f", "type": "LayerNorm", "config": norm, "group": "ends"})
    nodes.append(head(tied, "wte", embedding))
    sources["lm_head.weight"] = Source("lm_head.weight")
    return Design(spec_of(nodes, longest, context), sources)
