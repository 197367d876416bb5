"""Real nodes with equal CPU shares behind home links, driven by the commands that users type."""

from __future__ import annotations

import json
import os
import shlex
import sys
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from benchmarks.community.cpu_shares import CpuShares
from benchmarks.processes import Failed, Process, Processes
from benchmarks.runtime.home_links import HomeLinks, Speed

Event = dict[str, Any]

COMMAND_S, JOB_S = 300.0, 3600.0
HOME_LINK = Speed()
# Another version's command, such as an earlier release's, can be measured instead of this one.
P2PNET_COMMAND = shlex.split(os.getenv("BENCH_P2PNET", "")) or [sys.executable, "-m", "p2pnet"]
EARLIER_COMMAND = shlex.split(os.getenv("BENCH_EARLIER", ""))  # some benchmarks compare with it
_JOIN = "--until-eof", "--no-lan", "--no-port-mapping", "--device", "cpu", "--dedicated"


class Machine:
    """A node in its own subnet and cgroup. Client commands run outside the cgroup.

    Args:
        internet, shares: without them, it is on loopback, and its CPU cannot be limited.
        link: of the community that it joins.
        speed: of its link; None: it has no limit.
        version: runs the commands.
        program: runs the node, if that is not `version`.
    """

    def __init__(
        self,
        processes: Processes,
        internet: HomeLinks | None,
        shares: CpuShares | None,
        path: Path,
        *link: str,
        memory: str = "2GiB",
        cpus: int = 1,
        speed: Speed | None = HOME_LINK,
        version: Sequence[str] = P2PNET_COMMAND,
        program: Sequence[str] = (),
    ) -> None:
        self._processes, self._internet, self._shares = processes, internet, shares
        self._printed: list[Event] = []
        self._version, program = version, program or version
        self._path, listen = path, "/ip4/127.0.0.1/tcp/0"
        if internet is not None:
            self._host = internet.at_line(speed) if speed else internet.public()
            listen = "/ip4/0.0.0.0/tcp/0"
        if shares is not None:
            self._group = shares.add()
            program = shares.command(self._group, *program)
        flags = "--listen", listen, "--memory", memory, "--cpus", cpus
        self.node = self._start(program, "join", *link, *_JOIN, *flags)

    def wait_for(self, event: str) -> Event:
        """Waits until `join` prints an event."""
        self._printed += read_until(self.node, lambda found: found["event"] == event)
        return self._printed[-1]

    @property
    def peer_id(self) -> str:
        """Known after `wait_for`."""
        return next(str(each["peer_id"]) for each in self._printed if each["event"] == "ready")

    def start(self, *words: object) -> Process:
        """Starts a client command."""
        return self._start(self._version, *words)

    def run(self, *words: object) -> Event:
        """Runs a client command, and returns its first line."""
        found: Event = json.loads(self.start(*words).line(COMMAND_S))
        return found

    def finish(self, *words: object) -> Event:
        """Runs a client command to its end, and returns its last line."""
        found: Event = json.loads(self.start(*words).last_line(JOB_S))
        return found

    def limit(self, cores: float | None) -> None:
        """Sets the node's share of a core; None lifts the limit."""
        assert self._shares is not None
        self._shares.limit(self._group, cores)

    def change_link(self, speed: Speed) -> None:
        """Changes the bandwidth of its home link."""
        assert self._internet is not None
        self._internet.change(self._host, speed)

    def traffic_bytes(self) -> int:
        """What it has sent and received so far."""
        assert self._internet is not None
        return self._internet.traffic_bytes(self._host)

    def disk_bytes(self) -> int:
        """The size of the weights and data that it stores."""
        return blob_bytes(self._path)

    def held_release(self) -> bytes:
        """The log of the verified model with which it answers its owner."""
        return (self._path / "release_log").read_bytes()

    def _start(self, program: Sequence[str], *words: object) -> Process:
        command = [*program, *map(str, words), "--json", "--data-dir", str(self._path)]
        if self._internet is not None:
            command = self._internet.command(self._host, *command)
        return self._processes.start(command, self._path.parent)


def blob_bytes(data_dir: Path) -> int:
    """The size of a running node's blobs."""
    total = 0
    for file in (data_dir / "blobs").glob("*"):
        with suppress(FileNotFoundError):
            total += file.stat().st_size
    return total


def read_until(
    process: Process, is_last: Callable[[Event], bool], timeout_s: float = COMMAND_S
) -> list[Event]:
    """Reads JSON lines up to a certain one. Raises `processes.Failed`."""
    until, lines = time.monotonic() + timeout_s, list[Event]()
    while not (lines and is_last(lines[-1])):
        if time.monotonic() > until:
            raise Failed(f"not finished within {timeout_s:g} s; the last line was {lines[-1:]}")
        lines.append(json.loads(process.line(until - time.monotonic())))
    return lines


def found_community(
    join: Callable[..., Machine],
    nodes: int,
    *,
    is_invited: bool = False,
    is_registered: bool = False,
) -> list[Machine]:
    """Starts a trusted node and then its volunteers, each by `join(name, *link)`."""
    trusted = join("trusted")
    trusted.wait_for("ready")
    for_strangers = [] if is_invited or is_registered else ["--public"]
    link = trusted.run("community", "create", "bench", *for_strangers)["link"]
    if is_registered:
        link = trusted.run("invite", "--machines", nodes - 1, "--registered")["link"]
    volunteers = [join(f"v{number}", link) for number in range(1, nodes)]
    for volunteer in volunteers:
        volunteer.wait_for("community")
    return [trusted, *volunteers]


class EventLog:
    """Collects a node's events in a thread, until the node ends."""

    def __init__(self, machine: Machine) -> None:
        self.events: list[Event] = []
        self._network = ""
        self._changed = threading.Condition()
        process = machine.start("events", "--follow")
        read_until(process, lambda found: found["event"] == "following")
        threading.Thread(target=self._collect, args=(process,), daemon=True).start()

    def keep_only(self, network: str) -> None:
        """Forgets the events so far, and ignores other networks from now on."""
        with self._changed:
            self._network = network
            self.events.clear()

    def wait_for(self, event: str, count: int = 1, timeout_s: float = COMMAND_S) -> None:
        """Waits for the first events of a kind. Raises `processes.Failed`."""
        with self._changed:
            if not self._changed.wait_for(lambda: len(self.steps(event)) >= count, timeout_s):
                last = self.events[-5:]
                raise Failed(f"no event `{event}` within {timeout_s:g} s; the last were {last}")

    def wait_for_step(self, event: str, step: int) -> None:
        """Waits until the events of a kind reach a step. Raises `processes.Failed`."""
        while not (found := self.steps(event)) or found[-1][1] < step:
            self.wait_for(event, len(found) + 1, JOB_S)

    def steps(self, event: str) -> list[tuple[float, int]]:
        """The time, as in `time.time`, and the step of each event of a kind."""
        return [(e["wall_ms"] / 1e3, e["step"]) for e in list(self.events) if e["event"] == event]

    def _collect(self, process: Process) -> None:
        with suppress(Failed, OSError):
            while True:
                event = json.loads(process.line(JOB_S))
                if self._network not in ("", event.get("network")):
                    continue
                with self._changed:
                    self.events.append(event)
                    self._changed.notify_all()
