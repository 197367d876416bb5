"""Released versions of p2pnet, installed from git history, and machines that run one of them."""

from __future__ import annotations

import functools
import io
import os
import subprocess
import sys
import tempfile
import zipfile
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from fork_server import ForkServer
from swarm import COMMAND, LOOPBACK, START_S, Node, Result, Swarm, preloaded_fork_server, run, until

ROOT = Path(__file__).parents[3]
VERSION_0_3, VERSION_0_6 = "eac9ea45", "0056652e"
#: The commits that were released, oldest first. Append each new release.
RELEASES = (
    "f45e14a",  # 0.1.0, like the next two
    "2bd5272",
    "f3f23dc",
    "3b91e207",  # 0.2.0
    VERSION_0_3,  # which reports 0.2.0
    "df5ffb4c",  # 0.4.0
    "19eab5f0",  # 0.5.0
    VERSION_0_6,
    "f9922cb2",  # 0.7.0
)
WITH_LANGUAGE_MODELS, WITH_COMMUNITIES = RELEASES[2:], RELEASES[3:]
WORKING_TREE = "working tree"
SLOW_S = 600.0  # only reached if something hangs


def git(*args: str) -> bytes:
    done = subprocess.run(["git", "-C", str(ROOT), *args], capture_output=True, check=False)
    assert done.returncode == 0, (
        f"{done.stderr.decode()}: in a shallow clone, `git fetch --unshallow`"
    )
    return done.stdout


@functools.cache
def installed(version: str) -> Path:
    """The directory with a version's package. All versions share this environment's libraries."""
    if version == WORKING_TREE:
        return ROOT
    site = ROOT / "build" / "releases" / version
    if not site.exists():
        site.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=site.parent) as scratch:
            source, target = Path(scratch, "source"), Path(scratch, "site")
            with zipfile.ZipFile(io.BytesIO(git("archive", "--format=zip", version))) as archive:
                archive.extractall(source)
            install = ["pip", "install", "--quiet", "--no-deps", "--no-build-isolation"]
            command = [sys.executable, "-m", *install, "--target", str(target), str(source)]
            done = run(command, {**os.environ, "PYTHONPATH": ""}, SLOW_S)
            assert done.rc == 0, done.err
            with suppress(OSError):  # another worker may have been faster
                target.rename(site)
    assert (site / "p2pnet").is_dir()
    return site


@functools.cache
def fork_server_of(version: str) -> ForkServer:
    """Starts a version's nodes and commands, which would otherwise mostly import libraries."""
    if version == WORKING_TREE:
        return preloaded_fork_server()
    return ForkServer("p2pnet.cli", "p2pnet.net.libp2p", "torch._dynamo", path=installed(version))


class Machine:
    """A data directory and a port, on which any version can run."""

    def __init__(self, swarm: Swarm, name: str, version: str, *options: str) -> None:
        self._swarm, self._data_dir, self._listen = swarm, swarm.directory / name, LOOPBACK
        self.version = version
        self.node = self._join(*options)
        self._listen = self.node.addr.partition("/p2p/")[0]

    def restart(self, version: str) -> None:
        """Kills the node unless it is off, and starts a version of it with the same identity."""
        self.node.kill()
        before, self.version = self.node.peer_id, version
        self.node = self._join()
        assert self.node.peer_id == before

    def attempt(self, *args: str | Path) -> Result:
        """Runs a command of the node's version against it."""
        command = [*COMMAND, *map(str, args), "--json", "--data-dir", str(self._data_dir)]
        return run(command, self._environment(), SLOW_S, fork_server_of(self.version))

    def ask(self, *args: str | Path) -> Any:
        """The last JSON value of a command that must succeed."""
        done = self.attempt(*args)
        assert done.rc == 0, done
        return done.lines[-1]

    def ask_when_back(self, *args: str | Path) -> Any:
        """Like `ask`, but repeats the command while the swarm recovers from a restart."""
        attempts = []

        def succeeded() -> bool:
            attempts.append(self.attempt(*args))
            print(attempts[-1].err, end="")  # noqa: T201  shown if the test fails
            return attempts[-1].rc == 0

        until(succeeded, 180, f"{args} succeeds")
        return attempts[-1].lines[-1]

    def _environment(self) -> dict[str, str]:
        path = str(installed(self.version))
        return self._swarm.env | {"PYTHONPATH": path, "PYTHONSAFEPATH": "1"}

    def _join(self, *options: str) -> Node:
        self._swarm.env = self._environment()
        self._swarm.server = fork_server_of(self.version)
        return self._swarm.join(*options, "--listen", self._listen, data_dir=self._data_dir)


def wait_for_each_other(machines: Sequence[Machine]) -> None:
    def alive(machine: Machine) -> int:
        return sum(row["state"] == "alive" for row in machine.ask("members"))

    until(lambda: all(alive(one) == len(machines) for one in machines), 2 * START_S, "they meet")
