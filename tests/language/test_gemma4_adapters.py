"""Gemma 4 in its published sizes, over hosts, and with adapters; test_families has its logits."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from model_families import MODELS, TOKENS, saved
from tuned_models import LR, Tuned

from p2pnet.graph.adapters import Adaptation
from p2pnet.graph.compiler import from_json
from p2pnet.graph.spec import load_spec
from p2pnet.graph.stages import inference_stages_of
from p2pnet.language.models.families import design

E2B = {
    "model_type": "gemma4_text", "hidden_size": 1536, "intermediate_size": 6144,
    "num_hidden_layers": 35, "num_key_value_heads": 1, "num_kv_shared_layers": 20,
    "use_double_wide_mlp": True, "final_logit_softcapping": 30.0,
    "layer_types": [*["sliding_attention"] * 4, "full_attention"] * 7,
}  # fmt: skip


def test_a_host_computes_its_layers_in_one_stage() -> None:
    graph = load_spec({"name": "lm", "weights": "int4", **design(E2B, 4096).spec})
    assert from_json(graph.to_json()) == graph
    assert (graph.head, graph.hidden) == ("lm_head", "norm")
    assert len(inference_stages_of(graph, graph.vnodes())) == 1
    for layers in range(1, 9), range(9, 22), range(22, 35):
        groups = {f"layers.{number}" for number in layers}
        here = [node.id for node in graph.nodes if node.group in groups]
        (stage,) = inference_stages_of(graph, here)
        assert len({edge.source for edge in stage.inputs} - {"tokens"}) == 1


@pytest.mark.more
@pytest.mark.parametrize("name", ["gemma4 E2B", "gemma4 26B"])
def test_a_trained_adapter_gives_the_same_logits_in_peft(name: str, tmp_path: Path) -> None:
    import peft

    model = saved(tmp_path / "model", *MODELS[name])
    tuned = Tuned(tmp_path / "model", Adaptation(2, 4, LR))
    before = tuned.logits()
    tuned.train(2)
    assert np.abs(tuned.logits() - before).max() > 0.1
    tuned.write(tmp_path / "adapter")
    adapted: Any = peft.PeftModel.from_pretrained(model, tmp_path / "adapter")
    with torch.no_grad():
        np.testing.assert_allclose(tuned.logits(), adapted(TOKENS).logits.numpy(), atol=1e-4)
    again = Tuned.from_file(tmp_path / "model", tmp_path / "adapter")
    np.testing.assert_allclose(again.logits(), tuned.logits(), atol=1e-4)
