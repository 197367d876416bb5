"""BERT-like encoders as networks. They compute embeddings and cannot generate. Sans-I/O."""

from __future__ import annotations

from typing import Any

from p2pnet.features.language.models.architecture import (
    Design,
    Source,
    Sources,
    activation,
    spec_of,
)
from p2pnet.features.language.models.config_json import Config

_ATTENTION = {
    "q_proj": "self.query", "k_proj": "self.key", "v_proj": "self.value", "o_proj": "output.dense",
}  # fmt: skip
_DISTANCES = "encoder.relative_attention_bias.weight"  # shared by all layers of MPNet
_MPNET = {"q_proj": "attn.q", "k_proj": "attn.k", "v_proj": "attn.v", "o_proj": "attn.o"}


def bert(config: Config, context: int) -> Design:
    """A post-norm transformer with bidirectional attention."""
    for key, wanted in (
        ("position_embedding_type", "absolute"),
        ("is_decoder", False),
        ("add_cross_attention", False),
    ):
        config.only(key, wanted)
    width, heads = config.whole("hidden_size"), config.whole("num_attention_heads")
    hidden, positions = config.whole("intermediate_size"), config.whole("max_position_embeddings")
    # RoBERTa's positions start after the padding index.
    first = 0 if config.family == "bert" else 1 + int(config.get("pad_token_id"))
    norm = {"normalized_shape": width, "eps": config.number("layer_norm_eps", 1e-12)}
    attention = {
        "embed_dim": width, "num_heads": heads, "head_dim": width // heads, "bias": True,
        "out_bias": True, "rope": "none", "ahead": True,
    }  # fmt: skip
    embedding = {"num_embeddings": config.whole("vocab_size"), "embedding_dim": width}
    rows = {"num_embeddings": positions - first, "embedding_dim": width}
    token_types = {"num_embeddings": config.whole("type_vocab_size"), "embedding_dim": width}
    up = {"in_features": width, "out_features": hidden}
    down = {"in_features": hidden, "out_features": width}
    named, normed = _ATTENTION, "attention.output.LayerNorm"
    if is_mpnet := config.family == "mpnet":  # has relative position biases instead of token types
        named, normed = _MPNET, "attention.LayerNorm"
        attention["distances"] = config.whole("relative_attention_num_buckets")
    nodes: list[dict[str, Any]] = []

    def add(at: str, id: str, type: str, settings: dict[str, Any], *inputs: str) -> str:
        node = {"id": f"{at}.{id}", "type": type, "config": settings, "group": at}
        nodes.append(node | {"inputs": list(inputs)} if inputs else node)
        return f"{at}.{id}"

    at = "embeddings"
    word = add(at, "word_embeddings", "Embedding", embedding, "tokens")
    positioned = add(at, "position_embeddings", "PositionalEmbedding", rows, word)
    if not is_mpnet:  # every token has type 0; the others are for sentence pairs
        add(at, "kinds", "Compare", {"function": "lt", "value": 0.0}, "tokens")
        kind = add(at, "token_type_embeddings", "Lookup", token_types)
        add(at, "sum", "Add", {}, positioned, kind)
    last = add(at, "LayerNorm", "LayerNorm", norm)
    sources = Sources("", "")
    if first:
        places_of = f"{positioned}.weight"
        sources[places_of] = Source(places_of, begin=first)
    for number in range(config.whole("num_hidden_layers")):
        at = f"encoder.layer.{number}"
        for name, theirs in named.items():
            for param in ("weight", "bias"):
                tensor = f"{at}.attention.{theirs}.{param}"
                sources[f"{at}.attention.{name}.{param}"] = Source(tensor)
        sources[f"{at}.attention.distance.weight"] = Source(_DISTANCES)
        attention_output = add(at, "attention", "RotaryAttention", attention, last)
        add(at, "attended", "Add", {}, last, attention_output)
        attended = add(at, normed, "LayerNorm", norm)
        add(at, "intermediate.dense", "Linear", up)
        add(at, "intermediate.act", *activation(config.activation("hidden_act")))
        fed = add(at, "output.dense", "Linear", down)
        add(at, "sum", "Add", {}, attended, fed)
        last = add(at, "output.LayerNorm", "LayerNorm", norm)
    return Design(spec_of(nodes, positions - first, context, whole=True), sources)
