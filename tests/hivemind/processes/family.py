"""Finds all descendants of a process, even reparented ones, by a mark in their environment."""

from __future__ import annotations

import os
import signal
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

MARK = "STARTED_BY_THE_TEST"  # the environment variable that all descendants inherit


@dataclass(frozen=True)
class Family:
    """A process that a test started, and all its descendants.

    Args:
        mark: the prefix of the value of MARK in their environment.
    """

    mark: str

    def pids(self) -> list[int]:
        """The ids of its running processes."""
        return [pid for pid in _pids() if _mark(pid).startswith(self.mark)]

    def daemons(self) -> list[int]:
        """The ids of its hivemind Go daemons."""
        return [pid for pid in self.pids() if command_of(pid)[0].endswith(b"/p2pd")]

    def sockets(self) -> list[Path]:
        """The paths of the sockets that hivemind opened in these processes."""
        inodes = set()
        for pid in self.pids():
            inodes.update(_socket_inodes(pid))
        found = []
        for line in Path("/proc/net/unix").read_text().splitlines()[1:]:
            fields = line.split(maxsplit=7)
            if len(fields) == 8 and fields[6] in inodes and "hivemind-" in fields[7]:
                found.append(Path(fields[7]))
        return found

    def signal(self, number: signal.Signals) -> None:
        """Sends a signal to all its processes."""
        for pid in self.pids():
            send(pid, number)


def _pids() -> list[int]:
    return sorted(int(entry) for entry in os.listdir("/proc") if entry.isdigit())


def _read(pid: int, name: str) -> bytes:
    try:
        return Path(f"/proc/{pid}/{name}").read_bytes()
    except OSError:  # it has ended, or belongs to another user
        return b""


def command_of(pid: int) -> list[bytes]:
    """The command line of a process, or [b""] if it has ended."""
    return _read(pid, "cmdline").split(b"\0")


def _mark(pid: int) -> str:
    for variable in _read(pid, "environ").split(b"\0"):
        name, _, value = variable.partition(b"=")
        if name == MARK.encode():
            return value.decode()
    return ""


def _socket_inodes(pid: int) -> list[str]:
    directory = Path(f"/proc/{pid}/fd")
    try:
        names = os.listdir(directory)
    except OSError:  # it has ended
        return []
    inodes = []
    for name in names:
        with suppress(OSError):  # closed meanwhile
            target = os.readlink(directory / name)
            if target.startswith("socket:["):
                inodes.append(target[8:-1])
    return inodes


def send(pid: int, number: signal.Signals) -> None:
    """Signals a process that may have ended."""
    try:
        os.kill(pid, number)
    except ProcessLookupError:
        pass
