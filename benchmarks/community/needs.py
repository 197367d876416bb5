"""The memory, disk and traffic of a trusted node and a volunteer that train an adapter.

To save time the samples are short, and a round has two steps. Disk and traffic depend on neither.
"""

from __future__ import annotations

import json
import time
from pathlib import Path

from benchmarks.community.cpu_shares import CpuShares
from benchmarks.community.machines import JOB_S, EventLog, Machine, found_community
from benchmarks.processes import Failed, Processes
from benchmarks.runtime import models
from benchmarks.runtime.home_links import HomeLinks
from benchmarks.runtime.results import Line, Results, Run, summarize

COMMITS = 8  # with the volunteer, after which the disks no longer fill
_EPOCHS = 100  # so that even a tiny model's job outlasts the measurement
_SAMPLE_EVERY_S = 0.5
_MIB = 1 << 20


def measure(directory: Path, run: Run) -> Results:
    """Measures SmolLM2-135M, and a Llama of 1B. Raises `processes.Failed` and `Skipped`."""
    if run.smoke:
        return Results(_lines("tiny", models.stand_in(models.TINY, directory), directory), [])
    small = Path(models.checkpoint(models.SMOL, directory, run))
    large = models.stand_in_gguf(models.LLAMA_1B, directory)
    return Results([*_lines("135M", small, directory), *_lines("1B, int4", large, directory)], [])


def _lines(name: str, model: Path, parent: Path) -> list[Line]:
    directory = parent / name.partition(",")[0]
    directory.mkdir()
    data = directory / "sums.jsonl"
    data.write_text("".join(json.dumps({"text": f"{n}+7={n + 7}"}) + "\n" for n in range(400)))
    with (
        CpuShares() as shares,
        Processes(directory) as processes,
        HomeLinks(processes, directory) as internet,
    ):

        def join(name: str, *link: str) -> Machine:
            path = directory / name
            return Machine(processes, internet, shares, path, *link, memory="6GiB", speed=None)

        trusted, volunteer = found_community(join, 2)
        log = EventLog(trusted)
        trusted.start("import", model, "--name", "base", "--context", 2048).line(JOB_S)
        job = "--adapter", "r=8,rounds=2", "--data", data, "--batch-size", 2, "--allow-strangers"
        trusted.start("train", "base", *job, "--epochs", _EPOCHS, "--detach").line(JOB_S)
        machines = {"trusted node": trusted, "volunteer": volunteer}
        used = _watch(machines, log)
    return [
        Line(
            f"{name}: {what}",
            "MiB",
            {role: summarize([size / _MIB]) for role, size in sizes.items()},
        )
        for what, sizes in used.items()
    ]


def _watch(machines: dict[str, Machine], log: EventLog) -> dict[str, dict[str, float]]:
    """Waits for some rounds, and returns the bytes of each resource by machine."""
    disk = dict.fromkeys(machines, 0.0)
    traffic: dict[int, dict[str, int]] = {}  # at each new commit, by the number of rounds
    commits = 0
    until = time.monotonic() + JOB_S
    while len(traffic) <= COMMITS:
        if time.monotonic() > until:
            raise Failed(f"too few rounds have ended; the last events were {log.events[-5:]}")
        time.sleep(_SAMPLE_EVERY_S)
        disk = {role: max(disk[role], each.disk_bytes()) for role, each in machines.items()}
        before, commits = commits, len(log.steps("committed"))
        if log.steps("standing_gained") and commits > before:
            rounds = len(log.steps("round_over"))  # several may share a commit
            traffic[rounds] = {role: each.traffic_bytes() for role, each in machines.items()}
    first, last = list(traffic)[2], max(traffic)  # before that, the volunteer fetches the weights
    return {
        "peak memory": {role: each.node.peak_bytes() for role, each in machines.items()},
        "peak disk": disk,
        "traffic per round": {
            role: (traffic[last][role] - traffic[first][role]) / (last - first) for role in machines
        },
    }
