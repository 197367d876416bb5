"""The community demo's people: each has a machine with a node, and types p2pnet's commands."""

from __future__ import annotations

import json
import os
import shlex
import subprocess
import threading
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from typing import Any

from p2pnet.client.node_process import P2PNET
from p2pnet.demo.local_demo import Reporter
from p2pnet.demo.virtual_internet import Internet
from p2pnet.errors import LocalError
from p2pnet.platforms.processes import OWN_GROUP
from p2pnet.testing.local_swarm import LocalNode, LocalSwarm

COMMAND_TIMEOUT_S = 3600.0
HOME_MBIT = 20


class People(LocalSwarm):
    """One machine per person. With an `internet`, all but the first are behind NAT."""

    prefix = "p2pnet-demo-"

    def __init__(self, report: Reporter, internet: Internet | None) -> None:
        self._report, self._internet = report, internet
        self._numbers: dict[str, int] = {}
        self._hosts: list[str] = []

    def command(self, number: int) -> list[str]:
        return self._on(number, "join") if self._internet else super().command(number)

    def node_of(self, person: str) -> LocalNode:
        return self.nodes[self._numbers[person]]

    def name_of(self, peer_id: str) -> str:
        """The person who runs a node."""
        return next(name for name in self._numbers if self.node_of(name).peer_id == peer_id)

    def join(self, person: str, *link: str, hidden: tuple[str, ...] = ()) -> LocalNode:
        """Starts a new person's node without waiting for it. `hidden` flags are not shown."""
        self._numbers[person] = len(self.nodes)
        if self._internet is not None and self._hosts:
            self._hosts.append(self._internet.home())
            self._internet.slow_down(self._hosts[-1], HOME_MBIT, HOME_MBIT)
        elif self._internet is not None:
            self._hosts.append(self._internet.public())
        self._show(person, "join", *link, "--name", person)
        return self.start(None, *link, "--name", person, *hidden)

    def join_again(self, person: str) -> LocalNode:
        """Starts a stopped node with a plain `join`, without waiting for it."""
        self._show(person, "join")
        return self.restart(self.node_of(person), self._on(self._numbers[person], "join"))

    def type(self, person: str, *words: str) -> Any:
        """Runs a command on a person's machine, and returns the last JSON value that it prints.

        Raises:
            LocalError: the command failed.
        """
        self._show(person, *words)
        with self._running(person, words, subprocess.PIPE) as process:
            out, error = process.communicate()
        if process.returncode:
            raise LocalError(f"`p2pnet {shlex.join(words)}` failed: {error.strip()}")
        return json.loads(out.splitlines()[-1])

    def events(self, person: str, network: str) -> Generator[dict[str, Any], None, None]:
        """Follows a network's events on a person's node, until that node stops."""
        words = ("events", "--follow", "--network", network)
        with self._running(person, words, subprocess.DEVNULL) as process:
            assert process.stdout is not None
            yield from map(json.loads, process.stdout)

    @contextmanager
    def _running(
        self, person: str, words: tuple[str, ...], stderr: int
    ) -> Iterator[subprocess.Popen[str]]:
        node = self.node_of(person)
        environment = {k: v for k, v in os.environ.items() if k != "P2PNET_BOOTSTRAP"}
        with subprocess.Popen(
            self._on(node.number, *words, "--json"),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=stderr,
            encoding="utf-8",
            cwd=self.directory,
            env={**environment, "P2PNET_DATA_DIR": str(node.data_dir)},
            **OWN_GROUP,
        ) as process:
            watchdog = threading.Timer(COMMAND_TIMEOUT_S, process.kill)
            watchdog.start()
            try:
                yield process
            finally:
                watchdog.cancel()
                process.kill()

    def _on(self, number: int, *words: str) -> list[str]:
        if self._internet is None:
            return [*P2PNET, *words]
        return self._internet.command(self._hosts[number], *P2PNET, *words)

    def _show(self, person: str, *words: str) -> None:
        self._report.say(f"{person}$ p2pnet {shlex.join(words)}")
