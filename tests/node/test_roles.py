"""Real nodes that contribute no memory: they stay small, and load their roles on demand."""

from __future__ import annotations

import asyncio
import json
import os
import pty
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest
import trio

from p2pnet import Client
from p2pnet.base.datadir import DataDir
from p2pnet.errors import CancelledByUs
from p2pnet.node import roles as roles_module
from p2pnet.node.context import NodeContext
from p2pnet.node.node_config import NodeConfig
from p2pnet.node.roles import Role, Roles
from p2pnet.v1 import control_pb2

HEAVY = ("torch", "numpy", "aiohttp")
# Runs `p2pnet`. For each line of input, prints the modules that are loaded.
PROGRAM = """
import json, os, signal, sys, threading
from p2pnet.cli import main

def report():
    for _ in sys.stdin:
        print(json.dumps({"event": "loaded", "modules": list(sys.modules)}), flush=True)
    os.kill(os.getpid(), signal.SIGTERM)

threading.Thread(target=report, daemon=True).start()
main()
"""


class Node:
    def __init__(self, process: subprocess.Popen[str]) -> None:
        self._process = process
        self.ready = self._next("ready")

    def loaded_modules(self) -> list[str]:
        print(file=self._process.stdin, flush=True)
        return list(self._next("loaded")["modules"])

    def _next(self, event: str) -> dict[str, Any]:
        assert self._process.stdout is not None
        return next(row for row in map(json.loads, self._process.stdout) if row["event"] == event)


def join_command(data_dir: Path, *flags: str) -> list[str]:
    return [
        sys.executable, "-c", PROGRAM, "join", "--memory", "0", "--dedicated", "--no-lan",
        "--no-port-mapping", "--listen", "/ip4/127.0.0.1/tcp/0", "--data-dir", str(data_dir),
        *flags,
    ]  # fmt: skip


@contextmanager
def running(data_dir: Path, *flags: str) -> Iterator[Node]:
    command = join_command(data_dir, "--json", *flags)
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
        running(tmp_path / "b", "--bootstrap", first.ready["link"], "--name", "attic") as node,
        Client(data_dir=tmp_path / "b") as client,
    ):
        assert sorted(row["name"] for row in client.members()) == ["", "attic"]
        for idle in (first, node):
            modules = idle.loaded_modules()
            assert set(modules).isdisjoint(HEAVY)

        assert client.networks() == []  # lists the logs of every member
        assert "p2pnet.log.role" in first.loaded_modules()
        drained = client.run(client.session.ask_node(control_pb2.DrainRequest()))
        assert json.loads(drained.json)["left"] == 0


@pytest.mark.more
def test_an_idle_node_stays_small_with_status_rows_in_a_terminal(
    tmp_path: Path, no_peers: tuple[str, str]
) -> None:
    master, slave = pty.openpty()
    # The first terminal that a new session opens becomes its controlling terminal.
    in_terminal = ["sh", "-c", 'exec "$@" 3<"$0" >"$0"', os.ttyname(slave)]
    env = {**os.environ, "TERM": "xterm", "CI": ""}
    command = [*in_terminal, *join_command(tmp_path / "a", *no_peers)]
    with (
        open(master, encoding="utf-8") as screen,
        subprocess.Popen(command, stdin=subprocess.PIPE, env=env, start_new_session=True) as node,
    ):

        def next_line_with(text: str) -> str:
            return next(line for line in screen if text in line)

        try:
            next_line_with("This machine is PNode")
        finally:
            os.close(slave)  # so that reading fails if the node dies
        bootstrap = next_line_with("p2pnet://").split()[-1]
        next_line_with("no other peers yet")
        with running(tmp_path / "b", "--bootstrap", bootstrap, "--name", "attic"):
            next_line_with("1 other: attic")
            assert "attic" in next_line_with("has joined")
        assert node.stdin is not None
        node.stdin.write(b"\n")
        node.stdin.flush()
        report = next_line_with('"loaded"')
        node.stdin.close()
        next_line_with("Left.")
    assert set(json.loads(report[report.index("{") :])["modules"]).isdisjoint(HEAVY)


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
        assert "p2pnet.storage.role" in node.loaded_modules()


class Wiring(dict[str, type[Role]]):
    """Replaces the slot of roles with two that record their life cycle.

    Importing the second waits for `proceed`, and then raises `error` if that is set.
    """

    def __init__(self) -> None:
        self.calls: list[str] = []
        self.importing, self.proceed = threading.Event(), threading.Event()
        self.error: Exception | None = None
        calls = self.calls

        class Recording(Role):
            def __init__(self, node: NodeContext, roles: Roles) -> None:
                calls.append("created")

            def start(self) -> None:
                calls.append("started")

        super().__init__(first=Recording, second=Recording)

    def __getitem__(self, name: str) -> type[Role]:
        if name == "second":
            self.importing.set()
            assert self.proceed.wait(60)
            if self.error is not None:
                raise self.error
        return super().__getitem__(name)


BOTH_STARTED_ONCE = ["created", "created", "started", "started"]


@pytest.fixture
def wiring(monkeypatch: pytest.MonkeyPatch) -> Wiring:
    monkeypatch.setattr(roles_module, "ROLES", wiring := Wiring())
    return wiring


@pytest.fixture
def idle_node(tmp_path: Path) -> NodeContext:
    record = SimpleNamespace(capabilities=SimpleNamespace(memory_bytes=0))
    node = SimpleNamespace(
        config=NodeConfig(tmp_path), directory=tmp_path, record=record, stop=trio.Event()
    )
    return cast(NodeContext, node)


def test_roles_appear_together_and_start_once(wiring: Wiring, idle_node: NodeContext) -> None:
    async def main() -> None:
        roles = Roles(idle_node, lambda services: None)
        cancelled, *callers = (asyncio.create_task(roles.load_runtime()) for _ in range(3))
        await asyncio.to_thread(wiring.importing.wait)
        await roles.start()
        cancelled.cancel()
        assert list(roles) == []
        wiring.proceed.set()
        await asyncio.gather(*callers)

    asyncio.run(main())
    assert wiring.calls == BOTH_STARTED_ONCE


@pytest.mark.parametrize("how", ["closed", "leaving"])
def test_no_role_is_created_if_the_node_stops_while_loading(
    wiring: Wiring, idle_node: NodeContext, how: str
) -> None:
    async def main() -> None:
        roles = Roles(idle_node, lambda services: None)
        await roles.start()
        loading = asyncio.create_task(roles.load_runtime())
        await asyncio.to_thread(wiring.importing.wait)
        if how == "closed":
            await roles.close()
        else:
            idle_node.stop.set()
        wiring.proceed.set()
        for call in (loading, roles.load_runtime()):
            with pytest.raises(CancelledByUs):
                await call

    asyncio.run(main())
    assert wiring.calls == []


def test_a_failed_import_creates_no_role_and_is_retried(
    wiring: Wiring, idle_node: NodeContext
) -> None:
    async def main() -> None:
        roles = Roles(idle_node, lambda services: None)
        await roles.start()
        wiring.error = ImportError("a library is being upgraded")
        wiring.proceed.set()
        with pytest.raises(ImportError):
            await roles.load_runtime()
        assert (list(roles), roles.has_runtime) == ([], False)
        wiring.error = None
        await roles.load_runtime()

    asyncio.run(main())
    assert wiring.calls == BOTH_STARTED_ONCE
