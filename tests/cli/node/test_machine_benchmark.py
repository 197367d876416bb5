"""`p2pnet doctor --benchmark` gets its reference results here, and notices other results."""

from __future__ import annotations

import asyncio
import json
import platform
from contextlib import closing
from pathlib import Path

import numpy as np
import pytest
from click.testing import CliRunner

from p2pnet.cli.node import machine_benchmark
from p2pnet.cli.node.doctor import doctor
from p2pnet.compute.backends.gpu.backend import GpuBackend
from p2pnet.node import hardware
from p2pnet.rounds.algorithm.inner_loop import InnerLoop
from p2pnet.rounds.algorithm.update_comparison import COMMUNITY_DISTANCE_MAX
from p2pnet.vnode.executor import ComputePool


@pytest.mark.more
def test_this_machine_matches_the_reference(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(machine_benchmark, "SPEED_S", 0.0)
    monkeypatch.setattr(machine_benchmark, "SPEED_WIDTH", 64)
    monkeypatch.setattr(hardware, "find_devices", lambda: ("cpu",))
    result = CliRunner().invoke(doctor, ["--benchmark", "--json", "--data-dir", str(tmp_path)])
    found = {row["check"]: row for row in json.loads(result.stdout)}
    assert list(found) == ["machine", "kernels", "update", "training"]
    assert all(row["ok"] for row in found.values())
    assert found["update"]["value"] < 0.01 < found["training"]["value"]
    assert not any(str(private) in result.output for private in (tmp_path, f"{Path.home()}/"))
    assert f" {platform.node()} " not in result.output


@pytest.mark.more
def test_float16_is_compared_with_8_bits() -> None:
    with closing(ComputePool()) as compute:
        loop = InnerLoop(compute)
        loop.backend = GpuBackend()
        distance = asyncio.run(machine_benchmark.update_distance(compute, loop))
    assert 0.001 < distance < COMMUNITY_DISTANCE_MAX / 2


def test_a_sketch_estimates_a_distance() -> None:
    update, error = np.random.default_rng(0).standard_normal((2, 100_000))
    first, second = map(machine_benchmark.sketch, (update, update + 0.1 * error))
    assert np.linalg.norm(first - second) / np.linalg.norm(update) == pytest.approx(0.1, rel=0.25)


def test_a_slow_machine_is_told_so(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(machine_benchmark, "TOTAL_S", 0.0)
    monkeypatch.setattr(hardware, "find_devices", lambda: ("cpu",))
    last = machine_benchmark.benchmark()[-1]
    assert (last.detail, bool(last.advice)) == ("not finished within 0 s", True)
