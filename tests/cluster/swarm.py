"""A swarm of real processes on loopback for tests, which are always stopped afterwards."""

from __future__ import annotations

import functools
import json
import os
import queue
import re
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from types import TracebackType
from typing import Any, Self

import trio
from fork_server import Forked, ForkServer

import p2pnet
from p2pnet import wiring
from p2pnet.client.session import Session
from p2pnet.errors import P2PNetError
from p2pnet.node.hardware import CACHE_NAME, measure_matmul_gflops
from p2pnet.v1 import control_pb2

LOOPBACK = "/ip4/127.0.0.1/tcp/0"
# Nodes and commands may run in another environment than the tests; see tools/test-lowest.sh.
PYTHON = os.environ.get("P2PNET_TEST_PYTHON", sys.executable)
COMMAND = (PYTHON, "-m", "p2pnet")
START_S = 60.0  # deadlines that are only reached if something hangs, even under load
STOP_S = 30.0
CLI_S = 90.0
_POLL_S = 0.05
# What `Work.count` and `train` print as they advance.
_WORK_COUNT = re.compile(r": \d+ of \d+$|^epoch \d+|^validation after step \d+", re.MULTILINE)
_REPORT = re.compile(r"p2pnet: (waiting for |(down|up)loading |.*: \d+ of \d+$)")

Figure = Callable[[str], None]  # the `figure` fixture, which reports a measurement


def until(condition: Callable[[], Any], timeout_s: float, what: str) -> Any:
    """Polls `condition` and returns its first true value; fails after `timeout_s`.

    For state that sends no notification, such as another process's view.
    """
    deadline = time.monotonic() + timeout_s
    never = threading.Event()
    while not (value := condition()):
        assert time.monotonic() < deadline, f"not within {timeout_s:g} s: {what}"
        never.wait(_POLL_S)
    return value


@functools.cache
def preloaded_fork_server() -> ForkServer:
    """A fork server with the modules of nodes, hosts and clients preloaded."""
    wired = [target for slot in wiring.TABLE.values() for target in slot.values()]
    wired += wiring.HOOKS.values()
    return ForkServer(
        *(target.partition(":")[0] for target in wired),
        *(
            "p2pnet.cli",
            "p2pnet.node.pnode",
            "p2pnet.api.blocking",
            "p2pnet.compute.components",
        ),
        "torch._dynamo",  # imported by the first optimizer, which takes over a second
        python=PYTHON,
    )


@functools.cache
def cached_speed_measurement() -> bytes:
    """The speed measurement that a node caches in its data directory, made once for all nodes.

    This saves each node a second at start-up, and makes all look equal to placement.
    """
    with tempfile.TemporaryDirectory() as directory:
        trio.run(measure_matmul_gflops, Path(directory))
        return Path(directory, CACHE_NAME).read_bytes()


def environment(home: Path, **more: str) -> dict[str, str]:
    """The environment of test processes: their own home directory, and no p2pnet settings.

    They may write bytecode, so that p2pnet is compiled only once. Nodes do not pause when other
    tests load the machine, and leave its power management alone.
    """
    hidden = ("P2PNET_", "PYTHONDONTWRITEBYTECODE")
    ours = {k: v for k, v in os.environ.items() if not k.startswith(hidden)}
    env = {**ours, "HOME": str(home), "PYTHONUNBUFFERED": "1", "P2PNET_DEDICATED": "1"}
    return {**env, "P2PNET_ALLOW_SLEEP": "1", "P2PNET_PROGRESS": "0", **more}


@dataclass(frozen=True)
class Result:
    """A finished command."""

    rc: int
    out: str
    err: str

    @property
    def json(self) -> Any:
        """Standard output as one JSON value."""
        assert self.out, self
        return json.loads(self.out)

    @property
    def lines(self) -> list[Any]:
        """Standard output as one JSON value per line."""
        return [json.loads(line) for line in self.out.splitlines()]

    def sentence(self) -> str:
        """A failed command's error: one sentence on stderr, after any reports of long waits."""
        assert self.rc == 1, self
        assert self.out == "", self
        *waits, last = self.err.splitlines() or [""]
        lines = [line for line in waits if not _REPORT.match(line)] + [last]
        assert len(lines) == 1, self
        assert lines[0].startswith("p2pnet: "), self
        assert "Traceback" not in lines[0], self
        assert "internal error" not in lines[0], self
        return lines[0]


