"""A real node on loopback, driven by the commands that users type."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Mapping

from benchmarks.community.machines import JOB_S, Event, read_until
from benchmarks.gpu.part import Context
from benchmarks.gpu.watched_process import WatchedProcess
from benchmarks.processes import Failed, Process
from benchmarks.systems import LOOPBACK, ROOT

JOIN = "p2pnet join"
_FLAGS = "--until-eof", "--no-lan", "--no-port-mapping", "--dedicated", "--listen", LOOPBACK
_LOGGING = "--log-format", "text", "--log-level", "info"
_COMPUTING_LOGGERS = "p2pnet.compute", "p2pnet.vnode", "p2pnet.node.hardware"


class Node:
    """A node that computes on one device. Only its part's deadlines limit the waits.

    Args:
        link: of the community that it joins; without one, it founds a community.
        environment: further variables for the node's process.
    """

    def __init__(
        self,
        context: Context,
        name: str,
        device: str,
        link: str = "",
        environment: Mapping[str, str] | None = None,
    ) -> None:
        self._context, self._data_dir = context, context.directory / name
        variables = [f"{key}={value}" for key, value in (environment or {}).items()]
        joining = self._command("join", *filter(None, [link]), "--device", device)
        self.process = context.start(["env", *variables, *joining, *_FLAGS, *_LOGGING], ROOT)
        ready = self._wait_for("ready")
        self.peer_id: str = ready["peer_id"]
        if link:
            self._wait_for("community")
        self.link: str = link or self.run("community", "create", "club")["link"]

    def start(self, *words: object) -> WatchedProcess:
        """Starts a client command."""
        return self._context.start(self._command(*words), ROOT)

    def run(self, *words: object) -> Event:
        """Runs a client command to its end, and returns its last line. Raises `Failed`."""
        found: Event = json.loads(self.start(*words).last_line(JOB_S))
        return found

    def follow_events(self) -> WatchedProcess:
        """Starts a command that prints the node's events from now on."""
        process = self.start("events", "--follow")
        read_until(process, _is("following"), JOB_S)
        return process

    def import_model(self, name: str, shape: str, *flags: object) -> None:
        """Imports a checkpoint among its part's `shapes`."""
        self.run("import", self._context.checkpoint(shape), "--name", name, *flags)

    def warnings(self) -> list[str]:
        """The warnings and errors in its log."""
        return [line for line in log_lines(self.process) if _level(line) in ("warning", "error")]

    def check_log(self) -> None:
        """Raises `Failed` if it has logged an error, or a warning about how it computes."""
        for line in self.warnings():
            if _level(line) == "error" or any(name in line for name in _COMPUTING_LOGGERS):
                raise Failed(f"{self._data_dir.name} logged: {line}")

    def _wait_for(self, event: str) -> Event:
        return read_until(self.process, _is(event), JOB_S)[-1]

    def _command(self, *words: object) -> list[str]:
        common = "--json", "--data-dir", str(self._data_dir)
        return [sys.executable, "-m", "p2pnet", *map(str, words), *common]


def next_event(events: Process) -> Event:
    """Reads a line of `Node.follow_events`. Raises `Failed`."""
    found: Event = json.loads(events.line(JOB_S))
    return found


def log_lines(node: Process) -> list[str]:
    """What a node has logged so far."""
    return node.log.read_text(errors="replace").splitlines()


def _level(line: str) -> str:
    return "".join(line.split()[2:3])  # after the date and the time


def _is(event: str) -> Callable[[Event], bool]:
    return lambda found: found["event"] == event
