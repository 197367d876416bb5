"""Shape and cost rules for attention layers that share one key-value projection node.

This is cross-layer attention (Brandon et al., "Reducing Transformer Key-Value Cache Size with
Cross-Layer Attention", 2024), as in Gemma 4. Each layer still has its own KV cache, since layers
may be on different hosts.
"""

from __future__ import annotations

from p2pnet.graph.catalogue.config import Config
from p2pnet.graph.catalogue.sequences import attention_flops_with, check_rope
from p2pnet.graph.catalogue.shapes import (
    Shape,
    ShapeError,
    Shapes,
    adapted,
    as_int,
    count,
    sequence_shape,
    sublayer,
)


def kv_width(config: Config) -> int:
    """The combined width of a token's keys and values."""
    return 2 * as_int(config["num_kv_heads"]) * as_int(config["head_dim"])


def projection_shape(config: Config, inputs: Shapes) -> Shape:
    return (sequence_shape(config, inputs)[0], kv_width(config))


def projection_params(config: Config) -> dict[str, Shape]:
    width, rows, bias = as_int(config["embed_dim"]), kv_width(config) // 2, bool(config["bias"])
    found = sublayer("k_proj", rows, width, bias=bias)
    if not config["k_eq_v"]:
        found |= sublayer("v_proj", rows, width, bias=bias)
    return found | {"k_norm.weight": (as_int(config["head_dim"]),)}


def projection_flops(config: Config, inputs: Shapes, output: Shape) -> int:
    return 2 * output[0] * count(projection_params(config))


def projection_saved(config: Config, inputs: Shapes) -> int:
    return 2 * inputs[0][0] * kv_width(config)


def attention_shape(config: Config, inputs: Shapes) -> Shape:
    """The second input has the keys and values; a third one is an adapter."""
    heads, size = as_int(config["num_heads"]), as_int(config["head_dim"])
    if heads % as_int(config["num_kv_heads"]) or size % 2:
        raise ShapeError(f"num_heads={heads} to be a multiple of num_kv_heads, and head_dim even")
    check_rope(config, size)
    found = adapted(sequence_shape, attention_params)(config, (inputs[0], *inputs[2:]))
    if inputs[1] != (found[0], kv_width(config)):
        raise ShapeError(f"as its second input {kv_width(config)} keys and values a token")
    return found


def attention_params(config: Config) -> dict[str, Shape]:
    width, size, bias = as_int(config["embed_dim"]), as_int(config["head_dim"]), config["bias"]
    rows = as_int(config["num_heads"]) * size
    return {
        **sublayer("q_proj", rows, width, bias=bias),
        **sublayer("o_proj", width, rows, bias=bias),
        "q_norm.weight": (size,),
    }


def attention_flops(config: Config, inputs: Shapes, output: Shape) -> int:
    return attention_flops_with(attention_params(config), config, tokens=output[0])
