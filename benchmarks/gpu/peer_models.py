"""Builds a model with random weights and a LoRA adapter in peft, Liger or Unsloth.

Libraries are imported late, because Unsloth must come before transformers.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from benchmarks.gpu.random_checkpoint import randomize, write_sparse_checkpoint
from benchmarks.gpu.workloads import RANK

UNSLOTH = "unsloth"
_LAYERS = ["q_proj", "k_proj", "v_proj", "o_proj", "gate_proj", "up_proj", "down_proj"]
_PACKED_ATTENTION = "packed"
_SAMPLE_TOKENS_MAX = 16384  # of a packed batch


def build_model(peer: str, config: dict[str, Any], device: str, directory: Path) -> nn.Module:
    """The model in training mode, without gradient checkpointing."""
    if peer == UNSLOTH:
        return _unsloth_model(config, directory)
    import peft
    from transformers import AutoConfig, AutoModelForCausalLM

    if peer == "liger":
        import liger_kernel.transformers as liger

        getattr(liger, f"apply_liger_kernel_to_{config['model_type']}")()
    with torch.device(device):
        base = AutoModelForCausalLM.from_config(
            AutoConfig.for_model(**config), dtype=torch.bfloat16
        )
        return peft.get_peft_model(base, peft.LoraConfig(r=RANK, target_modules=_LAYERS)).train()


def choose_attention(model: Any, *, is_packed: bool) -> None:
    """Selects the attention of a peft or Liger model, for padded or for packed batches."""
    from transformers import AttentionInterface

    AttentionInterface.register(_PACKED_ATTENTION, _packed_attention)
    model.config._attn_implementation = _PACKED_ATTENTION if is_packed else "sdpa"


def _packed_attention(
    module: nn.Module, query: Tensor, key: Tensor, value: Tensor, mask: None, **options: Any
) -> tuple[Tensor, None]:
    """What the package flash-attn would give transformers, from torch's copy of that kernel."""
    starts, longest = options["cu_seq_lens_q"], options["max_length_q"]
    operands = (each[0].transpose(0, 1).to(torch.bfloat16) for each in (query, key, value))
    output, *_ = torch.ops.aten._flash_attention_forward(
        *operands,
        cum_seq_q=starts,
        cum_seq_k=starts,
        max_q=longest,
        max_k=longest,
        dropout_p=0.0,
        is_causal=True,
        return_debug_mask=False,
        scale=options["scaling"],
    )
    return output[None], None


def _unsloth_model(config: dict[str, Any], directory: Path) -> nn.Module:
    from unsloth import FastLanguageModel

    path = directory / "checkpoint"
    write_sparse_checkpoint(config, path)
    model, _ = FastLanguageModel.from_pretrained(
        str(path),
        max_seq_length=_SAMPLE_TOKENS_MAX,
        dtype=torch.bfloat16,
        load_in_4bit=False,
        use_gradient_checkpointing=False,
    )
    for weight in model.parameters():
        randomize(weight.data)
    model = FastLanguageModel.get_peft_model(
        model, r=RANK, target_modules=_LAYERS, use_gradient_checkpointing=False
    )
    FastLanguageModel.for_training(model, use_gradient_checkpointing=False)
    return model
