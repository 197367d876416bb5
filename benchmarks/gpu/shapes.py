"""The shapes of published models, as the contents of their config.json."""

from __future__ import annotations

from typing import Any

from benchmarks.gpu.vocabulary import END_ID, PADDING_ID

TINY, SMALL = "tiny", "small"

_COMMON = {
    "architectures": ["LlamaForCausalLM"],
    "model_type": "llama",
    "dtype": "bfloat16",
    "hidden_act": "silu",
    "max_position_embeddings": 32768,
    "rms_norm_eps": 1e-5,
    "rope_theta": 100000.0,
    "tie_word_embeddings": True,
    "bos_token_id": PADDING_ID,
    "eos_token_id": END_ID,
}
_QWEN3 = {"architectures": ["Qwen3ForCausalLM"], "model_type": "qwen3", "head_dim": 128}


def _config(
    *, vocabulary: int, width: int, hidden: int, layers: int, heads: int, kv_heads: int
) -> dict[str, Any]:
    return _COMMON | {
        "vocab_size": vocabulary,
        "hidden_size": width,
        "intermediate_size": hidden,
        "num_hidden_layers": layers,
        "num_attention_heads": heads,
        "num_key_value_heads": kv_heads,
        "head_dim": width // heads,
    }


CONFIGS: dict[str, dict[str, Any]] = {
    TINY: _config(vocabulary=1024, width=64, hidden=192, layers=1, heads=4, kv_heads=2)
    | {"tie_word_embeddings": False},
    # SmolLM2-135M, with 4 of its 30 layers
    SMALL: _config(vocabulary=49152, width=576, hidden=1536, layers=4, heads=9, kv_heads=3),
    # SmolLM2-1.7B
    "1.7b": _config(vocabulary=49152, width=2048, hidden=8192, layers=24, heads=32, kv_heads=32),
    # Qwen3-4B
    "4b": _config(vocabulary=151936, width=2560, hidden=9728, layers=36, heads=32, kv_heads=8)
    | _QWEN3,
    # Llama 3 8B
    "8b": _config(vocabulary=128256, width=4096, hidden=14336, layers=32, heads=32, kv_heads=8)
    | {"tie_word_embeddings": False},
}


def weight_shapes(config: dict[str, Any]) -> list[dict[str, tuple[int, ...]]]:
    """The shapes of a checkpoint's tensors by name, in one group for each block, and two more."""
    width, hidden, head = config["hidden_size"], config["intermediate_size"], config["head_dim"]
    queries, keys = head * config["num_attention_heads"], head * config["num_key_value_heads"]
    block: dict[str, tuple[int, ...]] = {
        "input_layernorm": (width,),
        "self_attn.q_proj": (queries, width),
        "self_attn.k_proj": (keys, width),
        "self_attn.v_proj": (keys, width),
        "self_attn.o_proj": (width, queries),
        "post_attention_layernorm": (width,),
        "mlp.gate_proj": (hidden, width),
        "mlp.up_proj": (hidden, width),
        "mlp.down_proj": (width, hidden),
    }
    if config["model_type"] == "qwen3":
        block |= {"self_attn.q_norm": (head,), "self_attn.k_norm": (head,)}
    blocks = [
        {f"model.layers.{number}.{name}.weight": shape for name, shape in block.items()}
        for number in range(config["num_hidden_layers"])
    ]
    last: dict[str, tuple[int, ...]] = {"model.norm.weight": (width,)}
    if not config["tie_word_embeddings"]:
        last["lm_head.weight"] = (config["vocab_size"], width)
    return [{"model.embed_tokens.weight": (config["vocab_size"], width)}, *blocks, last]
