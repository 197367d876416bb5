"""Maps tensors' names and layouts from transformers to GGUF, as llama.cpp does. Sans-I/O."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import numpy as np

from p2pnet.hops.tensors import Array
from p2pnet.language.models.architecture import Source

_EXPERT = re.compile(r"layers\.(\d+)\..*experts\d+\.(\d+)\.(gate|up|down)_proj\.(weight|bias)")
BLOCK_NAME = re.compile(r"blk\.(\d{1,9})\.(\w+).*")
_LAYER = re.compile(r"(?:layers|h|encoder\.layer)\.(\d+)\.(.+)")
# Module names; the suffixes ".weight" and ".bias" stay.
_MODULES = {
    "embed_tokens": "token_embd",
    "norm": "output_norm",
    "lm_head": "output",
    "input_layernorm": "attn_norm",
    "self_attn.q_proj": "attn_q",
    "self_attn.k_proj": "attn_k",
    "self_attn.v_proj": "attn_v",
    "self_attn.o_proj": "attn_output",
    "self_attn.q_norm": "attn_q_norm",
    "self_attn.k_norm": "attn_k_norm",
    "post_attention_layernorm": "ffn_norm",
    "mlp.gate_proj": "ffn_gate",
    "mlp.up_proj": "ffn_up",
    "mlp.down_proj": "ffn_down",
    # Phi-3
    "self_attn.qkv_proj": "attn_qkv",
    "mlp.gate_up_proj": "ffn_up",
    # MoE
    "mlp.gate": "ffn_gate_inp",
    "mlp.router": "ffn_gate_inp",
    "router.proj": "ffn_gate_inp",
    "mlp.shared_expert.gate_proj": "ffn_gate_shexp",
    "mlp.shared_expert.up_proj": "ffn_up_shexp",
    "mlp.shared_expert.down_proj": "ffn_down_shexp",
    "mlp.shared_expert_gate": "ffn_gate_inp_shexp",
    # Qwen 3.5
    "linear_attn.in_proj_qkv": "attn_qkv",
    "linear_attn.in_proj_z": "attn_gate",
    "linear_attn.in_proj_a": "ssm_alpha",
    "linear_attn.in_proj_b": "ssm_beta",
    "linear_attn.conv1d": "ssm_conv1d",
    "linear_attn.norm": "ssm_norm",
    "linear_attn.out_proj": "ssm_out",
    # LFM2
    "embedding_norm": "token_embd_norm",
    "operator_norm": "attn_norm",
    "self_attn.out_proj": "attn_output",
    "self_attn.q_layernorm": "attn_q_norm",
    "self_attn.k_layernorm": "attn_k_norm",
    "conv.conv": "shortconv.conv",
    "conv.in_proj": "shortconv.in_proj",
    "conv.out_proj": "shortconv.out_proj",
    "feed_forward.w1": "ffn_gate",
    "feed_forward.w2": "ffn_down",
    "feed_forward.w3": "ffn_up",
    # Gemma
    "pre_feedforward_layernorm": "ffn_norm",
    "pre_feedforward_layernorm_2": "pre_ffw_norm_2",
    "post_feedforward_layernorm": "post_ffw_norm",
    "post_feedforward_layernorm_1": "post_ffw_norm_1",
    "post_feedforward_layernorm_2": "post_ffw_norm_2",
    "embed_tokens_per_layer": "per_layer_token_embd",
    "per_layer_model_projection": "per_layer_model_proj",
    "per_layer_projection_norm": "per_layer_proj_norm",
    "per_layer_input_gate": "inp_gate",
    "per_layer_projection": "proj",
    "post_per_layer_input_norm": "post_norm",
    # GPT-2
    "wte": "token_embd",
    "wpe": "position_embd",
    "ln_f": "output_norm",
    "ln_1": "attn_norm",
    "ln_2": "ffn_norm",
    "attn.c_attn": "attn_qkv",
    "attn.c_proj": "attn_output",
    "mlp.c_fc": "ffn_up",
    "mlp.c_proj": "ffn_down",
    # BERT
    "embeddings.word_embeddings": "token_embd",
    "embeddings.position_embeddings": "position_embd",
    "embeddings.token_type_embeddings": "token_types",
    "embeddings.LayerNorm": "token_embd_norm",
    "attention.self.query": "attn_q",
    "attention.self.key": "attn_k",
    "attention.self.value": "attn_v",
    "attention.output.dense": "attn_output",
    "attention.output.LayerNorm": "attn_output_norm",
    "intermediate.dense": "ffn_up",
    "output.dense": "ffn_down",
    "output.LayerNorm": "layer_output_norm",
}
_TENSORS = {
    "self_attn.sinks": "attn_sinks.weight",
    "linear_attn.A_log": "ssm_a",
    "linear_attn.dt_bias": "ssm_dt.bias",
    "layer_scalar": "layer_output_scale.weight",
    "router.scale": "ffn_gate_inp.scale",
    "router.per_expert_scale": "ffn_down_exps.scale",
}
# Kernels of depthwise convolutions, which GGUF stores without their dimension of length 1.
CONVOLUTIONS = ("ssm_conv1d.weight", "shortconv.conv.weight")
_INTERLEAVED_ROPE = ("llama", "smollm3", "ministral3", "granite")  # by model type
_NORM_AFTER_ATTENTION = ("gemma3", "gemma4", "gpt-oss", "qwen35", "qwen35moe")


def source_of(param: str, source: Source, architecture: str) -> Source:
    """GGUF stores all matrices as (outputs, inputs), and norm weights with the 1 added."""
    if expert := _EXPERT.fullmatch(param):
        layer, number, name, kind = expert.groups()
        return Source(f"blk.{layer}.ffn_{name}_exps.{kind}", part=int(number))
    return replace(source, tensor=name_of(source.tensor, architecture), turned=False, plus=0.0)


def name_of(tensor: str, architecture: str) -> str:
    """A tensor's GGUF name. Does not cover the tensors of MoE experts."""
    name, front = tensor.removeprefix("model."), ""
    if layer := _LAYER.fullmatch(name):
        name, front = layer[2], f"blk.{layer[1]}."
    if name in _TENSORS:
        return front + _TENSORS[name]
    module, _, kind = name.rpartition(".")
    if module == "post_attention_layernorm" and architecture in _NORM_AFTER_ATTENTION:
        return f"{front}post_attention_norm.{kind}"
    return f"{front}{_MODULES.get(module, module)}.{kind}"


