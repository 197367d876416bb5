"""GPT-2 as a network. Sans-I/O."""

from __future__ import annotations

from p2pnet.language.models.architecture import Design, NetworkBuilder, Source
from p2pnet.language.models.config_json import Config

# GPT-2's Conv1D layers, which store their weights as (inputs, outputs), by our names.
_CONV1D = {
    "attn.in_proj_": "attn.c_attn.",
    "attn.out_proj.": "attn.c_proj.",
    "mlp.c_fc.": "mlp.c_fc.",
    "mlp.c_proj.": "mlp.c_proj.",
}


def gpt2(config: Config, context: int) -> Design:
    """A pre-norm transformer with learned position embeddings."""
    config.only(
        scale_attn_weights=True, scale_attn_by_inverse_layer_idx=False, add_cross_attention=False
    )
    width, longest = config.whole("n_embd"), config.whole("n_positions")
    hidden = config.whole("n_inner", 4 * width)
    attention = {"embed_dim": width, "num_heads": config.whole("n_head"), "causal": True}
    net = NetworkBuilder(config, width, config.number("layer_norm_epsilon", 1e-5), "LayerNorm")
    net.embedding("wte", config.whole("vocab_size"), "tokens")
    x = net.embedding("wpe", longest, type="PositionalEmbedding")
    for number in range(config.whole("n_layer")):
        at = net.group = f"h.{number}"
        net.norm(f"{at}.ln_1")
        attended = net.add(f"{at}.attn", "MultiheadAttention", attention)
        x = net.add(f"{at}.attended", "Add", {}, x, attended)
        net.norm(f"{at}.ln_2")
        net.linear(f"{at}.mlp.c_fc", width, hidden, bias=True)
        net.activation(f"{at}.mlp.act", config.activation("activation_function"))
        fed = net.linear(f"{at}.mlp.c_proj", hidden, width, bias=True)
        x = net.add(f"{at}.output", "Add", {}, x, fed)
        for param, tensor in _CONV1D.items():
            net.sources[f"{at}.{param}weight"] = Source(f"{at}.{tensor}weight", turned=True)
            net.sources[f"{at}.{param}bias"] = Source(f"{at}.{tensor}bias")
    net.group = "ends"
    net.norm("ln_f")
    net.lm_head("wte")
    return Design(net.spec(longest, context), net.sources)
