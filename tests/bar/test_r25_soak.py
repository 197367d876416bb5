"""R25: real nodes work under faults without leaking or losing a commit (`make soak`).

Short form: 5 minutes. Full form: 30 minutes. The verdict is tested on made-up recordings.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import psutil
import pytest
from soak import recording, report
from soak.recording import Record
from soak.schedule import MORTAL, NODES, schedule
from soak.verdict import LONG_LIFE, MIB, failures
from soak.workload import OPERATIONS, TRAINED
from swarm import START_S, until

HOURS_2 = 7200


@contextmanager
def _soak(directory: Path, duration: str) -> Iterator[subprocess.Popen[str]]:
    command = [sys.executable, "-m", "soak", "--for", duration, "--directory", str(directory)]
    env = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}
    with subprocess.Popen(command, env=env, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.terminate()


@pytest.mark.release
@pytest.mark.alone  # its schedule is in real time
def test_r25_soak(tmp_path: Path, scale: Any, figure: Callable[[str], None]) -> None:
    with _soak(tmp_path, "30m" if scale.as_written else "5m") as process:
        said, _ = process.communicate(timeout=HOURS_2)
    figure(said)
    assert process.returncode == 0, said


@pytest.mark.release
def test_r25_soak_starts_its_load_and_leaves_no_process_if_interrupted(tmp_path: Path) -> None:
    def is_working() -> bool:
        text = "".join(file.read_text() for file in tmp_path.glob("*/recording.jsonl"))
        return '"name": "chat"' in text and '"kind": "commit"' in text

    with _soak(tmp_path, "2h") as process:  # whose first fault comes late
        until(is_working, 10 * START_S, "the nodes train and answer")
        nodes = psutil.Process(process.pid).children()
        assert len(nodes) == NODES
        nodes[-1].suspend()
        process.send_signal(signal.SIGINT)
        said, _ = process.communicate(timeout=START_S)
    assert (process.returncode, "has not reached its end" in said) == (1, True), said
    assert not [node for node in nodes if node.is_running()]


@pytest.mark.parametrize("duration_s", [60, 300, HOURS_2, 7 * 86400])
def test_r25_schedule_has_every_fault_and_spares_some_nodes(duration_s: int) -> None:
    faults = schedule(1, duration_s)
    assert faults == schedule(1, duration_s) != schedule(2, duration_s)
    assert len({fault.kind for fault in faults}) == 6
    first, *between, last = faults
    assert last.at_s - first.at_s > 1.5 * LONG_LIFE * duration_s
    ended = {node for f in between if f.kind not in ("suspend", "pause") for node in f.nodes}
    assert ended <= set(MORTAL)


def _recording(**series: Callable[[int], Any]) -> list[Record]:
    """Two faultless hours, in which `series` of node 1 depend on the minute."""
    records: list[Record] = [{"kind": "start", "at_s": 0, "duration_s": HOURS_2, "seed": 1}]
    for minute in range(120):
        at = {"at_s": 60 * minute}
        for node in range(NODES):
            sample = {"kind": "sample", **at, "node": node, "pid": node, "output": 0}
            sample |= {"memory": 300 * MIB, "files": 40, "threads": 15, "tasks": 100}
            sample |= {"disk": {"blobs": MIB}, "disk_files": {}}
            records.append(sample | {name: of(minute) for name, of in series.items() if node == 1})
        commit = {"kind": "commit", **at, "term": 2, "step": minute, "digest": f"d{minute}"}
        records += [commit | {"network": name} for name in TRAINED]
        records += [{"kind": "operation", **at, "name": name, "retried": []} for name in OPERATIONS]
    return [*records, {"kind": "end", "at_s": HOURS_2, "interrupted": False, "cpu_s": 1.0}]


def test_r25_warm_up_steps_and_bursts_are_not_leaks(tmp_path: Path) -> None:
    records = _recording(
        memory=lambda minute: (100 + 5 * min(minute, 20) + 200 * (minute > 70)) * MIB,
        tasks=lambda minute: 100 + minute * (minute % 3) if minute % 7 else None,
    )
    assert failures(records) == []
    path = tmp_path / "recording.jsonl"
    with path.open("w") as file:
        recorder = recording.Recorder(file)
        for record in records:
            recorder.note(**record)
        file.write('{"kind": "sam')
    assert recording.read(path) == records
    assert "committed steps: job 119, rounds 119" in report.summary(records)


@pytest.mark.parametrize(
    ("series", "of", "expected"),
    [
        ("memory", lambda minute: (300 + minute / 2) * MIB, "leaks: memory"),
        ("files", lambda minute: 40 + minute // 5, "leaks: open files"),
        ("threads", lambda minute: 15 + minute // 5, "leaks: threads"),
        ("tasks", lambda minute: 100 + minute // 2, "leaks: tasks"),
        ("disk", lambda minute: {"blobs": minute * MIB // 2}, "leaks: disk"),
        ("disk", lambda minute: {"events": minute * MIB // 20}, "does not rotate"),
        ("disk_files", lambda minute: {"keeper": 40 * minute}, "does not compact"),
    ],
    ids=["memory", "files", "threads", "tasks", "disk", "events", "logs"],
)
def test_r25_growth_fails(series: str, of: Callable[[int], Any], expected: str) -> None:
    (failure,) = failures(_recording(**{series: of}))
    assert failure.startswith(f"node 1 {expected}")


@pytest.mark.parametrize(
    ("commit", "expected"),
    [
        ({"term": 3, "step": 118, "digest": "d118"}, "it is back at step 118 from 119"),
        ({"term": 1, "step": 118, "digest": "d118"}, "it is back at step 118 from 119"),
        ({"term": 3, "step": 119, "digest": "other"}, "the weights of step 119 have changed"),
        ({"term": 3, "step": 120}, "the last weights of job were not read"),
    ],
)
def test_r25_lost_commit_fails(commit: Record, expected: str) -> None:
    records = _recording()
    records.insert(-1, {"kind": "commit", "at_s": HOURS_2, "network": "job", **commit})
    (failure,) = failures(records)
    assert failure.endswith(expected)


def test_r25_status_of_superseded_orchestrator_is_not_a_lost_commit() -> None:
    records = _recording()
    records.insert(500, {"kind": "commit", "at_s": 0, "network": "job", "term": 1, "step": 0})
    assert failures(records) == []


def test_r25_all_failures_are_reported() -> None:
    records = _recording(internal_errors=lambda _: 1, last_internal_error=lambda _: "KeyError")
    records = [r for r in records if r.get("name") != "chat" and r.get("node", 0) < 2]
    records.insert(1, {"kind": "failure", "at_s": 7, "what": "node 2 has crashed"})
    assert failures(records) == [
        "at 7 s: node 2 has crashed",
        "node 1 had an internal error: KeyError",
        "too few processes lived long enough to judge their growth",
        "chat never succeeded",
    ]
