"""Real nodes that contribute no memory: they stay small, and load their roles on demand."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from p2pnet.base.datadir import DataDir
from p2pnet.client import Client
from p2pnet.errors import UsageError
from p2pnet.node.host_policy import load_policy
from p2pnet.v1 import control_pb2
from p2pnet.wiring import TABLE

LINES_MAX = 30_000
# Runs `p2pnet`. For each line of input, prints the size of the p2pnet modules that are loaded.
PROGRAM = """
import json, os, signal, sys, threading
from p2pnet.cli import main

def report():
    for _ in sys.stdin:
        lines = {
            name: len(open(module.__file__, "rb").readlines())
            for name, module in list(sys.modules.items())
            if name.split(".")[0] == "p2pnet" and not name.startswith("p2pnet.v1")
        }
        print(json.dumps({"event": "loaded", "lines": lines}), flush=True)
    os.kill(os.getpid(), signal.SIGTERM)

threading.Thread(target=report, daemon=True).start()
main()
"""


class Node:
    def __init__(self, process: subprocess.Popen[str]) -> None:
        self._process = process
        self.ready = self._next("ready")

    def loaded_lines(self) -> dict[str, int]:
        print(file=self._process.stdin, flush=True)
        return dict(self._next("loaded")["lines"])

    def _next(self, event: str) -> dict[str, Any]:
        assert self._process.stdout is not None
        return next(row for row in map(json.loads, self._process.stdout) if row["event"] == event)


@contextmanager
def running(data_dir: Path, *flags: str) -> Iterator[Node]:
    command = [
        sys.executable, "-c", PROGRAM, "join", "--json", "--memory", "0", "--dedicated", "--no-lan",
        "--no-port-mapping", "--listen", "/ip4/127.0.0.1/tcp/0", "--data-dir", str(data_dir),
        *flags,
    ]  # fmt: skip
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as process:
        try:
            yield Node(process)
        finally:
            process.communicate(timeout=60)
    assert process.returncode == 0


@pytest.fixture
def no_peers(tmp_path: Path) -> tuple[str, str]:
    (tmp_path / "empty.txt").touch()
    return "--bootstrap", str(tmp_path / "empty.txt")


@pytest.mark.more
def test_an_idle_node_stays_small_until_a_role_is_needed(
    tmp_path: Path, no_peers: tuple[str, str]
) -> None:
    with (
        running(tmp_path / "a", *no_peers) as first,
        running(tmp_path / "b", "--bootstrap", first.ready["addrs"][0], "--name", "attic") as node,
        Client(data_dir=tmp_path / "b") as client,
    ):
        assert sorted(row["name"] for row in client.members()) == ["", "attic"]
        for idle in (first, node):
            lines = idle.loaded_lines()
            assert sum(lines.values()) <= LINES_MAX
            assert not [name for name in lines if name.startswith("p2pnet.features.")]

        assert client.networks() == []  # lists the logs of every member
        assert "p2pnet.log.role" in first.loaded_lines()
        drained = client.run(client.session.ask_node(control_pb2.DrainRequest()))
        assert json.loads(drained.json)["left"] == 0


@pytest.mark.more
def test_a_node_with_stored_state_loads_its_roles_at_the_start(
    tmp_path: Path, no_peers: tuple[str, str]
) -> None:
    data = DataDir(tmp_path / "a")
    data.open()
    data.close()
    (data.path / "blobs").mkdir()
    (data.path / "blobs" / ("0" * 64)).touch()
    with running(data.path, *no_peers) as node:
        assert "p2pnet.storage.role" in node.loaded_lines()


def test_a_service_restriction_is_refused_without_governance(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setitem(TABLE["host policy"], "service", "p2pnet.features.deleted.policy:make")
    with pytest.raises(UsageError, match="install a complete p2pnet"):
        load_policy("0" * 32)
