"""On the stand-in for a GPU, a language model's tensors stay there, with the CPU's results."""

from __future__ import annotations

import gc
import json
from collections.abc import Iterator
from functools import cache
from typing import Any

import numpy as np
import other_device as stand_in
import pytest
import torch
from other_device import COUNTS, DEVICE, other_device

from p2pnet.compute.operations import head_loss, projections, rotation
from p2pnet.compute.operations.kv_cache import KVCacheBatch
from p2pnet.compute.quantization import KINDS, dequantize, quantize
from p2pnet.compute.weights import quantized
from p2pnet.compute.weights.device_products import has_fused_product
from p2pnet.compute.weights.quantized import QuantizedEmbedding, QuantizedLinear
from p2pnet.data.packing import pack
from p2pnet.errors import MalformedError
from p2pnet.graph.adapters import Adaptation, with_adapters
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.language.checkpoints.random_weights import RandomWeights
from p2pnet.language.import_export import States, network_of
from p2pnet.vnode.training.local_trainer import LocalTrainer
from p2pnet.vnode.training.stage_runner import StageRunner

LLAMA = {
    "model_type": "llama", "vocab_size": 64, "hidden_size": 64, "intermediate_size": 256,
    "num_attention_heads": 4, "num_key_value_heads": 2, "max_position_embeddings": 32,
    "tie_word_embeddings": True,
}  # fmt: skip
GPT2 = {"model_type": "gpt2", "vocab_size": 64, "n_embd": 32, "n_head": 2, "n_positions": 32}


@cache
def model(layers: int, weights: str, family: str = "llama") -> tuple[CompiledGraph, Any]:
    """A frozen model; without `weights`, one for pre-training."""
    config = LLAMA | {"num_hidden_layers": layers}
    config = GPT2 | {"n_layer": layers} if family == "gpt2" else config
    random = RandomWeights({"config.json": json.dumps(config)}, 0)
    graph, plan = network_of(random, "lm", weights=weights, train=() if weights else ["*"])
    return graph, dict(States(graph, random, plan))


def packs(graph: CompiledGraph, tokens: int) -> Any:
    x = np.arange(2 * tokens).reshape(2, -1) % 64
    return pack(graph, x, (x + 1) % 64)


@pytest.mark.parametrize(
    ("layers", "weights", "family"),
    [
        (2, "int4", "llama"),
        (1, "", "llama"),
        pytest.param(4, "bfloat16", "llama", marks=pytest.mark.more),
        pytest.param(4, "", "llama", marks=pytest.mark.more),
        pytest.param(3, "", "gpt2", marks=pytest.mark.more),
    ],
)
@pytest.mark.medium
@pytest.mark.ci_cases("2-int4-llama", "3--gpt2")
def test_an_inner_step_takes_three_copies_per_pack_and_one_more(
    layers: int, weights: str, family: str
) -> None:
    graph, states = model(layers, weights, family)
    graph = with_adapters(graph, Adaptation(4)) if weights else graph
    batches = [packs(graph, 5), packs(graph, 7), [*packs(graph, 6), *packs(graph, 8)]]

    def train(device: str) -> Iterator[tuple[float, int]]:
        trainer = LocalTrainer(graph, states, 0, device)
        for batch in batches:
            COUNTS.clear()
            yield trainer.step(batch), COUNTS["copies"]

    with other_device():
        losses, copies = zip(*train(DEVICE), strict=True)
    assert copies[1:] == (4, 7)
    assert losses == pytest.approx([loss for loss, _ in train("cpu")], rel=1e-5)


@pytest.mark.more
@pytest.mark.parametrize("layers", [1, 3])
def test_a_middle_stage_takes_four_copies_per_pack(layers: int) -> None:
    graph, states = model(layers + 2, "")
    blocks = list(dict.fromkeys(map(graph.block, graph.vnodes())))
    vnodes = [vnode for vnode in graph.vnodes() if graph.block(vnode) in blocks[2 : 2 + layers]]
    hidden = np.random.default_rng(0).standard_normal((1, 6, 64), np.float32)

    def train(device: str) -> Any:
        runner = StageRunner(graph, vnodes, device)
        for vnode in vnodes:
            runner.do_make(vnode, states.get(vnode))
        (stage,) = runner.stages
        given = {"@positions": np.arange(6)[None]}
        inputs = [given.get(edge.source, hidden).copy() for edge in stage.inputs]
        gradients = [hidden, *[None] * (len(stage.gradients_wanted) - 1)]
        for number in range(2):
            COUNTS.clear()
            outputs, _ = runner.do_forward(0, 1, number, inputs, 18, 3)
            back = runner.do_backward(0, 1, number, gradients)
        return outputs[0], *(gradient for gradient in back if gradient is not None)

    with other_device():
        found = train(DEVICE)
    assert COUNTS["copies"] == 4
    np.testing.assert_allclose(found, train("cpu"), atol=1e-4)


@pytest.mark.medium
def test_a_gpu_does_not_use_the_small_blocks_of_a_cpu(monkeypatch: pytest.MonkeyPatch) -> None:
    base, states = model(1, "int4")
    graph = with_adapters(base, Adaptation(4))

    def launches() -> int:
        COUNTS.clear()
        trainer.step(packs(graph, 5))
        return COUNTS["launches"]

    with other_device():
        trainer = LocalTrainer(graph, states, 0, DEVICE)
        launches()  # the first step also creates the optimizer's state
        usual = launches()
        monkeypatch.setattr(projections, "_BLOCK_VALUES", 2048)
        monkeypatch.setattr(head_loss, "_SLICE_VALUES", 2048)
        assert launches() == usual


