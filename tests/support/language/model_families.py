"""Tiny models of every family, saved by transformers and loaded into a runner."""

import copy
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch

from p2pnet.language.checkpoints.checkpoint import open_checkpoint
from p2pnet.language.import_export import States, network_of
from p2pnet.vnode.training.stage_runner import StageRunner

LLAMA = {
    "vocab_size": 96,
    "hidden_size": 32,
    "intermediate_size": 48,
    "num_hidden_layers": 3,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "max_position_embeddings": 64,
    "bos_token_id": 1,
    "eos_token_id": 2,
    "pad_token_id": None,
}
GPT2 = {"vocab_size": 96, "n_embd": 32, "n_layer": 2, "n_head": 4, "n_positions": 64}
LLAMA3 = {
    "rope_type": "llama3", "rope_theta": 10000.0, "factor": 8.0, "low_freq_factor": 1.0,
    "high_freq_factor": 4.0, "original_max_position_embeddings": 16,
}  # fmt: skip
YARN = {
    "rope_type": "yarn", "rope_theta": 10000.0, "factor": 4.0,
    "original_max_position_embeddings": 16,
}  # fmt: skip
MIXTURE = {"num_experts": 6, "num_experts_per_tok": 2, "moe_intermediate_size": 24}
QWEN35 = {
    "head_dim": 16, "linear_key_head_dim": 8, "linear_value_head_dim": 12,
    "linear_num_key_heads": 2, "linear_num_value_heads": 4, "full_attention_interval": 2,
    "shared_expert_intermediate_size": 20,
}  # fmt: skip
GEMMA4 = {
    "head_dim": 8, "global_head_dim": 16, "sliding_window": 5, "final_logit_softcapping": 3.0,
    "hidden_size_per_layer_input": 0, "layer_types": ["sliding_attention", *["full_attention"] * 2],
}  # fmt: skip
LONGROPE = {
    "original_max_position_embeddings": 16, "partial_rotary_factor": 0.75, "rope_parameters": {
        "rope_type": "longrope", "short_factor": [1.0, 1.5, 2.0], "long_factor": [1.5, 4.0, 9.0],
    },
}  # fmt: skip
MINISTRAL_ROPE = YARN | {"mscale": 1.0, "mscale_all_dim": 1.0, "llama_4_scaling_beta": 0.5}
GRANITE = {
    "embedding_multiplier": 3.0, "residual_multiplier": 0.6, "attention_multiplier": 0.125,
    "logits_scaling": 1.5,
}  # fmt: skip
MODELS: dict[str, tuple[str, dict[str, Any]]] = {
    "llama": ("llama", {"tie_word_embeddings": True}),
    "llama, untied, with biases": (
        "llama",
        {"tie_word_embeddings": False, "attention_bias": True, "mlp_bias": True, "head_dim": 12},
    ),
    "llama 3": ("llama", {"rope_parameters": LLAMA3}),
    "linear": (
        "llama",
        {"rope_parameters": {"rope_type": "linear", "rope_theta": 10000.0, "factor": 2.0}},
    ),
    "yarn": ("qwen2", {"rope_parameters": YARN}),
    "mistral": ("mistral", {"sliding_window": 5}),
    "qwen2": ("qwen2", {"use_sliding_window": True, "sliding_window": 4, "max_window_layers": 1}),
    "qwen3": ("qwen3", {"head_dim": 16}),
    "qwen3, a mixture": (
        "qwen3_moe",
        {
            **MIXTURE,
            "head_dim": 16,
            "norm_topk_prob": True,
            "mlp_only_layers": [1],
        },
    ),
    "qwen3.5": ("qwen3_5_text", QWEN35),
    "qwen3.5, a mixture": ("qwen3_5_moe_text", QWEN35 | MIXTURE),
    "gpt-oss": (
        "gpt_oss",
        {"head_dim": 16, "sliding_window": 5, "num_local_experts": 5, "num_experts_per_tok": 2},
    ),
    "smollm3": ("smollm3", {"no_rope_layer_interval": 2}),
    "phi3": ("phi3", {"sliding_window": 6, "partial_rotary_factor": 0.5}),
    "gemma3": (
        "gemma3_text",
        {
            "head_dim": 12,
            "sliding_window": 5,
            "layer_types": [*["sliding_attention"] * 2, "full_attention"],
        },
    ),
    "gemma4 E2B": (
        "gemma4_text",
        {
            **GEMMA4, "num_hidden_layers": 6, "num_kv_shared_layers": 3,
            "use_double_wide_mlp": True, "layer_types": ["sliding_attention", "full_attention"] * 3,
            "hidden_size_per_layer_input": 32, "vocab_size_per_layer_input": 96,
        },
    ),
    "gemma4 26B": (
        "gemma4_text",
        {
            **GEMMA4, "attention_k_eq_v": True, "num_global_key_value_heads": 1,
            "enable_moe_block": True, "num_experts": 6, "top_k_experts": 2,
            "moe_intermediate_size": 24,
        },
    ),
    "ministral3": (
        "ministral3",
        {
            "head_dim": 16, "max_position_embeddings": 256,
            "rope_parameters": MINISTRAL_ROPE | {"original_max_position_embeddings": 64},
        },
    ),
    "granite 3": ("granite", GRANITE),
    "granite 4": (
        "granitemoehybrid",
        {
            **GRANITE, "layer_types": ["attention"] * 3, "position_embedding_type": "rope",
            "num_local_experts": 0, "shared_intermediate_size": 96, "mamba_n_heads": 4,
            "tie_word_embeddings": True,
        },
    ),
    "lfm2": ("lfm2", {"full_attn_idxs": [1], "block_multiple_of": 32}),
    "gpt2": ("gpt2", GPT2),
    "gpt2, untied": ("gpt2", {**GPT2, "tie_word_embeddings": False}),
}  # fmt: skip
ENCODERS: dict[str, tuple[str, dict[str, Any]]] = {
    "bert": ("bert", {"type_vocab_size": 3, "hidden_act": "gelu_new"}),
    "roberta": ("roberta", {"pad_token_id": 1, "max_position_embeddings": 66}),
    "xlm-roberta": ("xlm-roberta", {"pad_token_id": 1, "max_position_embeddings": 66}),
    "mpnet": ("mpnet", {"pad_token_id": 1, "max_position_embeddings": 66}),
}
PLACES = [("embeddings.position_embeddings.weight", family) for family in ("roberta", "mpnet")]
TOKENS = torch.tensor([[5, 17, 80, 3, 9, 41, 41, 2, 60, 33, 7, 11, 95]])


