"""Every component gives the same results on a mock GPU as on the CPU, within CUDA's rules."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from typing import Any
from unittest.mock import Mock

import pytest
import torch
from component_cases import (
    CONFIGS,
    GROUPED,
    LANGUAGE_TYPES,
    SAMPLE,
    check_same,
    inputs_for,
    make_component,
    run_step,
)
from other_device import DEVICE, CudaWouldFail, apples_rules, other_device
from torch import Tensor

from p2pnet.compute.devices import free_bytes, select
from p2pnet.compute.layers import attention
from p2pnet.compute.state import encode_state
from p2pnet.errors import MalformedError, ResourceError
from p2pnet.graph.attestations import may_compare
from p2pnet.graph.catalogue.components import COMPONENTS
from p2pnet.graph.catalogue.shapes import HEAD_POOL
from p2pnet.vnode import fingerprint
from p2pnet.vnode.executor import ComputePool
from p2pnet.vnode.training.component import Component


@pytest.mark.parametrize(
    "type", sorted(set(COMPONENTS) - LANGUAGE_TYPES - {"TiedLinear", "HivemindExpert"})
)
def test_every_component(type: str) -> None:
    check_same(lambda device: run_step(make_component(type, device=device), inputs_for(type)))


@pytest.mark.parametrize(
    ("type", "config", "shapes"),
    [
        ("ScaledDotProductAttention", {}, GROUPED),
        ("Upsample", {"mode": "bicubic"}, []),
        ("Upsample", {"mode": "linear"}, [SAMPLE]),
        ("AdaptiveAvgPool2d", {"output_size": 1}, []),
        ("Function", {"function": "cumsum", "values": [], "dim": 1}, []),
        (
            "LocalHead",
            {"over": "picture", "in_features": 2 * HEAD_POOL**2},
            [(2, HEAD_POOL + 1, HEAD_POOL + 2)],
        ),
    ],
)
def test_further_settings(type: str, config: dict[str, Any], shapes: list[tuple[int, ...]]) -> None:
    inputs = inputs_for(type, shapes)
    check_same(lambda device: run_step(make_component(type, device=device, **config), inputs))


@pytest.mark.parametrize("type", ["CrossEntropyLoss", "NLLLoss"])
@pytest.mark.parametrize("places", [(), (5,), (5, 2)])
def test_losses_of_classes(type: str, places: tuple[int, ...]) -> None:
    torch.manual_seed(0)
    inputs = [torch.randn(3, 4, *places), torch.randint(4, (3, *places))]
    check_same(
        lambda device: run_step(make_component(type, device=device, weight=[1, 2, 3, 4]), inputs)
    )


@pytest.mark.parametrize("type", ["LSTM", "GRU"])
def test_recurrent_layers_give_gradients_in_eval_mode(type: str) -> None:
    def gradient(device: str) -> Sequence[Tensor]:
        x = inputs_for(type)[0].requires_grad_()
        output = make_component(type, device=device, num_layers=2).flow([x])
        return torch.autograd.grad(output, x, torch.ones_like(output))

    check_same(gradient)
    assert torch.backends.cudnn.enabled


@pytest.mark.parametrize(
    "type",
    ["Dropout", "StochasticDepth", "MultiheadAttention", "ScaledDotProductAttention", "LSTM"],
)
def test_dropout_has_the_masks_of_the_cpu(type: str) -> None:
    config = {"p" if type in ("Dropout", "StochasticDepth") else "dropout": 0.4}
    inputs = [torch.cat([each] * 8) for each in inputs_for(type)]
    check_same(lambda device: run_step(make_component(type, device=device, **config), inputs))


@pytest.mark.parametrize(
    ("type", "config"),
    [
        ("MultiheadAttention", {"need_weights": False}),
        ("ScaledDotProductAttention", {"causal": True}),
        ("ScaledDotProductAttention", {"mask": "where", "causal": False}),
    ],
)
def test_frozen_attention_has_dropout_on_apples_gpus(type: str, config: dict[str, Any]) -> None:
    def output(device: str) -> Sequence[Tensor]:
        component = make_component(type, device=device, dropout=0.4, **config)
        component.module.requires_grad_(False)
        return component.forward(0, inputs, [False] * len(inputs))[:1]

    inputs = inputs_for(type)
    if "mask" in config:
        inputs.append(torch.ones(3, inputs[0].shape[-2], inputs[1].shape[-2]).tril())
    with apples_rules():
        check_same(output)


@pytest.mark.parametrize("optimizer", ["AdamW", "Muon"])
def test_replicas_take_the_optimizer_step_of_the_cpu(optimizer: str) -> None:
    def stepped(device: str) -> bytes:
        options: Any = {"optimizer": optimizer, "hidden": ["weight"], "device": device}
        component = Component("v", "Linear", CONFIGS["Linear"], seed=0, exact=True, **options)
        for step in (1, 2):
            component.apply([torch.arange(24.0).view(4, 6).sin(), torch.ones(4)])
            assert all(
                t.is_cpu for kept in component._optimizer.state.values() for t in kept.values()
            )
            component.load(component.state(), step)
        return encode_state(component.state(), 2)

    with other_device():
        found = stepped(DEVICE)
    assert found == stepped("cpu")


@pytest.mark.parametrize("optimizer", ["Adam", "AdamW", "RMSprop"])
def test_cuda_updates_a_layers_tensors_together(
    optimizer: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def stepped() -> Any:
        component = Component("v", "Linear", CONFIGS["Linear"], seed=0, optimizer=optimizer)
        gradients = [torch.arange(24.0).view(4, 6).sin(), torch.ones(4)]
        for _ in range(2):
            component.apply(gradients)
        return component.state()

    update = Mock(wraps=torch._foreach_addcdiv_)
    monkeypatch.setattr(torch, "_foreach_addcdiv_", update)
    wanted = stepped()
    assert update.call_count == 0
    monkeypatch.setattr(torch.nn.Parameter, "is_cuda", True)
    torch.testing.assert_close(stepped(), wanted)
    assert update.call_count == 2


@pytest.mark.parametrize("index", [2.0, -1.0, 1e30, float("nan"), float("inf")])
@pytest.mark.parametrize("type", ["Function", "Lookup"])
def test_a_bad_index_never_reaches_the_device(type: str, index: float) -> None:
    select = {"function": "index_select", "values": [], "dim": 1}
    config = select if type == "Function" else {"num_embeddings": 2}
    before = [torch.ones(1, 2, 6)] if type == "Function" else []
    with other_device():
        component = make_component(type, device=DEVICE, **config)
        good = component.infer([*before, torch.tensor([[1.0, 0.0]])])
        with pytest.raises(MalformedError, match="use 0 to 1"):
            component.infer([*before, torch.tensor([[1.0, index]])])
    assert good.shape == (1, 2, 6)


def test_mutant_that_mixes_devices(monkeypatch: pytest.MonkeyPatch) -> None:
    def forward(self: Any, x: Tensor) -> Tensor:
        return x + torch.nn.Embedding.forward(self, torch.arange(x.shape[1]))

    monkeypatch.setattr(attention.PositionalEmbedding, "forward", forward)
    with pytest.raises(CudaWouldFail, match="two devices"):
        test_every_component("PositionalEmbedding")


def test_an_operation_that_is_not_deterministic_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    def forward(x: Tensor) -> Tensor:
        raise RuntimeError("some_cuda does not have a deterministic implementation, but you set")

    component = make_component("ReLU")
    monkeypatch.setattr(component.module, "forward", forward)
    with pytest.raises(ResourceError, match=r"needs some_cuda.* --device cpu"):
        component.infer([torch.ones(1, 2)])


@pytest.fixture
def torch_settings(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Restores what a compute thread for a GPU changes in its process."""
    monkeypatch.setattr(os, "environ", dict(os.environ))
    monkeypatch.setattr(torch.backends.cudnn, "benchmark", True)
    monkeypatch.setattr(torch.backends.cudnn, "allow_tf32", True)
    monkeypatch.setattr(torch.accelerator, "set_device_index", lambda index: None)
    monkeypatch.setattr(torch.cuda, "mem_get_info", lambda device: (5, 8))
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda device: Mock(is_integrated=0))
    monkeypatch.setattr(torch.cuda, "memory_reserved", lambda device: 1)
    monkeypatch.setattr(torch.cuda, "set_per_process_memory_fraction", Mock())
    yield
    torch.use_deterministic_algorithms(False)
    torch.utils.deterministic.fill_uninitialized_memory = True  # type: ignore[attr-defined]


