"""The parts that run the GPU's trainer without a node, each in a process of `step_trainer`."""

from __future__ import annotations

import statistics
import sys
from collections.abc import Sequence
from functools import partial
from typing import Any

from benchmarks.community.machines import JOB_S
from benchmarks.gpu.part import Context, Part
from benchmarks.gpu.shapes import SMALL, TINY
from benchmarks.gpu.workloads import CASES, Case
from benchmarks.processes import Failed, Process
from benchmarks.systems import ROOT

_LOAD_S, _WORK_S = 120.0, 90.0
_TIMED_S = 1.5
_LIMITS_GIB = {2048: 7.0, 32768: 22.0}  # by a sample's tokens, for 8B parameters in int4
_LEARNING_STEPS, _SEEDS = 200, 3


def parts_of(*, is_tiny: bool) -> list[Part]:
    """One for each model's steps, one for memory, and one for the loss."""
    by_model: dict[str, list[Case]] = {}
    for case in CASES:
        name = case.workload.shape + ("-int4" if case.weights == "int4" else "")
        by_model.setdefault(f"steps-{name}", []).append(case)
    parts = [Part(name, partial(_time, cases, is_tiny)) for name, cases in by_model.items()]
    return [*parts, Part("memory", partial(_fit, is_tiny)), Part("loss", partial(_learn, is_tiny))]


def _start(context: Context, shape: str, weights: str, *, is_tight: bool = False) -> Process:
    program = sys.executable, "-m", "benchmarks.gpu.step_trainer", context.settings.device
    with context.sharing_card("loading", _LOAD_S):
        process = context.start(program, ROOT)
        process.ask("load", JOB_S, shape=shape, weights=weights, is_tight=is_tight)
    return process


def _ask(process: Process, do: str, **arguments: object) -> dict[str, Any]:
    found = process.ask(do, JOB_S, **arguments)
    if "failure" in found:
        raise Failed(found["failure"])
    return found


def _time(cases: Sequence[Case], is_tiny: bool, context: Context) -> None:
    workloads = [case.workload.tiny() if is_tiny else case.workload for case in cases]
    model = {"shape": workloads[0].shape, "weights": cases[0].weights}
    process = _start(context, **model)
    with context.alone_on_card("training", _WORK_S):
        for case, workload in zip(cases, workloads, strict=True):
            options = {"seconds": _TIMED_S * (not is_tiny), "is_plain": not case.has_triton}
            found = _ask(process, "time", **model, lengths=workload.lengths, **options)
            context.report.add_profile(f"{case.name}: one step's kernels", found.pop("profile"))
            context.record(**{case.name: found})
            context.say(
                f"{case.name}: {found['tokens_per_s']:,.0f} tokens/s, {1e3 * found['step_s']:.1f} "
                f"ms a step, the first {found['first_step_s']:.1f} s; {found['peak_gib']:.1f} GiB, "
                f"{found['graphs']} graphs; {found['backend']}"
            )
        process.end()


def _fit(is_tiny: bool, context: Context) -> None:
    model = {"shape": TINY if is_tiny else "8b", "weights": "int4"}
    process = _start(context, **model, is_tight=True)
    with context.alone_on_card("training", _WORK_S):
        for tokens, limit_gib in {256: 1.0}.items() if is_tiny else _LIMITS_GIB.items():
            found = _ask(process, "fit", **model, tokens=tokens, limit_gib=limit_gib)
            context.record(**{str(tokens): found})
            context.say(
                f"samples of {tokens:,} tokens fit {limit_gib:g} GiB: a peak of "
                f"{found['peak_gib']:.2f}, of which a node reserves {found['reserved_gib']:.2f}; "
                f"{found['tokens_per_s']:,.0f} tokens/s"
            )
        process.end()


def _learn(is_tiny: bool, context: Context) -> None:
    shape, steps = (TINY, 4) if is_tiny else (SMALL, _LEARNING_STEPS)
    process = _start(context, shape, "bfloat16")
    with context.sharing_card("training", _LOAD_S):
        found = _ask(process, "learn", shape=shape, steps=steps, seeds=_SEEDS)
    context.record(**found)
    texts = (f"{name} {' '.join(f'{loss:.4f}' for loss in found[name])}" for name in found)
    context.say(f"by seed, after {steps} steps: {'; '.join(texts)}")
    difference = abs(statistics.mean(found["float16"]) - statistics.mean(found["float32"]))
    if difference > max(found["float32"]) - min(found["float32"]):
        raise Failed("the precisions differ by more than the seeds")
