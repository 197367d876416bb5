"""Detection of a machine's resources: overrides, devices, and the cached speed measurement."""

from __future__ import annotations

import json
import os
import platform
import subprocess
import sys
from pathlib import Path

import pytest

from p2pnet.errors import MalformedError
from p2pnet.gossip.statements import Capabilities, read_capabilities, write_capabilities
from p2pnet.node import hardware
from p2pnet.node.hardware import CACHE_NAME, find_devices, local_capabilities, measure_matmul_gflops
from p2pnet.v1 import gossip_pb2

pytestmark = pytest.mark.runs_on("trio")


def test_detected_resources_and_overrides() -> None:
    found = local_capabilities()
    assert found.cpus == len(os.sched_getaffinity(0))
    assert found.memory_bytes > 1 << 20
    assert found.arch == platform.machine()
    assert found.devices[0] == "cpu"
    assert found.matmul_gflops == 0.0
    capabilities = local_capabilities(cpus=1.5, memory_bytes=77)
    assert (capabilities.cpus, capabilities.memory_bytes) == (1.5, 77)


def test_the_member_record_has_total_and_used_resources() -> None:
    capabilities = Capabilities(
        cpus=2.0,
        devices=("cpu", "cuda:0 NVIDIA A"),
        device="cuda:0 NVIDIA A",
        threads=2,
        gateways=("hivemind",),
    )
    advertised = write_capabilities(capabilities)
    assert read_capabilities(advertised) == capabilities
    older = gossip_pb2.Capabilities(cpus=2.0, devices=["cpu"])
    assert read_capabilities(older) == Capabilities(cpus=2.0, devices=("cpu",))
    for device in ("d" * 129, "\x1b[31mred"):
        with pytest.raises(MalformedError, match="device"):
            read_capabilities(gossip_pb2.Capabilities(device=device))
    for gateways in (["n"] * 9, ["n" * 33], ["\x1b[31mred"]):
        with pytest.raises(MalformedError, match="gateway"):
            read_capabilities(gossip_pb2.Capabilities(gateways=gateways))


def test_nvidia_devices_are_named_by_the_driver(tmp_path: Path) -> None:
    for bus, name in (("0000:01:00.0", "NVIDIA A"), ("0000:02:00.0", "NVIDIA B")):
        (tmp_path / bus).mkdir()
        (tmp_path / bus / "information").write_text(f"Model: \t\t {name}\nIRQ: 1\n")
    assert find_devices(tmp_path) == ("cpu", "cuda:0 NVIDIA A", "cuda:1 NVIDIA B")


def test_nvidia_smi_is_the_fallback_for_device_names(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tool = tmp_path / "nvidia-smi"
    tool.write_text("#!/bin/sh\necho 'GPU 0: NVIDIA H200 (UUID: GPU-1)'\n")
    tool.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:/usr/bin:/bin")
    assert find_devices(tmp_path / "absent") == ("cpu", "cuda:0 NVIDIA H200")
    tool.write_text("#!/bin/sh\nexit 9\n")
    assert find_devices(tmp_path / "absent") == ("cpu",)


async def test_the_speed_is_measured_once_and_cached_per_cpu_model(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    gflops = await measure_matmul_gflops(tmp_path)
    assert gflops > 0
    held = json.loads((tmp_path / CACHE_NAME).read_text())
    assert held["matmul_gflops"] == gflops
    monkeypatch.setattr(sys, "executable", "/nonexistent/python")
    assert await measure_matmul_gflops(tmp_path) == gflops
    (tmp_path / CACHE_NAME).write_text(json.dumps({**held, "cpu_model": "another"}))
    assert await measure_matmul_gflops(tmp_path) == 0.0


async def test_the_speed_of_two_threads_is_measured_with_two(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fake = tmp_path / "python"
    fake.write_text("#!/bin/sh\necho '{\"gflops\": '$OMP_NUM_THREADS.5'}'\n")
    fake.chmod(0o755)
    monkeypatch.setattr(sys, "executable", str(fake))
    for threads in (1, 2, 1):
        assert await measure_matmul_gflops(tmp_path, threads=threads) == threads + 0.5


@pytest.mark.parametrize("program", ["import sys; sys.exit(3)", "print('no json')", "print('{}')"])
async def test_a_failed_measurement_is_0_and_logged(
    program: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    fake = tmp_path / "python"
    fake.write_text(f'#!/bin/sh\nexec {sys.executable} -S -c "{program}"\n')
    fake.chmod(0o755)
    monkeypatch.setattr(sys, "executable", str(fake))
    assert await measure_matmul_gflops(tmp_path) == 0.0
    assert any("could not be measured" in message for message in caplog.messages)
    assert not (tmp_path / CACHE_NAME).exists()


async def test_a_hanging_measurement_times_out(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    fake = tmp_path / "python"
    fake.write_text("#!/bin/sh\nread never < /dev/zero\n")
    fake.chmod(0o755)
    monkeypatch.setattr(sys, "executable", str(fake))

    assert await measure_matmul_gflops(tmp_path, timeout_s=0.1) == 0.0
    assert any("took more than" in message for message in caplog.messages)


def test_measuring_loads_neither_numpy_nor_torch_into_the_node() -> None:
    program = (
        "import sys, p2pnet.node.hardware, p2pnet.gossip.gossip_shell;"
        "sys.exit('numpy' in sys.modules or 'torch' in sys.modules)"
    )
    assert subprocess.run([sys.executable, "-c", program], check=False).returncode == 0
    assert hardware.Capabilities().matmul_gflops == 0.0