@pytest.mark.runs_on("asyncio")
@pytest.mark.usefixtures("torch_settings")
@pytest.mark.parametrize("device", ["cpu", "cuda:0", "mps"])
async def test_a_gpu_is_made_deterministic_unless_it_is_apples(device: str) -> None:
    compute = ComputePool(device=device)
    try:
        found = await compute.run(torch.get_deterministic_debug_mode)
    finally:
        compute.close()
    is_gpu = device != "cpu"
    # With a mere warning (1), attention would not be deterministic.
    assert found == (2 if device == "cuda:0" else 0)
    assert torch.backends.cudnn.benchmark == torch.backends.cudnn.allow_tf32 != is_gpu
    assert (os.environ.get("CUBLAS_WORKSPACE_CONFIG") == ":4096:8") == is_gpu


@pytest.mark.usefixtures("torch_settings")
def test_cuda_allocates_no_more_than_is_free(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.cuda, "set_per_process_memory_fraction", cap := Mock())
    select("cuda:0")
    cap.assert_called_once_with(0.75, torch.device("cuda:0"))


@pytest.mark.usefixtures("torch_settings")
@pytest.mark.parametrize(
    ("reported", "available", "free"),
    [(1, 6, 6), (16, 4, 4), (16, 20, 8)],
    ids=["full page cache", "counted twice", "more than it can address"],
)
def test_an_integrated_gpu_has_the_available_main_memory(
    monkeypatch: pytest.MonkeyPatch, reported: int, available: int, free: int
) -> None:
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda device: Mock(is_integrated=1))
    monkeypatch.setattr(torch.cuda, "mem_get_info", lambda device: (reported, 8))
    monkeypatch.setattr("psutil.virtual_memory", lambda: Mock(available=available))
    monkeypatch.setattr(torch.cuda, "set_per_process_memory_fraction", cap := Mock())
    select("cuda:0")
    assert free_bytes("cuda:0") == free
    cap.assert_called_once_with(min(1.0, (free + 1) / 8), torch.device("cuda:0"))


def test_other_gpus_and_cpus_are_compared_within_a_tolerance(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A fingerprint's few small sums may agree where larger ones do not."""
    found = []
    for name in ("NVIDIA A", "NVIDIA A", "NVIDIA B"):
        monkeypatch.setattr(fingerprint, "model_of", lambda device, name=name: name)
        with other_device():
            found.append(fingerprint.fingerprint(DEVICE))
    assert found[0] == found[1] != found[2]
    assert may_compare([*found, fingerprint.fingerprint("cpu")])
