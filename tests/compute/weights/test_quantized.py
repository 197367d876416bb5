"""Quantized weights: their error, and computing with them in torch and with the kernels."""

from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
import torch

from p2pnet.compute.backends.cpu.kernels import codegen
from p2pnet.compute.quantization import (
    INT4,
    KINDS,
    can_quantize,
    dequantize,
    plain,
    quantize,
    quantized_parts,
)
from p2pnet.compute.state import encode_state
from p2pnet.compute.weights import quantized_kernels
from p2pnet.errors import MalformedError
from p2pnet.graph.spec import load_spec
from p2pnet.vnode.training.component import Component
from p2pnet.vnode.training.stage_runner import StageRunner

MATRIX = np.random.default_rng(1).standard_normal((64, 96)).astype(np.float32)
NEAR = {"bfloat16": 2**-8, "int8": 1 / 127, "int4": 1 / 15}  # relative to the largest value


@pytest.mark.parametrize("kind", KINDS)
def test_quantization_error_is_bounded(kind: str) -> None:
    packed = quantize(MATRIX, kind)
    found = dequantize(packed)
    assert np.abs(found - MATRIX).max() < NEAR[kind] * np.abs(MATRIX).max()
    state = {f"param.weight:{suffix}": array for suffix, array in packed.items()}
    assert np.array_equal(plain(state)["param.weight"], found)


def test_bfloat16_rounds_like_torch() -> None:
    values = np.concatenate([MATRIX, -MATRIX, np.float32([[0.0, 1e-40, 3.4e38] * 32])])
    wanted = torch.from_numpy(values).bfloat16().float().numpy()
    assert np.array_equal(dequantize(quantize(values, "bfloat16")), wanted)


def test_mismatched_quantized_tensors_are_refused() -> None:
    state = {f"w:{suffix}": array for suffix, array in quantize(MATRIX, INT4).items()}
    assert quantized_parts("w", state, (64, 96)).keys() == {"int4", "scales"}
    assert quantized_parts("other", state, (64, 96)) == {}
    for wrong in ({"w:int4": state["w:int4"]}, state | {"w:scales": state["w:scales"][:1]}):
        with pytest.raises(MalformedError, match="w is quantized in an unknown format"):
            quantized_parts("w", wrong, (64, 96))
    with pytest.raises(MalformedError, match="unknown format"):
        quantized_parts("w", state, (96, 64))
    assert not can_quantize((60, 96), INT4)


@pytest.mark.parametrize("fast", [True, False])
@pytest.mark.parametrize("kind", KINDS)
def test_host_computes_with_quantized_weights(
    kind: str, fast: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(quantized_kernels, "has_kernels", lambda: fast)
    graph = load_spec(
        {
            "name": "small",
            "inputs": {"x": {"shape": [3], "dtype": "int64"}},
            "nodes": [
                {"id": "words", "type": "Embedding", "group": "ends",
                 "config": {"num_embeddings": 96, "embedding_dim": 64}},
                {"id": "fc", "type": "Linear", "config": {"in_features": 64, "out_features": 64}},
                {"id": "out", "type": "TiedLinear", "tied": "words", "group": "ends"},
            ],
            "loss": {"id": "loss", "type": "CrossEntropyLoss", "config": {"class_dim": -1}},
            "optimizer": {"type": "SGD"},
            "trainable": False,
            "weights": kind,
        }
    )  # fmt: skip
    words, matrix, bias = MATRIX.T.copy(), MATRIX[:, :64], MATRIX[0, :64]
    runner = StageRunner(graph, graph.vnodes())
    packed = {f"param.weight:{suffix}": array for suffix, array in quantize(words, kind).items()}
    runner.do_make("words", encode_state(packed, 0))
    packed = {f"param.weight:{suffix}": array for suffix, array in quantize(matrix, kind).items()}
    runner.do_make("fc", encode_state(packed | {"param.bias": bias}, 0))
    tokens = np.array([[4, 95, 0]])
    found = runner.do_infer(["words", "fc", "out"], {("words", 0): tokens}, ["out"])[0]
    embedded = dequantize(quantize(words, kind))
    hidden = embedded[tokens] @ dequantize(quantize(matrix, kind)).T + bias
    wanted = hidden @ embedded.T
    assert np.linalg.norm(found - wanted) < (0.02 if fast else 1e-5) * np.linalg.norm(wanted)


LAYERS: dict[str, dict[str, Any]] = {
    "GatedMLP": {"in_features": 64, "hidden": 96, "bias": True},
    "RotaryAttention": {
        "embed_dim": 64,
        "num_heads": 4,
        "num_kv_heads": 2,
        "head_dim": 16,
        "bias": True,
    },
}


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("type", LAYERS)
def test_layers_with_the_same_input_are_fused(
    type: str, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    state = Component("layer", type, LAYERS[type], seed=1, frozen=True).state()
    each = {name: quantize(array, kind) for name, array in state.items() if array.ndim == 2}
    packed = {
        f"{name}:{suffix}": part for name, parts in each.items() for suffix, part in parts.items()
    }
    packed |= {name: array for name, array in state.items() if name not in each}
    x, found = torch.randn(1, 5, 64), []
    for fast in (True, False):
        monkeypatch.setattr(quantized_kernels, "has_kernels", lambda fast=fast: fast)
        component = Component("layer", type, LAYERS[type], seed=None, frozen=True)
        component.load(packed, 0)
        assert (component.module.joined is not None) == fast
        found.append(component.infer([x]))
    assert float((found[0] - found[1]).norm() / found[1].norm()) < 0.02


def test_only_the_lm_head_gets_16_bit_activations(monkeypatch: pytest.MonkeyPatch) -> None:
    """A wide inner layer does not, as that takes twice as long."""
    monkeypatch.setattr(quantized_kernels, "_VOCABULARY", 64)
    parts, x = quantize(MATRIX, INT4), torch.randn(5, 96)
    wanted = x @ torch.from_numpy(dequantize(parts)).T
    for scores in (True, False):
        found = quantized_kernels.KernelLinear(parts, None, scores=scores).infer(x)
        assert ((found - wanted).norm() < 1e-4 * wanted.norm()) == scores


def test_unavailable_kernels_log_a_warning(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(codegen, "this_cpu", Mock(side_effect=PermissionError("SELinux")))
    assert not quantized_kernels.has_kernels.__wrapped__()
    assert "many times slower: allow that, or install it with `" in caplog.text
    assert "(SELinux)" in caplog.text