def run(
    command: Sequence[str],
    env: dict[str, str],
    timeout_s: float = CLI_S,
    server: ForkServer | None = None,
) -> Result:
    """Runs a command to its end. A forked one times out only for lack of progress."""
    if server is not None:
        with tempfile.TemporaryFile() as stderr:
            forked = server.start(command, env, stderr.fileno())
            out = forked.communicate(timeout_s, lambda: _work_counts(stderr.fileno()))
            stderr.seek(0)
            return Result(forked.wait(), out.decode(), stderr.read().decode())
    done = subprocess.run(
        command, env=env, stdin=subprocess.DEVNULL, capture_output=True, text=True,
        timeout=timeout_s, check=False,
    )  # fmt: skip
    return Result(done.returncode, done.stdout, done.stderr)


def _work_counts(descriptor: int) -> list[str]:
    """Leaves the file's position alone, which the running command shares."""
    text = os.pread(descriptor, os.fstat(descriptor).st_size, 0).decode(errors="replace")
    return _WORK_COUNT.findall(text)


class Process:
    """A long-running command. It ends when its stdin closes, so it cannot outlive the tests."""

    def __init__(
        self,
        command: Sequence[str],
        env: dict[str, str],
        log: Path,
        server: ForkServer | None = None,
    ) -> None:
        self.command = " ".join(command)
        self.log = log
        self._lines: queue.Queue[str | None] = queue.Queue()
        self.lines: list[str] = []  # of stdout so far
        self.popen: Forked | subprocess.Popen[bytes]
        with log.open("ab") as stderr:
            if server is None:
                self.popen = subprocess.Popen(
                    command, env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=stderr
                )
            else:
                self.popen = server.start(command, env, stderr.fileno())
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    @property
    def pid(self) -> int:
        return self.popen.pid

    @property
    def err(self) -> str:
        """Its stderr so far."""
        return self.log.read_text()

    def next_line(self, timeout_s: float = START_S) -> str | None:
        """Its next line on stdout; None at the end. It times out only for lack of progress."""
        counts = _WORK_COUNT.findall(self.err)
        try:
            line = self._lines.get(timeout=timeout_s)
        except queue.Empty:
            if _WORK_COUNT.findall(self.err) != counts:
                return self.next_line(timeout_s)
            raise AssertionError(f"nothing within {timeout_s:g} s: {self.describe()}") from None
        if line is None:
            self._lines.put(None)
        return line

    def is_silent(self) -> bool:
        """Whether `next_line` would block."""
        return self._lines.empty()

    def next_event(self, name: str, timeout_s: float = START_S) -> dict[str, Any]:
        """Reads its next line, and asserts that it is this event."""
        line = self.next_line(timeout_s)
        assert line is not None, f"ended before {name!r}: {self.describe()}"
        event: dict[str, Any] = json.loads(line)
        assert event.get("event") == name, self.describe()
        return event

    def signal(self, number: signal.Signals) -> None:
        """Sends a signal."""
        self.popen.send_signal(number)

    def wait(self, timeout_s: float = STOP_S) -> int:
        """Waits for its exit code."""
        try:
            return self.popen.wait(timeout_s)
        except subprocess.TimeoutExpired:
            raise AssertionError(f"still running: {self.describe()}") from None

    def end(self) -> None:
        """Kills it, whatever its state."""
        if self.popen.poll() is None:
            self.popen.kill()  # works on a stopped process too
        self.popen.wait(STOP_S)
        self._reader.join(STOP_S)
        for pipe in (self.popen.stdin, self.popen.stdout):
            if pipe is not None:
                pipe.close()

    def describe(self) -> str:
        """All its output."""
        return (
            f"{self.command}\n  exit code {self.popen.poll()}\n"
            f"--- stdout\n{''.join(self.lines)}--- stderr\n{self.err}"
        )

    def _read(self) -> None:
        assert self.popen.stdout is not None
        for line in self.popen.stdout:
            self.lines.append(line.decode())
            self._lines.put(line.decode())
        self._lines.put(None)


