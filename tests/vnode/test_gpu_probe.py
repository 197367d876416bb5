"""The probe of a starting node finds GPUs through torch's device API, and tests them."""

from __future__ import annotations

import warnings
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import other_device as stand_in
import pytest
import torch
from graphics_machine import GraphicsMachine
from other_device import DEVICE, other_device

from p2pnet.compute import devices
from p2pnet.vnode import gpu_probe


@pytest.fixture(autouse=True)
def hide_real_cards(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    GraphicsMachine(tmp_path, monkeypatch)


def accelerator(monkeypatch: pytest.MonkeyPatch, kind: str, count: int) -> None:
    found = SimpleNamespace(
        is_available=lambda: count > 0,
        current_accelerator=lambda: torch.device(kind),
        device_count=lambda: count,
        synchronize=lambda: None,
    )
    monkeypatch.setattr(torch, "accelerator", found)


@pytest.fixture
def card(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    accelerator(monkeypatch, DEVICE, 1)
    module = SimpleNamespace(
        get_device_name=lambda _: "A", mem_get_info=lambda _: (10 << 30, 12 << 30)
    )
    monkeypatch.setattr(torch, "get_device_module", lambda _: module)
    monkeypatch.setattr(devices, "select", lambda _: None)
    monkeypatch.setattr(gpu_probe, "SIZE", 256)
    with other_device():
        yield


@pytest.mark.usefixtures("card")
def test_a_good_gpu_has_a_name_memory_and_speed() -> None:
    found = gpu_probe.probe(DEVICE, seconds=0.0)
    assert found.pop("gflops") > 0
    assert found == {"title": f"{DEVICE} A", "memory_bytes": 9 << 30, "shares_memory": False}


@pytest.mark.usefixtures("card")
def test_apples_gpu_only_needs_to_be_within_the_tolerance(monkeypatch: pytest.MonkeyPatch) -> None:
    with stand_in.apples_rules():
        assert gpu_probe.self_test(DEVICE) == ""
        with monkeypatch.context() as patch:
            patch.setitem(stand_in._KERNELS, "mm", lambda *matrices: torch.mm(*matrices) * 1.01)
            assert gpu_probe.self_test(DEVICE).endswith("away from the CPU's")


@pytest.mark.usefixtures("card")
@pytest.mark.parametrize("why", ["away from the CPU's", "repeats a step", "used: out of memory"])
def test_a_gpu_that_fails_is_refused(why: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def multiply(*matrices: Any) -> Any:
        if "memory" in why:
            raise RuntimeError("out of memory\nand more")
        return torch.mm(*matrices) * (1.01 if "away" in why else 1 + next(noise))

    noise = iter(torch.linspace(0, 1e-3, 1000).tolist())
    monkeypatch.setitem(stand_in._KERNELS, "mm", multiply)
    assert gpu_probe.probe(DEVICE)["error"].endswith(why)


@pytest.mark.usefixtures("card")
def test_a_gpu_with_an_unusable_cudnn_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    error = RuntimeError("cuDNN version incompatibility: PyTorch was compiled against 9. One")
    monkeypatch.setattr(torch.backends.cudnn, "version", Mock(side_effect=error))
    found = gpu_probe.probe(DEVICE)
    assert found["error"].endswith("cuDNN version incompatibility: PyTorch was compiled against 9")
    assert "LD_LIBRARY_PATH" in found["advice"]


def test_torchs_warning_of_an_old_driver_is_the_cause(monkeypatch: pytest.MonkeyPatch) -> None:
    def is_available() -> bool:
        warnings.warn("CUDA initialization: The NVIDIA driver is too old. Update", stacklevel=1)
        return False

    monkeypatch.setattr(torch.accelerator, "is_available", is_available)
    assert gpu_probe.probe("cuda:0")["error"].startswith("NVIDIA's driver is too old")


@pytest.mark.parametrize(
    ("kind", "count", "name", "why"),
    [
        ("cuda", 0, "cuda:0", "no driver of NVIDIA or AMD reports a card"),
        ("mps", 0, "mps", "finds no Apple GPU"),
        ("cuda", 1, "cuda:1", "this machine has no cuda:1, only cuda"),
        ("cuda", 3, "cuda:3", "this machine has no cuda:3, only cuda:0 to cuda:2"),
        ("mps", 1, "cuda:0", "this machine has no cuda:0, only mps"),
    ],
)
def test_a_missing_gpu_is_named(
    kind: str, count: int, name: str, why: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    accelerator(monkeypatch, kind, count)
    assert gpu_probe.probe(name)["error"].endswith(why)
