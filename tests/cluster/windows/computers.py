"""Linux and Windows computers on a virtual internet. Windows is Wine: see `make windows`."""

from __future__ import annotations

import json
import re
import signal
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from swarm import COMMAND, Process, Result, Swarm, preloaded_fork_server, run, until

from p2pnet.demo.virtual_internet import Internet

ROOT = Path(__file__).parents[3]
WINE = str(ROOT / "tools" / "wine.sh")
HAS_WINE = (ROOT / "build" / "windows" / ".ready").exists()
RECORDING_NODE = Path(__file__).with_name("recording_node.py")
SLOW_S = 600.0  # only reached if something hangs


class Linux:
    """A computer with a data directory, whose node records its updates in the folder `updates`."""

    python: tuple[str, ...] = (sys.executable,)

    def __init__(self, swarm: Swarm, internet: Internet, host: str, name: str) -> None:
        self._swarm, self._internet, self._host = swarm, internet, host
        self.home, self.peer_id = swarm.directory / name, ""
        self.home.mkdir()
        (swarm.directory / "updates").mkdir(exist_ok=True)
        self.env = swarm.env | {"P2PNET_DATA_DIR": self.path(self.home / ".p2pnet")}

    def path(self, path: Path) -> str:
        """A path as this system writes it."""
        return str(path)

    def join(self, *words: str) -> None:
        """Starts the node, and waits until it runs."""
        recording = map(self.path, (RECORDING_NODE, self._swarm.directory / "updates"))
        self.node = self._start(*recording, "join", *words, "--until-eof")
        self.peer_id = self.sees(r"This machine is PNode (\w+)")[1]

    def sees(self, pattern: str) -> re.Match[str]:
        """Waits until `join` has printed this."""

        def found() -> re.Match[str] | None:
            assert self.node.popen.poll() is None, self.node.describe()
            return re.search(pattern, "".join(self.node.lines) + self.node.err)

        return until(found, SLOW_S, f"{self.home.name} sees {pattern!r}")

    @contextmanager
    def frozen(self) -> Iterator[None]:
        """Suspends the node."""
        self.node.signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self.node.signal(signal.SIGCONT)

    def type(self, *words: str | Path) -> Result:
        """Runs a command that must succeed."""
        done = self._run([self.path(each) if isinstance(each, Path) else each for each in words])
        assert done.rc == 0, done
        assert "Traceback" not in done.err, done
        return done

    def ask(self, *words: str | Path) -> Any:
        """The last JSON value of a command that must succeed."""
        return self.type(*words, "--json").lines[-1]

    def serve(self, *words: str) -> tuple[Process, dict[str, Any]]:
        """Starts a command that serves HTTP; returns it and its `ready` event."""
        server = self._start("-m", "p2pnet", *words, "--json")
        return server, server.next_event("ready", SLOW_S)

    def fetch(self, url: str, body: Any = None, key: str = "") -> str:
        """Makes an HTTP request from this computer."""
        data = None if body is None else json.dumps(body).encode()
        headers = {"Content-Type": "application/json", "Authorization": f"Bearer {key}"}
        request = urllib.request.Request(url, data, headers)
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with self._internet.entered(self._host), opener.open(request, timeout=SLOW_S) as reply:
            return str(reply.read().decode())

    def _run(self, words: list[str]) -> Result:
        command = self._internet.command(self._host, *COMMAND, *words)
        return run(command, self.env, SLOW_S, preloaded_fork_server())

    def _start(self, *words: str) -> Process:
        """Starts a program in its own session, as in a terminal window."""
        command = self._internet.command(self._host, "setsid", *self.python, *words)
        shared, self._swarm.env = self._swarm.env, self.env
        try:
            return self._swarm.start(command)
        finally:
            self._swarm.env = shared


class Windows(Linux):
    """A context manager, which switches the computer on and off."""

    python = (WINE, "python")

    def __enter__(self) -> Windows:
        self.env["PYTHONPATH"] = self.path(ROOT)
        self.env["WINE_MACHINE"] = str(self._swarm.directory / "wine")
        # Unlike Windows, Wine sends part of a message if the buffer is full, on which gRPC aborts.
        roomy = "sysctl", "-qw", f"net.ipv4.tcp_wmem=4096 {64 << 20} {64 << 20}"
        subprocess.run(self._internet.command(self._host, *roomy), check=True)
        # Wine's server opens all sockets, so it must start on this host. It ends with this program.
        assert self._start("-c", "print('on'); input()").next_line(SLOW_S)
        return self

    def __exit__(self, *error: object) -> None:
        subprocess.run([WINE, "stop"], env=self.env, check=True)

    def path(self, path: Path) -> str:
        return "Z:" + str(path).replace("/", "\\")

    def _run(self, words: list[str]) -> Result:
        command = "setsid", *self.python, "-m", "p2pnet", *words
        return run(self._internet.command(self._host, *command), self.env, SLOW_S)


def press_ctrl_c(process: Process) -> int:
    """Returns the exit code. Wine turns SIGINT into the console's Ctrl-C event."""
    process.signal(signal.SIGINT)
    code = process.wait(SLOW_S)
    assert "Traceback" not in process.err, process.describe()
    return code