@dataclass
class Node:
    """A running PNode."""

    process: Process
    data_dir: Path
    ready: dict[str, Any]
    ready_after_s: float
    _client: p2pnet.Client | None = None
    _events: list[Events] = field(default_factory=list)

    @property
    def peer_id(self) -> str:
        return str(self.ready["peer_id"])

    @property
    def addr(self) -> str:
        """Its multiaddr."""
        return str(self.ready["addrs"][0])

    @property
    def link(self) -> str:
        """What other nodes and clients bootstrap from."""
        return str(self.ready["link"])

    @property
    def client(self) -> p2pnet.Client:
        """A client of this node, in the test's process."""
        if self._client is None:
            self._client = p2pnet.Client(data_dir=self.data_dir)
        return self._client

    def alive(self) -> list[str]:
        """The members that this node considers alive."""
        return [row["peer_id"] for row in self.client.members() if row["state"] == "alive"]

    def stop_at(self, point: str, vnode: str, step: int = 0) -> int:
        """Waits until a VNode on this node stops at a breakpoint; returns the step."""
        request = control_pb2.BreakRequest(point=point, vnode=vnode, step=step)
        call = self.client.session.ask_node(request, timeout_s=60)
        return int(self.client.run(call).step)

    def wait_until_nothing_is_hosted(self) -> None:
        """Waits until this node sees that no member hosts anything."""

        def empty() -> bool:
            return not any(
                row["vnodes"] or row["capabilities"]["memory_used_bytes"]
                for row in self.client.members()
                if row["state"] == "alive"
            )

        until(empty, START_S, "nothing is hosted")

    def events(self) -> Events:
        """Follows its events from now on."""
        self._events.append(Events(self.client))
        return self._events[-1]

    def kill(self, number: signal.Signals = signal.SIGKILL) -> float:
        """Signals it; returns the time on this process's monotonic clock."""
        at = time.monotonic()
        self.process.signal(number)
        if number == signal.SIGKILL:
            self.process.wait()
        return at

    def leave(self) -> None:
        """Shuts it down gracefully, and asserts that this succeeded."""
        self.client.run(self.client.session.ask_node(control_pb2.LeaveRequest()))
        self.hang_up()
        self.process.next_event("left")
        assert self.process.wait() == 0, self.process.describe()

    def rss_bytes(self) -> int:
        """Its resident memory."""
        status = Path(f"/proc/{self.process.pid}/status").read_text()
        line = next(line for line in status.splitlines() if line.startswith("VmRSS:"))
        return int(line.split()[1]) * 1024

    def page_faults(self) -> int:
        """Its minor page faults (proc_pid_stat(5): minflt)."""
        return int(Path(f"/proc/{self.process.pid}/stat").read_text().rpartition(")")[2].split()[7])

    def libraries(self) -> str:
        """Its memory mappings."""
        return Path(f"/proc/{self.process.pid}/maps").read_text()

    def end(self) -> None:
        """Kills it, and closes all connections to it."""
        self.hang_up()
        self.process.end()

    def hang_up(self) -> None:
        """Closes all connections to it."""
        if self._client is not None:
            self._client.close()
            self._client = None
        for events in self._events:
            events.join()


class Events:
    """A node's live events, each with its arrival time."""

    def __init__(self, client: p2pnet.Client) -> None:
        self._client = client
        self._queue: queue.Queue[tuple[float, dict[str, Any]]] = queue.Queue()
        self._thread = threading.Thread(target=self._follow, daemon=True)
        self._thread.start()
        self.next("following")

    def next(self, name: str, timeout_s: float = START_S) -> tuple[float, dict[str, Any]]:
        """The next event with this name, skipping others."""
        deadline = time.monotonic() + timeout_s
        while True:
            try:
                at, event = self._queue.get(timeout=max(0.0, deadline - time.monotonic()))
            except queue.Empty:
                raise AssertionError(f"no event {name!r} within {timeout_s:g} s") from None
            if event["event"] == name:
                return at, event

    def join(self) -> None:
        """Waits until the stream ends, because the client or the node is gone."""
        self._thread.join(STOP_S)

    def _follow(self) -> None:
        try:
            self._client.run(self._read(self._client.session), timeout_s=600)
        except P2PNetError:
            pass  # the node or the client is gone

    async def _read(self, session: Session) -> None:
        async with session.control_stream(control_pb2.EventsRequest(follow=True), 600) as stream:
            async for reply in stream:
                self._queue.put((time.monotonic(), json.loads(reply.json)))


