"""Ministral 3, Granite and LFM2 in their published layouts, which transformers does not save."""

from __future__ import annotations

import json
import math
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from model_families import MINISTRAL_ROPE, MODELS, TOKENS, outputs, runner, saved
from safetensors.torch import save_file

from p2pnet.compute.operations.kv_cache import KVCacheBatch
from p2pnet.compute.weights import quantized_kernels
from p2pnet.errors import SpecError
from p2pnet.graph.spec import load_spec
from p2pnet.language.models.families import design

LFM2_350M = {
    "model_type": "lfm2", "hidden_size": 1024, "block_ff_dim": 6656, "num_hidden_layers": 16,
    "num_attention_heads": 16, "full_attn_idxs": [2, 5, 8, 10, 12, 14], "tie_embedding": True,
}  # fmt: skip


def test_lfm2s_own_keys_give_its_published_size() -> None:
    graph = load_spec({"name": "lm", **design(LFM2_350M).spec})
    shapes = [shape for node in graph.nodes for shape in node.param_shapes.values()]
    assert sum(map(math.prod, shapes)) == 354_483_968


@pytest.mark.parametrize(
    "change", [{"layer_types": ["mamba", "attention", "mamba"]}, {"num_local_experts": 4}]
)
def test_hybrid_granite_is_refused_with_advice(change: dict[str, Any]) -> None:
    family, settings = MODELS["granite 4"]
    with pytest.raises(SpecError, match="use a dense one"):
        design({"model_type": family, **settings, **change})


@pytest.mark.more
def test_ministral_in_fp8_beside_its_vision_model(tmp_path: Path) -> None:
    model = saved(tmp_path, *MODELS["ministral3"])
    tensors = {"vision_tower.ln_pre.weight": torch.ones(4)}
    for name, weight in model.state_dict().items():
        stored = f"language_model.{name}"
        tensors[stored] = weight
        if name.endswith("_proj.weight"):  # with one scale for the whole matrix
            tensors[stored] = (weight * 64).to(torch.float8_e4m3fn)
            tensors[f"{stored}_scale_inv"] = torch.tensor(1 / 64, dtype=torch.bfloat16)
            tensors[stored.replace("weight", "activation_scale")] = torch.tensor(1.0)
            weight.copy_(tensors[stored].float() / 64)
    save_file(tensors, tmp_path / "model.safetensors")
    config = {
        "model_type": "mistral3",
        "architectures": ["Mistral3ForConditionalGeneration"],
        "quantization_config": {"quant_method": "fp8", "weight_block_size": None},
        "text_config": json.loads((tmp_path / "config.json").read_text()),
    }
    (tmp_path / "config.json").write_text(json.dumps(config))
    wanted = model(TOKENS).logits.detach().numpy()
    np.testing.assert_allclose(outputs(runner(tmp_path, "float32"), TOKENS), wanted, atol=1e-4)


@pytest.mark.more
@pytest.mark.parametrize("kernels", [True, False])
def test_ministral_scales_queries_beyond_its_original_context(
    kernels: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not kernels:
        monkeypatch.setattr(quantized_kernels, "has_kernels", lambda: False)
    model = saved(tmp_path, "ministral3", {"head_dim": 16, "rope_parameters": MINISTRAL_ROPE})
    assert runner(tmp_path).graph.context_tokens == 16
    lm, tokens = runner(tmp_path, context=64), TOKENS.repeat(1, 3)
    wanted = model(tokens).logits.detach().numpy()
    np.testing.assert_allclose(outputs(lm, tokens), wanted, atol=1e-4)

    new = lm.decoder.do_new_caches(lm.graph.vnodes()[:-1])
    caches = {node: KVCacheBatch([cache]) for node, cache in new.items()}
    chunks = [outputs(lm, chunk, caches) for chunk in tokens.split([12, 15, *[1] * 12], dim=1)]
    np.testing.assert_allclose(np.concatenate(chunks, 1), wanted, atol=1e-4)