def reordered(tensor: str, array: Array, config: Mapping[str, Any]) -> Array:
    """Permutes rows and columns into transformers' order."""
    block = BLOCK_NAME.fullmatch(tensor)
    name = block[2] if block else ""
    if name in ("attn_q", "attn_k") and config["model_type"] in _INTERLEAVED_ROPE:
        # llama.cpp interleaves the two values of each RoPE pair.
        heads = config["num_attention_heads" if name == "attn_q" else "num_key_value_heads"]
        halves = array.reshape(heads, -1, 2, *array.shape[1:])
        return halves.swapaxes(1, 2).reshape(array.shape)
    if "linear_num_key_heads" not in config:
        return array
    # In a recurrent layer, GGUF has the first value head of every key head, then the second.
    keys, values = config["linear_num_key_heads"], config["linear_num_value_heads"]

    def by_key(rows: Array) -> Array:
        tiled = rows.reshape(values // keys, keys, -1, *rows.shape[1:])
        return tiled.swapaxes(0, 1).reshape(rows.shape)

    if name in ("attn_qkv", "ssm_conv1d"):
        before = 2 * keys * config["linear_key_head_dim"]
        return np.concatenate([array[:before], by_key(array[before:])])
    if name == "ssm_out":
        return by_key(array.swapaxes(0, 1)).swapaxes(0, 1)
    by_value = ("attn_gate", "ssm_alpha", "ssm_beta", "ssm_a", "ssm_dt")
    return by_key(array) if name in by_value else array
