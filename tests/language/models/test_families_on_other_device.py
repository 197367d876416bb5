"""Language models on a mock GPU, where quantized weights take only the reserved memory."""

from __future__ import annotations

import gc
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import pytest
from model_families import MODELS, TOKENS, outputs, saved
from other_device import DEVICE, OnDevice, other_device

from p2pnet.compute.operations.kv_cache import KVCacheBatch
from p2pnet.compute.quantization import KINDS, plain
from p2pnet.compute.state import decode_state, encode_state
from p2pnet.compute.weights import quantized
from p2pnet.language.checkpoints.checkpoint import open_checkpoint
from p2pnet.language.import_export import States, network_of
from p2pnet.vnode.training.stage_runner import StageRunner


def loaded(path: Path, device: str, weights: str, *, dequantized: bool = False) -> StageRunner:
    checkpoint = open_checkpoint(path)
    graph, plan = network_of(checkpoint, "lm", weights=weights)
    runner, states = StageRunner(graph, graph.vnodes(), device), States(graph, checkpoint, plan)
    runner.kernels = False
    for vnode in graph.vnodes():
        state = states.get(vnode)
        if dequantized and state is not None:
            state = encode_state(plain(decode_state(state)[0]), 0)
        runner.do_make(vnode, state)
    return runner


def logits(lm: StageRunner) -> list[Any]:
    """The logits of a whole text, and of two texts in chunks."""
    kept = [lm.decoder.do_new_caches([node.id for node in lm.graph.nodes]) for _ in range(2)]
    caches = {node: KVCacheBatch([each[node] for each in kept]) for node in kept[0]}
    parts = TOKENS.repeat(2, 1).split([6, 1, 1, 1, 4], dim=1)
    return [outputs(lm, TOKENS), *(outputs(lm, part, caches, last=True) for part in parts)]


def check_family(path: Path, weights: str) -> None:
    """Checks float32 products; for the fused kernels, see test_device_traffic.py."""
    wanted = logits(loaded(path, "cpu", weights, dequantized=True))
    with other_device(), mock.patch.object(quantized, "has_fused_product", return_value=False):
        found = logits(loaded(path, DEVICE, weights))
    for ours, theirs in zip(found, wanted, strict=True):
        np.testing.assert_allclose(ours, theirs, atol=2e-4)


@pytest.mark.more
@pytest.mark.parametrize("name", ["qwen3.5, a mixture", "gpt-oss", "gemma4 E2B", "gpt2"])
def test_families_with_every_kind_of_layer(name: str, tmp_path: Path) -> None:
    saved(tmp_path, *MODELS[name])
    check_family(tmp_path, "bfloat16")


@pytest.mark.parametrize("weights", KINDS)
@pytest.mark.more
def test_quantized_weights_take_what_is_reserved(
    weights: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(quantized, "_GPU_VALUES", 10_000)  # several chunks, the last short
    sizes = {"hidden_size": 128, "intermediate_size": 256, "num_hidden_layers": 1}
    saved(tmp_path, "llama", {**sizes, "tie_word_embeddings": True, "mlp_bias": True})
    check_family(tmp_path, weights)

    def device_bytes() -> int:
        gc.collect()
        tensors = (found.held for found in gc.get_objects() if type(found) is OnDevice)
        return sum({tensor.data_ptr(): tensor.nbytes for tensor in tensors}.values())

    before = device_bytes()
    with other_device():
        lm = loaded(tmp_path, DEVICE, weights)
    counted = sum(node.state_bytes for node in lm.graph.nodes)
    assert device_bytes() - before == pytest.approx(counted, rel=0.05)
