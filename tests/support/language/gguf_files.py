"""The metadata and tensors that llama.cpp's converter writes for a transformers model."""

import math
from collections.abc import Iterator
from typing import Any

import gguf
import numpy as np

Array = np.ndarray[Any, np.dtype[Any]]

ARCHITECTURES = {
    "mistral": "llama", "qwen3_moe": "qwen3moe", "qwen3_5_text": "qwen35",
    "qwen3_5_moe_text": "qwen35moe", "gpt_oss": "gpt-oss", "gemma3_text": "gemma3",
    "gemma4_text": "gemma4", "roberta": "bert", "ministral3": "mistral3",
}  # fmt: skip
_KEYS = {
    "block_count": "num_hidden_layers n_layer",
    "context_length": "max_position_embeddings n_positions",
    "embedding_length": "hidden_size n_embd",
    "feed_forward_length": "intermediate_size",
    "attention.head_count": "num_attention_heads n_head",
    "attention.head_count_kv": "num_key_value_heads",
    "attention.key_length": "head_dim",
    "attention.layer_norm_rms_epsilon": "rms_norm_eps norm_eps",
    "attention.layer_norm_epsilon": "layer_norm_eps layer_norm_epsilon",
    "attention.sliding_window": "sliding_window",
    "attention.shared_kv_layers": "num_kv_shared_layers",
    "final_logit_softcapping": "final_logit_softcapping",
    "embedding_length_per_layer_input": "hidden_size_per_layer_input",
    "expert_count": "num_local_experts num_experts",
    "expert_used_count": "num_experts_per_tok top_k_experts",
    "expert_feed_forward_length": "moe_intermediate_size",
    "expert_shared_feed_forward_length": "shared_expert_intermediate_size",
    "ssm.conv_kernel": "linear_conv_kernel_dim",
    "ssm.state_size": "linear_key_head_dim",
    "ssm.group_count": "linear_num_key_heads",
    "ssm.time_step_rank": "linear_num_value_heads",
    "shortconv.l_cache": "conv_L_cache",
    "attention.scale": "attention_multiplier",
    "embedding_scale": "embedding_multiplier",
    "residual_scale": "residual_multiplier",
    "logit_scale": "logits_scaling",
    "attention.temperature_scale": "llama_4_scaling_beta",
    "rope.scaling.yarn_log_multiplier": "mscale_all_dim",
    "rope.freq_base": "rope_theta",
    "rope.scaling.factor": "factor",
    "rope.scaling.original_context_length": "original_max_position_embeddings",
}


def _settings(model: Any) -> dict[str, Any]:
    config = model.config.to_dict()
    rope = config.get("rope_parameters") or {}
    return {**config, **rope.get("full_attention", rope)}


