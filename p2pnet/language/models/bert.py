"""BERT-like encoders as networks. They compute embeddings and cannot generate. Sans-I/O."""

from __future__ import annotations

from itertools import product

from p2pnet.language.models.architecture import Design, NetworkBuilder, Source
from p2pnet.language.models.config_json import Config

_ATTENTION = {
    "q_proj": "self.query", "k_proj": "self.key", "v_proj": "self.value", "o_proj": "output.dense",
}  # fmt: skip
_DISTANCES = "encoder.relative_attention_bias.weight"  # shared by all layers of MPNet
_MPNET = {"q_proj": "attn.q", "k_proj": "attn.k", "v_proj": "attn.v", "o_proj": "attn.o"}


def bert(config: Config, context: int) -> Design:
    """A post-norm transformer with bidirectional attention."""
    config.only(position_embedding_type="absolute", is_decoder=False, add_cross_attention=False)
    width, heads = config.whole("hidden_size"), config.whole("num_attention_heads")
    hidden, positions = config.whole("intermediate_size"), config.whole("max_position_embeddings")
    # RoBERTa's positions start after the padding index.
    first = 0 if config.family == "bert" else 1 + int(config.get("pad_token_id"))
    attention = {
        "embed_dim": width, "num_heads": heads, "head_dim": width // heads, "bias": True,
        "out_bias": True, "rope": "none", "ahead": True,
    }  # fmt: skip
    named, normed = _ATTENTION, "attention.output.LayerNorm"
    if is_mpnet := config.family == "mpnet":  # has relative position biases instead of token types
        named, normed = _MPNET, "attention.LayerNorm"
        attention["distances"] = config.whole("relative_attention_num_buckets")
    net = NetworkBuilder(config, width, config.number("layer_norm_eps", 1e-12), "LayerNorm")
    at = net.group = "embeddings"
    net.embedding(f"{at}.word_embeddings", config.whole("vocab_size"), "tokens")
    x = net.embedding(f"{at}.position_embeddings", positions - first, type="PositionalEmbedding")
    if first:
        net.sources[f"{x}.weight"] = Source(f"{x}.weight", begin=first)
    if not is_mpnet:  # every token has type 0; the others are for sentence pairs
        net.add(f"{at}.kinds", "Compare", {"function": "lt", "value": 0.0}, "tokens")
        count = config.whole("type_vocab_size")
        types = net.embedding(f"{at}.token_type_embeddings", count, type="Lookup")
        net.add(f"{at}.sum", "Add", {}, x, types)
    x = net.norm(f"{at}.LayerNorm")
    for number in range(config.whole("num_hidden_layers")):
        at = net.group = f"encoder.layer.{number}"
        for (name, theirs), param in product(named.items(), ("weight", "bias")):
            tensor = f"{at}.attention.{theirs}.{param}"
            net.sources[f"{at}.attention.{name}.{param}"] = Source(tensor)
        net.sources[f"{at}.attention.distance.weight"] = Source(_DISTANCES)
        attended = net.add(f"{at}.attention", "RotaryAttention", attention)
        net.add(f"{at}.attended", "Add", {}, x, attended)
        x = net.norm(f"{at}.{normed}")
        net.linear(f"{at}.intermediate.dense", width, hidden, bias=True)
        net.activation(f"{at}.intermediate.act", config.activation("hidden_act"))
        fed = net.linear(f"{at}.output.dense", hidden, width, bias=True)
        net.add(f"{at}.sum", "Add", {}, x, fed)
        x = net.norm(f"{at}.output.LayerNorm")
    return Design(net.spec(positions - first, context, whole=True), net.sources)
