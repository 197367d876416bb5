"""Choosing the compute device: parsing --device, probing it with torch, and reporting errors."""

from __future__ import annotations

import json
import platform
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import memory_swarm
import pytest
from memory_client import MemorySession
from memory_swarm import MemorySwarm
from small_network import plain, submit, train
from virtual_time import InlineCompute

from p2pnet.base.units import Device, parse_device
from p2pnet.errors import ResourceError, UsageError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.node import hardware
from p2pnet.node.cgroups import Limits
from p2pnet.node.hardware import choose_device
from p2pnet.node.measure_flops import REPETITIONS, best_gflops
from p2pnet.node.node_config import NodeConfig
from p2pnet.vnode.training import component_states

pytestmark = pytest.mark.runs_on("virtual asyncio")

GPU_FIELDS = {
    "title": "cuda:0 NVIDIA A", "memory_bytes": 1 << 30, "gflops": 5000.0, "shares_memory": False
}  # fmt: skip


@pytest.mark.parametrize("text", ["auto", "cpu", "mps", "cuda", "cuda:0", "cuda:12"])
def test_device_names_follow_torch(text: str) -> None:
    assert parse_device(text) == text


@pytest.mark.parametrize("text", ["", "gpu", "cuda:", "cuda:-1", "cuda:1 ", "cuda:123", "CPU"])
def test_invalid_device_names_are_rejected(text: str) -> None:
    with pytest.raises(UsageError, match="use auto, cpu, mps, cuda or"):
        parse_device(text)


FAST, SLOW, WORKER_GFLOPS = 5000.0, 500.0, 50.0
INTEGRATED = "cuda:1"  # it uses the main memory


@pytest.mark.runs_on("trio")
@pytest.mark.parametrize(
    ("gpu", "gpu_gib", "gflops", "flags", "advertised"),
    [
        ("cuda:0", 2, FAST, {}, ("cuda:0", 1, FAST, 6)),
        ("cuda:0", 4, FAST, {"memory_bytes": 14 << 30}, ("cuda:0", 1, FAST, 14)),
        ("cuda:0", 24, FAST, {}, ("cuda:0", 1, FAST, 24)),
        ("cuda:0", 24, FAST, {"memory_bytes": 3 << 30}, ("cuda:0", 1, FAST, 3)),
        ("cuda:0", 24, FAST, {"memory_bytes": 0}, ("cuda:0", 1, FAST, 0)),
        ("cuda:0", 2, SLOW, {}, ("cpu", 16, WORKER_GFLOPS, 6)),
        ("cuda:0", 2, SLOW, {"cpus": 2}, ("cuda:0", 1, SLOW, 6)),
        ("cuda:0", 24, SLOW, {}, ("cuda:0", 16, WORKER_GFLOPS, 24)),
        ("cuda:0", 2, SLOW, {"device": "cuda"}, ("cuda:0", 1, SLOW, 2)),
        ("mps", 10, SLOW, {}, ("mps", 1, SLOW, 6)),
        (INTEGRATED, 11, FAST, {}, (INTEGRATED, 1, FAST, 6)),
        (INTEGRATED, 11, FAST, {"device": INTEGRATED}, (INTEGRATED, 1, FAST, 6)),
    ],
)
async def test_a_node_advertises_its_faster_devices_speed_and_its_larger_ones_memory(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    gpu: str,
    gpu_gib: int,
    gflops: float,
    flags: dict[str, Any],
    advertised: tuple[str, int, float, int],
) -> None:
    """Without its GPU, this machine would advertise 16 workers and 6 GiB."""
    probed = Device(gpu, gpu, gpu_gib << 30, gflops, shares_memory=gpu in ("mps", INTEGRATED))
    ram = SimpleNamespace(total=16 << 30, available=12 << 30)
    monkeypatch.setattr("psutil.virtual_memory", lambda: ram)
    monkeypatch.setattr(hardware, "own_limits", Limits)
    monkeypatch.setattr(hardware, "usable_cpus", lambda: 16)
    monkeypatch.setattr(hardware, "find_devices", lambda: ("cpu", gpu))
    monkeypatch.setattr(hardware, "_probe_gpu", AsyncMock(return_value=probed))
    monkeypatch.setattr(hardware, "measure_matmul_gflops", AsyncMock(return_value=WORKER_GFLOPS))
    found, device = await hardware.detect_resources(NodeConfig(data_dir=tmp_path, **flags))
    assert (device.name, found.workers, found.matmul_gflops, found.memory_bytes >> 30) == advertised


