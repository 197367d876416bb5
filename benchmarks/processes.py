"""Starts, commands, signals and measures the benchmark's processes, and always stops them.

Each has its own process group, so that its children (such as hivemind's p2pd) are signalled and
measured with it.
"""

from __future__ import annotations

import json
import os
import resource
import select
import shlex
import signal
import subprocess
import time
from collections.abc import Iterable, Sequence
from pathlib import Path
from types import TracebackType
from typing import Any, Self

START_S = 60.0
_ERROR_LINES = 40  # a trio nursery's traceback ends with many uninformative lines
_TICKS_A_S = os.sysconf("SC_CLK_TCK")


class Failed(Exception):
    """A measurement failed: a process timed out or exited."""


class Skipped(Exception):
    """This machine lacks something that a measurement needs."""


class Process:
    """A child process. It exits by itself when the benchmark closes its stdin."""

    def __init__(self, command: Sequence[str], directory: Path, log: Path) -> None:
        self.log = log
        self._command = shlex.join(command)
        self.spawned = time.perf_counter()
        with log.open("ab") as stderr:
            self._popen = subprocess.Popen(
                command,
                cwd=directory,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=stderr,
                process_group=0,
            )
        assert self._popen.stdout is not None
        self._out = self._popen.stdout.fileno()
        self._read = b""

    def line(self, timeout_s: float = START_S) -> str:
        """Reads the next line of its stdout."""
        until = time.perf_counter() + timeout_s
        while b"\n" not in self._read:
            left_s = max(0.0, until - time.perf_counter())
            if not select.select([self._out], [], [], left_s)[0]:
                raise Failed(f"nothing within {timeout_s:g} s; {self._error_output()}")
            data = os.read(self._out, 1 << 16)
            if not data:
                raise Failed(f"ended; {self._error_output()}")
            self._read += data
        line, _, self._read = self._read.partition(b"\n")
        return line.decode()

    def last_line(self, timeout_s: float = START_S) -> str:
        """Closes its stdin, waits until it has ended without an error, and returns that line."""
        try:
            output, _ = self._popen.communicate(timeout=timeout_s)
        except subprocess.TimeoutExpired:
            raise Failed(f"no end within {timeout_s:g} s; {self._error_output()}") from None
        lines: list[bytes] = (self._read + output).splitlines()
        if self._popen.returncode or not lines:
            raise Failed(f"failed; {self._error_output()}")
        return lines[-1].decode()

    def send(self, **command: object) -> None:
        """Sends a command."""
        assert self._popen.stdin is not None
        try:
            self._popen.stdin.write(json.dumps(command).encode() + b"\n")
            self._popen.stdin.flush()
        except BrokenPipeError:
            raise Failed(f"ended; {self._error_output()}") from None

    def ask(self, do: str, timeout_s: float = START_S, **arguments: object) -> dict[str, Any]:
        """Sends the command `do`, and waits for its result."""
        return self.request(timeout_s, do=do, **arguments)

    def request(self, timeout_s: float = START_S, **command: object) -> dict[str, Any]:
        """Like `ask`, for a command given as plain fields."""
        self.send(**command)
        answer: dict[str, Any] = json.loads(self.line(timeout_s))
        return answer

    def signal(self, number: signal.Signals) -> None:
        """Signals the process and its children."""
        os.killpg(self._popen.pid, number)

    def pss_bytes(self) -> int:
        """Proportional set size: its private pages, and its share of shared ones."""
        total = 0
        for pid in self.pids():
            try:
                rollup = Path(f"/proc/{pid}/smaps_rollup").read_text()
            except OSError:
                continue
            total += next(int(x.split()[1]) for x in rollup.splitlines() if x[:4] == "Pss:") * 1024
        return total

    def resident_bytes(self) -> int:
        """Its resident memory. Resets `peak_bytes`."""
        for pid in self.pids():
            Path(f"/proc/{pid}/clear_refs").write_text("5")
        return self._status_bytes("VmRSS:")

    def peak_bytes(self) -> int:
        """Its peak resident memory since the last `resident_bytes`."""
        return self._status_bytes("VmHWM:")

    def _status_bytes(self, key: str) -> int:
        each = (Path(f"/proc/{pid}/status").read_text() for pid in self.pids())
        return sum(int(status.partition(key)[2].split()[0]) * 1024 for status in each)

    def cpu_s(self) -> float:
        """CPU time that it has used."""
        ticks = 0
        for pid in self.pids():
            try:
                fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
            except OSError:
                continue
            ticks += int(fields[11]) + int(fields[12])  # utime, stime
        return ticks / _TICKS_A_S

    def end(self) -> None:
        """Kills the process and its children, even stopped ones."""
        try:
            self.signal(signal.SIGKILL)
        except ProcessLookupError:
            pass
        self._popen.wait()
        for pipe in (self._popen.stdin, self._popen.stdout):
            if pipe is not None:
                try:
                    pipe.close()
                except BrokenPipeError:
                    pass

    def pids(self) -> list[int]:
        """The processes of its group, and their descendants in other groups."""
        parents: dict[int, int] = {}
        mine: dict[int, None] = {}
        for entry in filter(str.isdigit, os.listdir("/proc")):
            try:
                fields = Path(f"/proc/{entry}/stat").read_text().rpartition(")")[2].split()
            except OSError:
                continue
            parents[int(entry)] = int(fields[1])
            if int(fields[2]) == self._popen.pid:  # its process group
                mine[int(entry)] = None
        waiting = [pid for pid in parents if pid not in mine]
        while of_mine := [pid for pid in waiting if parents[pid] in mine]:
            mine.update(dict.fromkeys(of_mine))
            waiting = [pid for pid in waiting if pid not in mine]
        return list(mine)

    def _error_output(self) -> str:
        lines = self.log.read_text(errors="replace").splitlines()[-_ERROR_LINES:]
        return "\n".join([f"{self._command} wrote{':' if lines else ' no error'}", *lines])


def cpu_s_of(processes: Iterable[Process]) -> float:
    """Their total CPU time."""
    return sum(process.cpu_s() for process in processes)


def cpu_s_with_commands(nodes: Iterable[Process]) -> float:
    """Their total CPU time, and that of all our child processes which have ended."""
    ended = resource.getrusage(resource.RUSAGE_CHILDREN)
    return ended.ru_utime + ended.ru_stime + cpu_s_of(nodes)


class Processes:
    """A context manager that kills all processes started through it."""

    def __init__(self, logs: Path) -> None:
        self._logs = logs
        self._all: list[Process] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        for process in self._all:
            process.end()

    def start(self, command: Sequence[str], directory: Path) -> Process:
        log = self._logs / f"{len(self._all)}.log"
        self._all.append(Process(command, directory, log))
        return self._all[-1]
