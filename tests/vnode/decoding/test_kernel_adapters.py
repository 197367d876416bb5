"""Adapters run in the kernels, which match torch and are batch-invariant."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from model_families import MODELS, TOKENS, outputs, saved
from random_adapters import adapted_runner, random_state

from p2pnet.compute.layers.lora import Adapter
from p2pnet.compute.operations.kv_cache import KVCacheBatch
from p2pnet.data.packing import pack
from p2pnet.graph.adapters import adapters_of
from p2pnet.language.checkpoints.checkpoint import open_checkpoint
from p2pnet.language.generation.rollouts import why_not_deterministic
from p2pnet.vnode.training.local_trainer import LocalTrainer
from p2pnet.vnode.training.stage_runner import StageRunner

pytestmark = pytest.mark.more

TEXTS = torch.cat([TOKENS, TOKENS.flip(1)])
FAMILIES = ["llama, untied, with biases", "qwen3.5, a mixture", "gpt-oss", "gpt2", "granite 4"]
FAMILIES += ["gemma4 E2B", "gemma4 26B", "lfm2"]  # with them, every type that takes an adapter


def decoded(lm: StageRunner, texts: Any = TEXTS, sizes: Any = (6, 1, 3, 1, 1, 1)) -> Any:
    sessions = [lm.decoder.do_new_caches(lm.graph.vnodes()[:-1]) for _ in texts]
    caches = {node: KVCacheBatch([each[node] for each in sessions]) for node in sessions[0]}
    return np.concatenate([outputs(lm, chunk, caches) for chunk in texts.split(sizes, 1)], 1)


@pytest.mark.parametrize("weights", ["float32", "int8"])
@pytest.mark.parametrize("name", FAMILIES)
def test_logits_match_torch_and_are_batch_invariant(
    name: str, weights: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    saved(tmp_path, *MODELS[name])
    lm, plain = (
        adapted_runner(open_checkpoint(tmp_path), weights, kernels=k) for k in (True, False)
    )
    assert not why_not_deterministic(lm.graph)
    found, wanted = decoded(lm), decoded(plain)
    near = 1e-4 if weights == "float32" else 1e-2  # then the adapter is rounded to float16
    near *= 3 if name.startswith("qwen3.5") else 1  # its norms amplify small outputs
    np.testing.assert_allclose(found, wanted, atol=near)
    np.testing.assert_allclose(outputs(lm, TEXTS), wanted, atol=near)  # without a session
    monkeypatch.delattr(Adapter, "forward")  # torch no longer needs it
    alone = [decoded(lm, text[None], [13]) for text in TEXTS]
    np.testing.assert_array_equal(np.concatenate(alone), found)


def test_kernels_follow_the_weights_of_each_step_and_state(tmp_path: Path) -> None:
    saved(tmp_path, *MODELS["llama"])
    loaded = adapted_runner(open_checkpoint(tmp_path))
    graph, tokens = loaded.graph, TOKENS.numpy()
    trainer = LocalTrainer(graph, {}, 0, frozen=loaded)
    before = decoded(trainer.runner)
    trainer.step(pack(graph, tokens[:, :-1], tokens[:, 1:]))
    states = trainer.states([node.id for node in adapters_of(graph).values()])
    after = decoded(trainer.runner)
    assert not np.array_equal(before, after)
    np.testing.assert_array_equal(
        after, decoded(LocalTrainer(graph, states, 1, frozen=loaded).runner)
    )
    decoded(loaded)
    for node in adapters_of(graph).values():
        loaded.do_make(node.id, random_state(node, 0.0))
    np.testing.assert_array_equal(decoded(loaded), before)
