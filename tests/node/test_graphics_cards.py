"""A node finds the cards that are there, watches its own, and says why torch cannot use one."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from graphics_machine import GraphicsMachine

from p2pnet.node import nvidia_cards
from p2pnet.node.gpu_diagnosis import (
    ROCM_BUILD,
    UPDATE_DRIVER,
    Diagnosis,
    TorchBuild,
    fitting_build,
    why_no_cards,
    why_unusable,
)
from p2pnet.node.hardware import find_devices
from p2pnet.node.system_load import MachineMonitor
from p2pnet.platforms.system import IS_LINUX

pytestmark = pytest.mark.skipif(not IS_LINUX, reason="its cards are Linux's files and a script")

FOR_CPU, FOR_CUDA_13 = TorchBuild("2.14.1+cpu"), TorchBuild("2.14.1+cu130", "13.0")
FOR_ROCM = TorchBuild("2.14.1+rocm7.2", is_rocm=True)
OLD_CARD = "cuDNN version 91301 is not compatible with devices with SM < 7.5. Please install"


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> GraphicsMachine:
    monkeypatch.setattr("p2pnet.node.hardware._has_rocm", lambda: False)
    return GraphicsMachine(tmp_path, monkeypatch)


@pytest.mark.parametrize(
    ("visible", "cards"),
    [("1", [1]), ("2, 0", [2, 0]), ("GPU-1ab", [1]), ("1,7,0", [1]), ("", []), ("-1", [])],
)
def test_cards_are_numbered_as_by_cuda(
    machine: GraphicsMachine, monkeypatch: pytest.MonkeyPatch, visible: str, cards: list[int]
) -> None:
    machine.nvidia(580, 8.6, 8.6, 8.6)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    assert find_devices()[1:] == tuple(f"cuda:{at} NVIDIA {card}" for at, card in enumerate(cards))


def test_a_uuid_that_the_kernel_does_not_know_yet_is_asked_for(
    machine: GraphicsMachine, monkeypatch: pytest.MonkeyPatch
) -> None:
    machine.nvidia(580, 8.6)
    monkeypatch.setattr(nvidia_cards, "_by_proc", lambda proc: [("Unknown", "GPU-????-???")])
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "GPU-0abc-def")
    assert find_devices() == ("cpu", "cuda:0 NVIDIA 0")


@pytest.mark.parametrize("visible", ["1", "GPU-1abc-def"])
@pytest.mark.parametrize(("busy", "load"), [(0, 0.0), (1, 0.95)])
def test_only_a_game_on_the_own_card_counts(
    machine: GraphicsMachine, monkeypatch: pytest.MonkeyPatch, visible: str, busy: int, load: float
) -> None:
    machine.nvidia(580, 8.6, 8.6, busy=busy)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    assert MachineMonitor(list, "cuda:0")().gpu_busy == load


def test_a_service_in_wsl_finds_its_card(machine: GraphicsMachine) -> None:
    machine.nvidia(580, 8.6, busy=0, at="wsl")
    assert find_devices() == ("cpu", "cuda:0 NVIDIA 0")
    assert MachineMonitor(list, "cuda:0")().gpu_busy == 0.95


@pytest.mark.parametrize(
    ("driver", "capability", "build"),
    [(580, 8.6, "cu130"), (580, 12.0, "cu130"), (550, 8.6, "cu126"), (580, 6.1, "cu126"),
     (570, 12.0, "cu128")],
)  # fmt: skip
def test_a_torch_for_cpus_is_replaced_by_the_build_for_the_driver_and_card(
    machine: GraphicsMachine, driver: int, capability: float, build: str
) -> None:
    machine.nvidia(driver, capability)
    cause = "this torch (2.14.1+cpu) is built without CUDA"
    assert why_no_cards(FOR_CPU, "", 0) == Diagnosis(cause, build)
    assert fitting_build() == build


@pytest.mark.parametrize(
    ("driver", "backend", "advice"), [(550, "cu126", ""), (470, "", UPDATE_DRIVER)]
)
def test_an_old_driver_is_named(
    machine: GraphicsMachine, driver: int, backend: str, advice: str
) -> None:
    machine.nvidia(driver, 8.6)
    cause = f"NVIDIA's driver {driver} is too old for this torch (2.14.1+cu130)"
    assert why_no_cards(FOR_CUDA_13, "", 0) == Diagnosis(cause, backend, advice)


def test_a_driver_that_was_updated_needs_a_restart(machine: GraphicsMachine) -> None:
    machine.nvidia(580, 8.6)
    found = why_no_cards(FOR_CUDA_13, "Error 803: system has unsupported display driver", 0)
    assert "Error 803" in found.error
    assert found.advice.startswith("restart the machine")


def test_hidden_cards_are_named(machine: GraphicsMachine, monkeypatch: pytest.MonkeyPatch) -> None:
    machine.nvidia(580, 8.6)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    assert why_no_cards(FOR_CUDA_13, "", 0).error == "CUDA_VISIBLE_DEVICES hides all cards"


@pytest.mark.parametrize("driver", ["nouveau", ""])
def test_a_card_without_nvidias_driver_is_named(machine: GraphicsMachine, driver: str) -> None:
    machine.nvidia_on_the_bus(driver)
    assert find_devices() == ("cpu", "cuda:0 NVIDIA GPU")
    assert why_no_cards(FOR_CUDA_13, "", 0).advice == UPDATE_DRIVER


@pytest.mark.parametrize("driver", ["nvidia", "vfio-pci"])
def test_cards_that_are_not_this_nodes_are_left_alone(
    machine: GraphicsMachine, driver: str
) -> None:
    """A container sees its host's bus, and most of AMD's processors have graphics."""
    machine.nvidia_on_the_bus(driver)
    machine.amd(512 << 20)
    assert (find_devices(), fitting_build()) == (("cpu",), "cpu")


def test_an_amd_card_needs_its_build_and_permission(
    machine: GraphicsMachine, monkeypatch: pytest.MonkeyPatch
) -> None:
    machine.amd(16 << 30)
    assert find_devices() == ("cpu", "cuda:0 AMD GPU")
    assert why_no_cards(FOR_CUDA_13, "", 0).backend == fitting_build() == ROCM_BUILD
    unsupported = why_unusable(FOR_ROCM, "cuda:0", 0, "HIP error: invalid device function")
    assert unsupported == Diagnosis(
        "this torch (2.14.1+rocm7.2) does not support the AMD card cuda:0"
    )
    monkeypatch.setattr(os, "access", lambda *_: False)
    assert "usermod -aG render" in why_no_cards(FOR_ROCM, "", 0).advice


@pytest.mark.parametrize(
    ("capability", "error", "backend"),
    [
        (6.1, "CUDA error: no kernel image is available", "cu126"),
        (12.0, "CUDA error: no kernel image is available", "cu130"),
        (3.5, "CUDA error: no kernel image is available", ""),
        (6.1, OLD_CARD, "cu126"),
    ],
)
def test_a_card_that_this_torch_has_no_code_for_names_its_build(
    machine: GraphicsMachine, capability: float, error: str, backend: str
) -> None:
    machine.nvidia(580, 8.6, capability)
    assert why_unusable(FOR_CUDA_13, "cuda:1", 1, error).backend == backend


def test_an_older_second_card_must_be_hidden(machine: GraphicsMachine) -> None:
    machine.nvidia(580, 6.1, 8.6)
    found = why_unusable(FOR_CUDA_13, "cuda:1", 1, OLD_CARD)
    assert "CUDA_VISIBLE_DEVICES to GPU-1abc-def" in found.advice