def saved(
    path: Path, kind: str, settings: Mapping[str, Any], noise: float = 0.2
) -> torch.nn.Module:
    """Creates a model with random weights, and saves it."""
    from transformers import CONFIG_MAPPING, AutoModel, AutoModelForCausalLM  # takes seconds

    base = {} if kind == "gpt2" else LLAMA
    torch.manual_seed(3)
    config = CONFIG_MAPPING[kind](**copy.deepcopy({**base, **settings}))
    auto = AutoModel if kind in ENCODERS else AutoModelForCausalLM
    model = auto.from_config(config, attn_implementation="eager").eval()
    with torch.no_grad():  # norms and biases start as ones and zeros, which would hide errors
        for param in model.parameters():
            param.add_(noise * torch.randn(param.shape))
        for name, buffer in model.named_buffers():
            if name.endswith("layer_scalar"):
                buffer.fill_(0.75)
    model.save_pretrained(path)
    return model


def runner(path: Path, weights: str = "", context: int = 0) -> StageRunner:
    """A runner with all VNodes of a checkpoint's network."""
    checkpoint = open_checkpoint(path)
    graph, plan = network_of(checkpoint, "lm", context, weights)
    made = StageRunner(graph, graph.vnodes())
    states = States(graph, checkpoint, plan)
    for vnode in graph.vnodes():
        made.do_make(vnode, states.get(vnode))
    return made


def outputs(lm: StageRunner, tokens: torch.Tensor, caches: Any = None, last: bool = False) -> Any:
    nodes = [node.id for node in lm.graph.nodes]
    given = {end: tokens.numpy() for end in lm.graph.consumers("tokens")}
    return lm.decoder.do_infer(nodes, given, [lm.graph.output], caches, last=last)[0]