class Swarm:
    """PNodes on loopback. A context manager that always stops its processes.

    Args:
        directory: for data directories, logs and the bootstrap file. Keep its path short,
            as it contains sockets.
        cold: start long-running processes normally, not from the fork server.
    """

    def __init__(self, directory: Path, *, cold: bool = False) -> None:
        self.directory = directory
        self.server = None if cold else preloaded_fork_server()
        self.env = environment(directory)
        self.bootstrap = directory / "bootstrap.txt"
        self.nodes: list[Node] = []
        self._processes: list[Process] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        for node in self.nodes:
            node.end()
        for process in self._processes:
            process.end()
        if kind is not None:
            sys.stdout.write(self.describe())

    def describe(self) -> str:
        """The output of all processes."""
        return "\n".join(process.describe() for process in self._processes)

    def grow(self, count: int, *options: str) -> list[Node]:
        """Starts nodes concurrently and waits for convergence. The first is the bootstrap peer."""
        new: list[Node] = []
        if not self.nodes:
            new.append(self.join(*options))
            self.bootstrap.write_text(f"# the first peer\n{new[0].link}\n")
        starting = [
            self.launch(self.directory / f"n{len(self.nodes) + i}", *options)
            for i in range(count - len(new))
        ]
        new += [self.up(*started) for started in starting]
        self.wait_until_all_see_all()
        return new

    @property
    def up_nodes(self) -> list[Node]:
        """The running nodes."""
        return [node for node in self.nodes if node.process.popen.poll() is None]

    def wait_until_all_see_all(self) -> None:
        """Waits until every running node sees exactly the running nodes."""
        up = self.up_nodes
        everybody = sorted(node.peer_id for node in up)

        def agreed() -> bool:
            return all(sorted(node.alive()) == everybody for node in up)

        until(agreed, START_S, "every node sees every other")

    def join(self, *options: str, data_dir: Path | None = None) -> Node:
        """Starts one node and waits until it is ready."""
        return self.up(*self.launch(data_dir or self.directory / f"n{len(self.nodes)}", *options))

    def launch(self, data_dir: Path, *options: str) -> tuple[Process, Path, float]:
        """Starts `join` and does not wait."""
        command = ["join", "--data-dir", str(data_dir), "--until-eof", "--json"]
        if "--listen" not in options:
            command += ["--listen", LOOPBACK]
        if "--bootstrap" not in options and self.bootstrap.exists():
            command += ["--bootstrap", str(self.bootstrap)]
        if "--device" not in options:  # results are compared with torch on the CPU
            command += ["--device", "cpu"]
        if self.server is not None and not data_dir.exists():
            data_dir.mkdir(parents=True, mode=0o700)
            (data_dir / CACHE_NAME).write_bytes(cached_speed_measurement())
        started = time.monotonic()
        return self.process(*command, *options), data_dir, started

    def process(self, *args: str) -> Process:
        """Starts `p2pnet ARGS`, and ends it at the latest when the swarm ends."""
        return self.start([*COMMAND, *args], self.server)

    def start(self, command: Sequence[str], server: ForkServer | None = None) -> Process:
        """Starts a command, and ends it at the latest when the swarm ends."""
        log = self.directory / f"process{len(self._processes)}.log"
        process = Process(command, self.env, log, server)
        self._processes.append(process)
        return process

    def cli(self, *args: str, node: Node | None = None) -> Result:
        """Runs `p2pnet ARGS` to completion, against `node` if given."""
        through = [] if node is None else ["--data-dir", str(node.data_dir)]
        return run([*COMMAND, *args, *through], self.env, server=preloaded_fork_server())

    def up(self, process: Process, data_dir: Path, started: float) -> Node:
        """Waits until a node that was launched is ready."""
        ready = process.next_event("ready")
        node = Node(process, data_dir, ready, time.monotonic() - started)
        self.nodes.append(node)
        return node
