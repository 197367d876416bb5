"""The node processes of a soak run: starts, signals and measures them."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import sys
from collections import Counter
from contextlib import suppress
from pathlib import Path
from subprocess import DEVNULL, PIPE, STDOUT
from typing import Any

import psutil

from p2pnet import AsyncClient
from p2pnet.errors import P2PNetError
from p2pnet.v1 import control_pb2

START_S = 180.0  # deadlines that are only reached if something hangs, even under load
STOP_S = 90.0
ANSWER_S = 4.0
FIRST_FLAGS = (  # a plain `join` remembers these
    *("--listen", "/ip4/127.0.0.1/tcp/0", "--no-lan", "--no-port-mapping"),
    *("--device", "cpu", "--memory", "512MiB"),
)


class NodeError(Exception):
    """A node or a command did not behave as documented."""


class Node:
    """One data directory, and the process that runs in it."""

    def __init__(self, directory: Path, number: int, *flags: str) -> None:
        self.number = number
        self.data_dir = directory / f"node{number}"
        self.ready: dict[str, Any] = {}  # the `ready` event; empty unless it should be running
        self._flags = flags
        self._output = directory / f"node{number}.log"
        self._process: asyncio.subprocess.Process | None = None
        ours = {name: value for name, value in os.environ.items() if "P2PNET_" not in name}
        self._environment = {**ours, "P2PNET_DATA_DIR": str(self.data_dir), "P2PNET_PROGRESS": "0"}

    async def join(self, *flags: str) -> None:
        """Runs `p2pnet join`, and waits until the node is ready."""
        flags = ("--json", "--until-eof", "--dedicated", *self._flags, *flags)
        with self._output.open("a") as output:
            # Its standard input closes however the driver ends, and then the node leaves.
            process = await self._spawn("join", *flags, stdin=PIPE, stderr=output)
        self._process = process
        assert process.stdout is not None
        if not (line := await asyncio.wait_for(process.stdout.readline(), START_S)):
            raise NodeError(f"node {self.number} did not start; see {self._output}")
        self.ready = json.loads(line)

    async def command(self, *words: str) -> None:
        """Runs `p2pnet WORDS` against this node."""
        process = await self._spawn(*words, stdin=DEVNULL, stderr=STDOUT)
        try:
            said, _ = await asyncio.wait_for(process.communicate(), START_S)
        finally:
            await _kill(process)
        if process.returncode:
            raise NodeError(f"`p2pnet {' '.join(words)}` on node {self.number}: {said.decode()}")

    async def leave(self) -> None:
        """Stops the node as a service manager does."""
        assert self._process is not None
        self.ready = {}
        self.signal(signal.SIGTERM)
        try:
            code = await asyncio.wait_for(self._process.wait(), STOP_S)
        finally:
            await self.kill()
        if code:
            raise NodeError(f"node {self.number} left with exit code {code}; see {self._output}")

    async def kill(self) -> None:
        """Kills the node, if it runs."""
        self.ready = {}
        if self._process is not None:
            await _kill(self._process)

    def signal(self, number: signal.Signals) -> None:
        """Signals the node, if it runs."""
        if self._process is not None and self._process.returncode is None:
            self._process.send_signal(number)

    @property
    def has_crashed(self) -> bool:
        """Whether the node has ended although it should be running."""
        return bool(self.ready and self._process and self._process.returncode is not None)

    async def sample(self) -> dict[str, Any] | None:
        """The fields of a `sample` record, or None if the node is not running."""
        if not self.ready or self._process is None:
            return None
        try:
            sample = _process_figures(self._process.pid)
        except psutil.Error:
            return None
        sample |= _disk_figures(self.data_dir)
        sample |= {"node": self.number, "output": self._output.stat().st_size}
        with suppress(P2PNetError, TimeoutError):  # it is suspended, or was just killed
            async with asyncio.timeout(ANSWER_S), AsyncClient(data_dir=self.data_dir) as client:
                figures = await client.session.ask_node(control_pb2.FiguresRequest())
                info = await client.session.ask_node(control_pb2.InfoRequest())
                sample |= {"tasks": figures.tasks, "objects": figures.allocated_blocks}
                sample["internal_errors"] = info.internal_errors
                sample["last_internal_error"] = info.last_internal_error
        return sample

    async def _spawn(self, *words: str, **pipes: Any) -> asyncio.subprocess.Process:
        return await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "p2pnet", *words),
            env=self._environment,
            stdout=PIPE,
            process_group=0,  # Ctrl-C reaches only the driver
            **pipes,
        )


async def _kill(process: asyncio.subprocess.Process) -> None:
    with suppress(ProcessLookupError):
        process.kill()
    await process.wait()


def _process_figures(pid: int) -> dict[str, Any]:
    process = psutil.Process(pid)
    with process.oneshot():
        memory, times = process.memory_info(), process.cpu_times()
        return {
            "pid": pid,
            "memory": memory.rss - getattr(memory, "shared", 0),
            "resident": memory.rss,
            "files": process.num_fds(),
            "threads": process.num_threads(),
            "cpu_s": round(times.user + times.system, 2),
        }


def _disk_figures(data_dir: Path) -> dict[str, Any]:
    sizes: Counter[str] = Counter()
    counts: Counter[str] = Counter()
    for folder, _, names in os.walk(data_dir):
        top = Path(folder).relative_to(data_dir).parts[:1]
        for name in names:
            entry = top[0] if top else name.partition(".")[0]
            with suppress(FileNotFoundError):
                sizes[entry] += Path(folder, name).lstat().st_size
                counts[entry] += 1
    return {"disk": sizes, "disk_files": counts}