def test_a_gradient_that_overflows_on_the_device_is_named() -> None:
    graph, states = model(1, "")
    with other_device():
        trainer = LocalTrainer(graph, states, 0, DEVICE)
        vnode = next(node.id for node in graph.nodes if node.type == "GatedMLP")
        trainer.runner.component(vnode).params["up_proj.weight"].register_hook(lambda x: x / 0)
        with pytest.raises(MalformedError, match=f"{vnode}'s up_proj.weight has NaN"):
            trainer.step(packs(graph, 5))


def decode(layers: int, weights: str, device: str, has_adapter: bool) -> Any:
    """The logits of a second decode step, which is all that `COUNTS` then has."""
    graph, states = model(layers, weights)
    graph = with_adapters(graph, Adaptation(4)) if has_adapter else graph
    runner, nodes = StageRunner(graph, graph.vnodes(), device), [node.id for node in graph.nodes]
    runner.kernels = False
    for vnode in graph.vnodes():
        runner.do_make(vnode, states.get(vnode))
    decoder = runner.decoder
    caches = {node: KVCacheBatch([each]) for node, each in decoder.do_new_caches(nodes).items()}
    for tokens in ([3, 4, 5], [6], [7]):
        COUNTS.clear()
        given = dict.fromkeys(graph.consumers("tokens"), np.array([tokens]))
        (logits,) = decoder.do_infer(nodes, given, [graph.output], caches, last=True)
    return logits


@pytest.mark.more
@pytest.mark.parametrize(
    ("weights", "has_adapter"), [*((kind, False) for kind in KINDS), ("int4", True)]
)
def test_decoding_neither_copies_nor_expands_per_layer(weights: str, has_adapter: bool) -> None:
    counts = []
    for layers in (1, 2):
        rotation._angles.cache_clear()
        with other_device():
            found = decode(layers, weights, DEVICE, has_adapter)
        counts.append(COUNTS.copy())
    wanted = decode(2, weights, "cpu", has_adapter)
    assert np.linalg.norm(found - wanted) < 0.01 * np.linalg.norm(wanted)
    assert counts[0]["copies"] == counts[1]["copies"] <= 6
    layer_values = 64 * (3 * 256 + 3 * 64)
    bytes_per_weight = 1.0 if has_adapter else 0.5  # LoRA's matrices are large in so small a layer
    assert (counts[1] - counts[0])["written bytes"] < bytes_per_weight * layer_values


@pytest.mark.medium
def test_training_and_decoding_alternate_with_one_copy_of_the_weights_on_the_device() -> None:
    def device_bytes() -> int:
        tensors = (each.held for each in gc.get_objects() if type(each) is stand_in.OnDevice)
        return sum({tensor.data_ptr(): tensor.nbytes for tensor in tensors}.values())

    parts = quantize(np.random.default_rng(0).standard_normal((64, 128), np.float32), "int4")
    weight, logits = torch.from_numpy(dequantize(parts)), []
    gc.collect()
    reserved = device_bytes() + sum(part.nbytes for part in parts.values())
    with other_device():
        layer = QuantizedEmbedding(parts, torch.device(DEVICE))
        for _ in range(2):
            logits.append(layer.infer(layer(torch.tensor([3], device=DEVICE))).cpu())
            assert torch.equal(layer(torch.tensor([5], device=DEVICE)).cpu(), weight[5:6])
            assert device_bytes() == reserved
            assert torch.equal(layer.rows(slice(None)).cpu(), weight)
            assert device_bytes() == reserved
    assert torch.equal(*logits)


@pytest.mark.parametrize("failure", ["missing", "wrong"])
def test_a_fused_kernel_that_fails_its_test_is_not_used(
    failure: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def kernel(x: torch.Tensor, *_: Any) -> torch.Tensor:
        if failure == "missing":
            raise NotImplementedError("this kernel is missing\nand more")
        return x[:, :64]

    monkeypatch.setitem(stand_in._KERNELS, "_weight_int4pack_mm", kernel)
    with other_device():
        assert not has_fused_product.__wrapped__("int4", torch.device(DEVICE), (64, 256))
    assert [message.endswith(failure) for message in caplog.messages] == [True]


@pytest.mark.parametrize(("rows", "columns"), [(16, 64), (50257, 32), (64, 48), (64, 64)])
def test_a_fused_kernel_gets_only_the_shapes_that_it_takes(
    rows: int, columns: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    def apples_kernel(x: torch.Tensor, weight: torch.Tensor, scales: torch.Tensor) -> torch.Tensor:
        if any(size % 32 for size in weight.shape):
            raise RuntimeError("expected multiples of 32")
        taken.append(tuple(weight.shape))
        return x @ (weight * scales[:, None]).T

    taken: list[tuple[int, ...]] = []
    monkeypatch.setitem(stand_in._KERNELS, "_weight_int8pack_mm", apples_kernel)
    monkeypatch.setattr(quantized, "has_fused_product", has_fused_product.__wrapped__)
    parts = quantize(np.random.default_rng(0).standard_normal((rows, columns), np.float32), "int8")
    with other_device():
        layer = QuantizedLinear(parts, None, torch.device(DEVICE))
        found = layer.infer(torch.ones(1, columns, device=DEVICE)).cpu()
    np.testing.assert_allclose(found[0], dequantize(parts).sum(1), atol=1e-4)
    assert ((rows, columns) in taken) == (rows == columns == 64)
