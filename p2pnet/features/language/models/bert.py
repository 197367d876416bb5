"""BERT and its kin as networks: encoders, which give a text's embedding and write none. Pure."""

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
_DISTANCES = "encoder.relative_attention_bias.weight"  # all layers of MPNet share them
_MPNET = {"q_proj": "attn.q", "k_proj": "attn.k", "v_proj": "attn.v", "o_proj": "attn.o"}


def bert(config: Config, context: int) -> Design:
    """Layers of attention to the whole text and a feed-forward part, each before a norm."""
    for key, wanted in (
        ("position_embedding_type", "absolute"),
        ("is_decoder", False),
        ("add_cross_attention", False),
    ):
        config.only(key, wanted)
    width, heads = config.whole("hidden_size"), config.whole("num_attention_heads")
    hidden, places = config.whole("intermediate_size"), config.whole("max_position_embeddings")
    # RoBERTa's places begin behind that of padding.
    first = 0 if config.family == "bert" else 1 + int(config.get("pad_token_id"))
    norm = {"normalized_shape": width, "eps": config.number("layer_norm_eps", 1e-12)}
    attention = {
        "embed_dim": width, "num_heads": heads, "head_dim": width // heads, "bias": True,
        "out_bias": True, "rope": "none", "ahead": True,
    }  # fmt: skip
    words = {"num_embeddings": config.whole("vocab_size"), "embedding_dim": width}
    rows = {"num_embeddings": places - first, "embedding_dim": width}
    kinds = {"num_embeddings": config.whole("type_vocab_size"), "embedding_dim": width}
    up = {"in_features": width, "out_features": hidden}
    down = {"in_features": hidden, "out_features": width}
    named, normed = _ATTENTION, "attention.output.LayerNorm"
    if alike := config.family == "mpnet":  # which has no kinds of texts, but of distances
        named, normed = _MPNET, "attention.LayerNorm"
        attention["distances"] = config.whole("relative_attention_num_buckets")
    nodes: list[dict[str, Any]] = []

    def add(at: str, id: str, type: str, settings: dict[str, Any], *inputs: str) -> str:
        node = {"id": f"{at}.{id}", "type": type, "config": settings, "group": at}
        nodes.append(node | {"inputs": list(inputs)} if inputs else node)
        return f"{at}.{id}"

    at = "embeddings"
    word = add(at, "word_embeddings", "Embedding", words, "tokens")
    placed = add(at, "position_embeddings", "PositionalEmbedding", rows, word)
    if not alike:  # each token has the first kind: the others are for pairs of texts
        add(at, "kinds", "Compare", {"function": "lt", "value": 0.0}, "tokens")
        kind = add(at, "token_type_embeddings", "Lookup", kinds)
        add(at, "sum", "Add", {}, placed, kind)
    last = add(at, "LayerNorm", "LayerNorm", norm)
    sources = Sources("", "")
    if first:
        places_of = f"{placed}.weight"
        sources[places_of] = Source(places_of, begin=first)
    for number in range(config.whole("num_hidden_layers")):
        at = f"encoder.layer.{number}"
        for name, theirs in named.items():
            for param in ("weight", "bias"):
                tensor = f"{at}.attention.{theirs}.{param}"
                sources[f"{at}.attention.{name}.{param}"] = Source(tensor)
        sources[f"{at}.attention.distance.weight"] = Source(_DISTANCES)
        seen = add(at, "attention", "RotaryAttention", attention, last)
        add(at, "attended", "Add", {}, last, seen)
        attended = add(at, normed, "LayerNorm", norm)
        add(at, "intermediate.dense", "Linear", up)
        add(at, "intermediate.act", *activation(config.activation("hidden_act")))
        fed = add(at, "output.dense", "Linear", down)
        add(at, "sum", "Add", {}, attended, fed)
        last = add(at, "output.LayerNorm", "LayerNorm", norm)
    return Design(spec_of(nodes, places - first, context, whole=True), sources)