def metadata(model: Any, architecture: str) -> dict[str, Any]:
    """The metadata by key, without the architecture prefix."""
    config = _settings(model)
    found = {
        key: config[name]
        for key, names in _KEYS.items()
        for name in names.split()
        if config.get(name)
    }
    if config.get("rope_type") in ("linear", "yarn"):
        found["rope.scaling.type"] = config["rope_type"]
    if architecture.startswith(("phi3", "qwen35")):
        size = config.get("head_dim", config["hidden_size"] // config["num_attention_heads"])
        found["rope.dimension_count"] = int(size * config["partial_rotary_factor"])
    if "long_factor" in config:
        short = config["original_max_position_embeddings"]
        stretch = math.log(config["max_position_embeddings"] / short, short)
        found["rope.scaling.attn_factor"] = math.sqrt(1 + stretch)
    if architecture.startswith("qwen35"):
        found["ssm.inner_size"] = config["linear_value_head_dim"] * found["ssm.time_step_rank"]
    if architecture == "lfm2":
        found["feed_forward_length"] = model.model.layers[0].feed_forward.w1.out_features
        found["attention.head_count_kv"] = [
            0 if kind == "conv" else config["num_key_value_heads"] for kind in config["layer_types"]
        ]
    if architecture == "gemma4":
        layers = list(model.config.per_layer_config)
        found |= {
            "attention.key_length": layers[-1].head_dim,
            "attention.key_length_swa": layers[0].head_dim,
            "attention.head_count_kv": [layer.num_key_value_heads for layer in layers],
            "attention.sliding_window_pattern": [
                kind == "sliding_attention" for kind in config["layer_types"]
            ],
            "feed_forward_length": [layer.mlp.intermediate_size for layer in model.model.layers],
        }
    return found


def tensors(model: Any, architecture: str) -> Iterator[tuple[str, Array]]:
    """The tensors with their GGUF names."""
    config = _settings(model)
    known = {name: number for number, name in gguf.MODEL_ARCH_NAMES.items()}
    names = gguf.get_tensor_name_map(known[architecture], model.config.num_hidden_layers)
    for name, tensor in model.state_dict().items():
        if "pooler" in name or (name == "lm_head.weight" and config["tie_word_embeddings"]):
            continue
        for new, array in _converted(name, tensor.float().numpy(), config, architecture):
            found = names.get_name(new, try_suffixes=(".weight", ".bias")) or new
            yield found, np.ascontiguousarray(array)
    for kind in ("short", "long") if "long_factor" in config else ():
        yield f"rope_factors_{kind}.weight", np.array(config[f"{kind}_factor"], np.float32)
    if architecture == "gemma4":
        turned = model.model.rotary_emb.full_attention_inv_freq.numpy() > 0
        yield "rope_freqs.weight", np.where(turned, 1, 1e30).astype(np.float32)


def _converted(
    name: str, array: Array, config: dict[str, Any], architecture: str
) -> list[tuple[str, Array]]:
    layer = "blk." + "".join(name.split(".")[2:3])
    if ".conv.conv." in name:
        array = array.squeeze(1)
    interleaves = architecture in ("llama", "smollm3", "mistral3", "granite")
    if interleaves and (".q_proj" in name or ".k_proj" in name):
        heads = config["num_attention_heads" if ".q_proj" in name else "num_key_value_heads"]
        array = array.reshape(heads, 2, -1, *array.shape[1:]).swapaxes(1, 2).reshape(array.shape)
    if architecture == "gpt2" and ".c_" in name:
        array = array.T
    if config["model_type"] == "roberta" and "position_embeddings" in name:
        array = array[2:]
    shifted = architecture.startswith(("gemma3", "qwen35")) and ".linear_attn." not in name
    if shifted and name.endswith("norm.weight"):
        array = array + 1
    if ".linear_attn." in name:
        return [_recurrent(name, array, config)]
    if name.endswith(("sinks", "layer_scalar")):
        return [(f"{name}.weight", array)]
    if name.endswith("router.scale"):
        return [(f"{layer}.ffn_gate_inp.scale", array)]
    if name.endswith("per_expert_scale"):
        return [(f"{layer}.ffn_down_exps.scale", array)]
    if ".experts." not in name:
        return [(name, array)]
    kind = "bias" if name.endswith("_bias") else "weight"
    if architecture == "gpt-oss" and kind == "weight":
        array = array.swapaxes(1, 2)
    if "down_proj" in name:
        return [(f"{layer}.ffn_down_exps.{kind}", array)]
    if architecture == "gemma4":
        return [(f"{layer}.ffn_gate_up_exps.{kind}", array)]
    interleaved = architecture == "gpt-oss"
    gate, up = (array[:, ::2], array[:, 1::2]) if interleaved else np.split(array, 2, axis=1)
    return [(f"{layer}.ffn_gate_exps.{kind}", gate), (f"{layer}.ffn_up_exps.{kind}", up)]


def _recurrent(name: str, array: Array, config: dict[str, Any]) -> tuple[str, Array]:
    """Interleaves the value heads, which transformers groups by key head."""
    keys, heads = config["linear_num_key_heads"], config["linear_num_value_heads"]
    size = config["linear_value_head_dim"]
    order = np.arange(heads).reshape(keys, -1).T.flatten()
    rows = (order[:, None] * size + np.arange(size)).flatten()
    if "in_proj_qkv" in name or "conv1d" in name:
        before = len(array) - len(rows)
        return name, array[[*range(before), *(before + rows)]].squeeze()
    if "in_proj_z" in name:
        return name, array[rows]
    if "out_proj" in name:
        return name, array[:, rows]
    if name.endswith("A_log"):
        return name, -np.exp(array[order])
    if name.endswith("norm.weight"):
        return name, array
    return name.replace("dt_bias", "dt_proj.bias"), array[order]