@pytest.fixture
def program(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A stand-in for the subprocess that probes torch. It records its arguments."""
    fake = tmp_path / "python"
    monkeypatch.setattr(sys, "executable", str(fake))
    return fake


def stand_in(program: Path, body: str) -> None:
    asked = program.parent / "asked"
    program.write_text(f'#!/bin/sh\necho "$CUDA_DEVICE_ORDER $4" >> {asked}\n{body}\n')
    program.chmod(0o755)


def asked_for(program: Path) -> list[str]:
    asked = program.parent / "asked"
    return asked.read_text().splitlines() if asked.exists() else []


@pytest.mark.runs_on("trio")
@pytest.mark.parametrize(
    ("wanted", "found"),
    [("cpu", ("cpu", "cuda:0 NVIDIA A")), ("auto", ("cpu",)), ("cpu", ())],
)
async def test_torch_is_not_probed_without_a_candidate_gpu(
    program: Path, wanted: str, found: tuple[str, ...]
) -> None:
    stand_in(program, "exit 1")
    assert await choose_device(wanted, found) == Device()
    assert asked_for(program) == []


@pytest.mark.runs_on("trio")
@pytest.mark.parametrize(
    ("wanted", "name"),
    [("auto", "cuda:0"), ("cuda", "cuda:0"), ("cuda:1", "cuda:1"), ("mps", "mps")],
)
async def test_a_usable_gpu_is_chosen(program: Path, wanted: str, name: str) -> None:
    stand_in(program, f"echo '{json.dumps(GPU_FIELDS)}'")
    device = await choose_device(wanted, ("cpu", "cuda:0 NVIDIA A"))
    assert device == Device(name, "cuda:0 NVIDIA A", 1 << 30, 5000.0)
    assert asked_for(program) == [f"PCI_BUS_ID {name}"]


FAILURES = {
    "it says so": ("""echo '{"error": "this torch is built without CUDA"}'""", "without CUDA"),
    "it names a build": ("""echo '{"error": "too old", "backend": "cu126"}'""", "cu126"),
    "it has advice": ("""echo '{"error": "no", "advice": "restart"}'""", "no; to use it, restart"),
    "it crashes": ("exit 139", "checking cuda:0 with torch failed"),
    "it says nothing": (":", "checking cuda:0 with torch failed"),
    "it says something else": ("""echo '{"title": 7}'""", "checking cuda:0 with torch failed"),
    "it hangs": ("read never < /dev/zero", "checking cuda:0 with torch took over 0.3 s"),
}


@pytest.mark.runs_on("trio")
@pytest.mark.parametrize("failure", FAILURES)
async def test_an_unusable_gpu_is_an_error_only_if_requested(
    program: Path, failure: str, caplog: pytest.LogCaptureFixture
) -> None:
    body, why = FAILURES[failure]
    stand_in(program, body)

    async def choose(wanted: str) -> Device:
        return await choose_device(wanted, ("cpu", "cuda:0 NVIDIA A"), timeout_s=0.3)

    with pytest.raises(ResourceError, match=f"^--device cuda: .*{why}"):
        await choose("cuda")
    assert caplog.messages == []
    assert await choose("auto") == Device()
    assert [why in message for message in caplog.messages] == [True]


@pytest.mark.runs_on("trio")
async def test_auto_prefers_the_cpu_to_a_full_gpu(
    program: Path, caplog: pytest.LogCaptureFixture
) -> None:
    stand_in(program, f"echo '{json.dumps(GPU_FIELDS | {'memory_bytes': 1 << 20})}'")
    assert await choose_device("auto", ("cpu", "mps Apple GPU")) == Device()
    assert caplog.messages == ["this node computes on the CPU: only 1.0 MiB is free on mps"]


def test_gpus_of_apple_and_amd_are_found(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "lib").mkdir()
    (tmp_path / "lib" / "libtorch_hip.so").touch()
    spec = SimpleNamespace(submodule_search_locations=[str(tmp_path)])
    monkeypatch.setattr(hardware, "find_spec", lambda name: spec)
    for machine, gpu in (("x86_64", "cuda:0 AMD GPU"), ("arm64", "mps Apple GPU")):
        monkeypatch.setattr(platform, "machine", lambda machine=machine: machine)
        assert hardware.find_devices() == ("cpu", gpu)


async def test_components_are_created_on_the_chosen_device(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    real, made = component_states.make_component, []

    def make_component(graph: CompiledGraph, vnode: str, device: str = "cpu", **more: Any) -> Any:
        made.append((vnode, device))
        return real(graph, vnode, "cpu", **more)

    class OnAGpu(InlineCompute):
        def __init__(self) -> None:
            super().__init__(1, device="cuda:7")

    monkeypatch.setattr(component_states, "make_component", make_component)
    monkeypatch.setattr(memory_swarm, "InlineCompute", OnAGpu)

    async with MemorySwarm(tmp_path, "a") as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        assert (await train(session, network, 2)).digest == plain(2)[0]
        assert sorted(made) == [(vnode, "cuda:7") for vnode in sorted(network.vnodes)]


def test_a_measurement_ends_at_either_limit() -> None:
    for seconds, repetitions in ((0.0, 1), (3600.0, REPETITIONS)):
        multiply = Mock()
        assert best_gflops(multiply, 256, seconds) > 0
        assert multiply.call_count == repetitions
