"""A swarm of processes on this machine, for the demo, tests and notebooks."""

from __future__ import annotations

import os
import shutil
import tempfile
import time
from pathlib import Path
from typing import Any, Self

from p2pnet.api.blocking import Client
from p2pnet.client.node_process import P2PNET, NodeProcess
from p2pnet.errors import LocalError

READY_TIMEOUT_S = 30.0
MEMBERS_TIMEOUT_S = 30.0
STOP_TIMEOUT_S = 5.0


class LocalNode(NodeProcess):
    """One node process of a `LocalSwarm`."""

    def __init__(self, number: int, command: list[str], directory: Path) -> None:
        self.number = number
        environment = {k: v for k, v in os.environ.items() if k != "P2PNET_BOOTSTRAP"}
        with (directory / f"node{number}.log").open("a") as log:
            super().__init__(command, directory / f"node{number}", log, environment)


class LocalSwarm:
    """Nodes that listen on loopback. They and their files are removed when the context ends."""

    prefix = "p2pnet-testing-"  # of the temporary directory
    options: tuple[str, ...] = ()  # extra arguments for `p2pnet join`

    def __enter__(self) -> Self:
        self.directory = Path(tempfile.mkdtemp(prefix=self.prefix))
        self.nodes: list[LocalNode] = []
        return self

    def __exit__(self, *error: object) -> None:
        try:
            self.stop()
        finally:
            shutil.rmtree(self.directory, ignore_errors=True)

    def command(self, number: int) -> list[str]:
        """Returns the command that starts node `number`."""
        return [*P2PNET, "join", "--listen", "/ip4/127.0.0.1/tcp/0"]

    def is_ready(self, row: dict[str, Any]) -> bool:
        """Whether a row of `Client.members` shows a node that has finished its benchmark."""
        return bool(row["capabilities"]["matmul_gflops"] > 0)

    def start_all(self, count: int) -> None:
        """Starts `count` nodes and waits until they run."""
        first = self.start(None)
        self.wait_ready(first)
        bootstrap = self.directory / "bootstrap_peers.txt"
        bootstrap.write_text(f"{first.link}  # node 0\n")
        for node in [self.start(bootstrap) for _ in range(count - 1)]:
            self.wait_ready(node)

    def wait_for_members(self, client: Client) -> list[dict[str, Any]]:
        """Waits until the client sees all nodes ready, and returns their `Client.members` rows."""
        deadline = time.monotonic() + MEMBERS_TIMEOUT_S
        while True:
            alive = [row for row in client.members() if row["state"] == "alive"]
            if len(alive) == len(self.nodes) and all(map(self.is_ready, alive)):
                return alive
            if time.monotonic() > deadline:
                raise LocalError(
                    f"only {len(alive)} of {len(self.nodes)} nodes are ready after "
                    f"{MEMBERS_TIMEOUT_S:g} s"
                )
            time.sleep(0.1)

    def start(self, bootstrap: Path | None, *arguments: str) -> LocalNode:
        """Starts a node without waiting for it; see `wait_ready`."""
        number = len(self.nodes)
        command = [*self.command(number), *self.options, *arguments]
        command += ["--device", "cpu"]  # the demo's reference run in plain torch uses the CPU too
        command += ["--dedicated"]  # work even if the machine is busy or on battery
        command += ["--bootstrap", str(bootstrap)] if bootstrap is not None else []
        self.nodes.append(LocalNode(number, command, self.directory))
        return self.nodes[number]

    def restart(self, node: LocalNode, command: list[str]) -> LocalNode:
        """Replaces a stopped node by a `join` command on its data directory, without waiting."""
        node.close(STOP_TIMEOUT_S)
        self.nodes[node.number] = LocalNode(node.number, command, self.directory)
        return self.nodes[node.number]

    def wait_ready(self, node: LocalNode) -> None:
        """Waits for a node's first line of output; raises LocalError if it does not start."""
        if not node.wait_ready(READY_TIMEOUT_S):
            raise LocalError(f"node {node.number} did not start:\n{self.log_of(node)}")

    def log_of(self, node: LocalNode) -> str:
        """Returns the last lines of a node's log."""
        text = (self.directory / f"node{node.number}.log").read_text("utf-8", "replace")
        return "\n".join(text.splitlines()[-10:])

    def logs(self) -> str:
        """Returns the last lines of every node's log."""
        return "\n".join(
            f"--- node {node.number} ({'alive' if node.alive else 'gone'})\n{self.log_of(node)}"
            for node in self.nodes
        )

    def by_peer(self, peer_id: str) -> LocalNode:
        return next(node for node in self.nodes if node.peer_id == peer_id)

    def kill(self, node: LocalNode) -> None:
        """Kills a node without warning."""
        node.process.kill()
        node.process.wait()

    def stop(self, timeout_s: float = STOP_TIMEOUT_S) -> None:
        """Stops all nodes that are still running, and kills those that take too long."""
        for node in self.nodes:
            node.ask_to_stop()
        deadline = time.monotonic() + timeout_s
        for node in self.nodes:
            node.close(max(0.0, deadline - time.monotonic()))
