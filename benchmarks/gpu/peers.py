"""Times peft, Liger and Unsloth on the same workloads, each in a process of `peer_trainer`."""

from __future__ import annotations

import importlib.util
import sys
from collections.abc import Sequence
from functools import partial

from benchmarks.community.machines import JOB_S
from benchmarks.gpu.part import Context, Part
from benchmarks.gpu.workloads import Workload
from benchmarks.processes import Failed, Skipped
from benchmarks.systems import ROOT
from p2pnet.base.units import CPU

PEFT = "peft"
MODULES = {PEFT: "peft", "liger": "liger_kernel", "unsloth": "unsloth"}
_WARM_UP_S, _WORKLOAD_S = 150.0, 45.0
_TIMED_S, _TINY_TIMED_S = 2.0, 0.1


def part_of(peer: str, workloads: Sequence[Workload]) -> Part:
    """The part that times a peer. Its results are `tokens_per_s` by workload, and details."""
    return Part(peer, partial(_measure, peer, workloads))


def _measure(peer: str, workloads: Sequence[Workload], context: Context) -> None:
    device = context.settings.device
    if peer != PEFT and device == CPU:
        raise Skipped("it needs a GPU")
    if peer != PEFT and importlib.util.find_spec(MODULES[peer]) is None:
        raise Skipped("it is not installed")
    program = sys.executable, "-m", "benchmarks.gpu.peer_trainer"
    with context.sharing_card("warming up", _WARM_UP_S):
        trainer = context.start([*program, peer, device, str(context.directory)], ROOT)
        for shape in dict.fromkeys(workload.shape for workload in workloads):
            trainer.ask("warm_up", JOB_S, shape=shape)

    seconds = _TINY_TIMED_S if context.settings.is_tiny else _TIMED_S
    best: dict[str, float] = {}
    for workload in workloads:
        with context.alone_on_card(f"training {workload.name}", _WORKLOAD_S):
            layouts = trainer.ask(
                "time", JOB_S, shape=workload.shape, lengths=workload.lengths, seconds=seconds
            )
        texts = (f"{layout} {_describe(found)}" for layout, found in layouts.items())
        context.say(f"{workload.name}: {'; '.join(texts)}")
        if rates := [found["tokens_per_s"] for found in layouts.values() if "error" not in found]:
            best[workload.name] = max(rates)
        context.record(tokens_per_s=best, **{workload.name: layouts})
    if missing := [workload.name for workload in workloads if workload.name not in best]:
        raise Failed(f"it could not train {', '.join(missing)}")


def _describe(found: dict[str, float]) -> str:
    if "error" in found:
        return f"fails: {found['error']}"
    return (
        f"{found['tokens_per_s']:,.0f} tokens/s "
        f"({found['rows']} rows a pass, {found['peak_gib']:.0f} GiB, loss {found['loss']:.2f})"
    )
