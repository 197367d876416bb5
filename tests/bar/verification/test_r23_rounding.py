"""R23: different rounding never gets an honest host quarantined, but an error of 1 % is detected.

A host computes steps of an MLP, a ResNet and a transformer. Different machines then verify each
VNode's part: with two threads, without oneDNN, with other summation orders, with bfloat16 products,
and in another process with kernels for older CPUs. The full form has 10,000 comparisons of honest
results, and as many of wrong ones.
"""

from __future__ import annotations

import asyncio
import json
import os
import pickle
import sys
from asyncio.subprocess import PIPE
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np
import pytest
import recorded_steps
from recorded_steps import Computed, differing, record_steps
from rounding_emulation import MACHINES
from virtual_time import InlineCompute

from p2pnet.hops.tensors import Array
from p2pnet.verification import comparison

if TYPE_CHECKING:
    from scale import Scale

pytestmark = pytest.mark.runs_on("asyncio", limit_s=1800)

STEPS, SHORT = 40, 1
# Environment variables for the other process, which uses two threads.
OLDER = {"ATEN_CPU_CAPABILITY": "default", "ONEDNN_MAX_CPU_ISA": "SSE41", "MKL_CBWR": "COMPATIBLE"}
PROCESSORS: list[dict[str, str]] = [OLDER, {}]


def steps_of(count: int) -> list[Computed]:
    return [
        step for model in ("mlp", "resnet", "transformer") for step in record_steps(model, count)
    ]


def on_machines(steps: list[Computed], scale: Scale) -> list[tuple[str, list[Computed]]]:
    """Pairs each kind of machine with all steps, or with one in the short form."""
    some = [steps if scale.as_written else [steps[n % len(steps)]] for n in range(len(MACHINES))]
    return list(zip(MACHINES, some, strict=True))


def machine(kind: str) -> InlineCompute:
    compute = InlineCompute()
    compute.within = MACHINES[kind]
    return compute


@pytest.mark.more
async def test_honest_results_verify_on_all_machines(
    tmp_path: Path, scale: Scale, figure: Callable[[str], None]
) -> None:
    steps = steps_of(STEPS if scale.as_written else SHORT)
    total = 0
    for kind, some in on_machines(steps, scale):
        compared, wrong = await differing(some, machine(kind))
        assert wrong == []
        total += compared
    file = tmp_path / "steps"
    file.write_bytes(pickle.dumps(steps if scale.as_written else steps[:1]))
    # Keep idle threads from spinning.
    usual = {**os.environ, "OMP_WAIT_POLICY": "PASSIVE", "PYTHONPATH": os.pathsep.join(sys.path)}
    for processor in PROCESSORS if scale.as_written else PROCESSORS[:1]:
        program = (sys.executable, recorded_steps.__file__, str(file))
        ran = await asyncio.create_subprocess_exec(*program, env=usual | processor, stdout=PIPE)
        compared, wrong = json.loads((await ran.communicate())[0])
        assert wrong == []
        total += compared
    figure(f"{total} comparisons, none wrong")


def larger(array: Array) -> Array:
    return np.asarray(array * array.dtype.type(1.01)) if array.dtype.kind == "f" else array


@pytest.mark.more
async def test_an_error_of_one_percent_is_detected(
    scale: Scale, figure: Callable[[str], None]
) -> None:
    steps = steps_of(STEPS if scale.as_written else SHORT)
    total = found = 0
    for kind, some in on_machines(steps, scale):
        compared, wrong = await differing(some, machine(kind), larger)
        total, found = total + compared, found + len(wrong)
    figure(f"{found} of {total} lies found")
    assert found >= 0.999 * total


async def test_r23_mutant_that_compares_digests_rejects_honest_hosts(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def equal(mine: list[Array], theirs: list[Array], *more: object) -> bool:
        return all(map(np.array_equal, mine, theirs))

    monkeypatch.setattr(comparison, "is_near", equal)
    assert (await differing(list(record_steps("mlp", 1)), machine("exact")))[1]
