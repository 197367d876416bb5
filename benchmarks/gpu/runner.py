"""Runs the parts side by side, so that one's failure does not stop the others."""

from __future__ import annotations

import shutil
import tempfile
import threading
import time
import traceback
from collections.abc import Sequence
from pathlib import Path

from benchmarks.gpu.card import Card
from benchmarks.gpu.checkpoints import Checkpoints
from benchmarks.gpu.node import JOIN, log_lines
from benchmarks.gpu.part import Context, Part, Settings, Shared
from benchmarks.gpu.report import Report
from benchmarks.processes import Failed, Skipped

PASSED, SKIPPED, FAILED = "passed", "skipped", "failed"
_RAM_DISK = Path("/dev/shm")
_CHECKPOINTS_BYTES = 32 << 30
_DISK_SHARE = 0.35  # for checkpoints; the nodes' copies need the rest
_CLEANUP_S = 10.0
_CAUSE_CHARS, _NODE_LINES, _LINE_CHARS = 700, 3, 200  # printed; logs.txt has the rest
_LOG_CHARS = 200_000


def run_parts(parts: Sequence[Part], settings: Settings, report: Report, limit_s: float) -> None:
    """Records each part's `outcome`. Those that have not ended after `limit_s` fail."""
    has_room = _RAM_DISK.is_dir() and shutil.disk_usage(_RAM_DISK).free > _CHECKPOINTS_BYTES
    with (
        tempfile.TemporaryDirectory(prefix="gpu-", ignore_cleanup_errors=True) as scratch,
        tempfile.TemporaryDirectory(prefix="gpu-", dir=_RAM_DISK if has_room else None) as models,
    ):
        free_bytes = shutil.disk_usage(scratch).free
        report.say("run", f"{free_bytes >> 30} GiB of disk are free; checkpoints are in {models}")
        room_bytes = _CHECKPOINTS_BYTES if has_room else int(_DISK_SHARE * free_bytes)
        needs = {part.name: part.shapes for part in parts}
        checkpoints = Checkpoints(Path(models), settings.device, needs, room_bytes)
        shared = Shared(settings, report, Card(), checkpoints)
        running: dict[threading.Thread, Context] = {}
        for rank, part in enumerate(parts):
            context = Context(part.name, rank, Path(scratch, part.name), shared)
            running[threading.Thread(target=_run_part, args=(part, context), daemon=True)] = context
        for thread in running:
            thread.start()
        try:
            _join(list(running), limit_s - _CLEANUP_S)
        finally:
            for thread, context in running.items():
                if thread.is_alive():
                    context.abort("the run ended")
            _join(list(running), _CLEANUP_S)


def _join(threads: Sequence[threading.Thread], timeout_s: float) -> None:
    until = time.monotonic() + timeout_s
    for thread in threads:
        thread.join(max(0.0, until - time.monotonic()))


def _run_part(part: Part, context: Context) -> None:
    try:
        with context:
            part.run(context)
        context.record(outcome=PASSED)
    except Skipped as why:
        context.record(outcome=SKIPPED, why=str(why))
        context.say(f"skipped: {why}")
    except Exception as error:
        _report_failure(context, str(error) if isinstance(error, Failed) else _trace(error))
    finally:
        for command, process in context.commands:
            if text := process.log.read_text(errors="replace")[-_LOG_CHARS:]:
                context.report.add_log(f"{part.name}: {command}", text)
        context.release_checkpoints()
        shutil.rmtree(context.directory, ignore_errors=True)


def _trace(error: Exception) -> str:
    return "".join(traceback.format_exception(error))


def _report_failure(context: Context, cause: str) -> None:
    summary = context.abort_reason or f"while {context.stage}"
    context.record(outcome=FAILED, why=f"{summary}: {cause}")
    lines = [f"FAILED, {summary}"]
    if not context.abort_reason:
        lines.append(cause[-_CAUSE_CHARS:])
    for command, process in context.commands:
        if JOIN in command:
            last = log_lines(process)[-_NODE_LINES:]
            lines += [f"  node: {line[:_LINE_CHARS]}" for line in last]
    context.say("\n".join(lines))
