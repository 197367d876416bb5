"""Swarms of real nodes on this machine, for tests and notebooks.

import p2pnet.testing
with p2pnet.testing.Swarm(3) as client:
    client.submit("digits").train("digits:train")
"""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path

from p2pnet.api.blocking import Client
from p2pnet.errors import UsageError
from p2pnet.testing.local_swarm import LocalSwarm

__all__ = ["Swarm"]

NODES_MAX = 32


class Swarm:
    """An isolated swarm of `nodes` local processes. Entering the context returns a client.

    The processes and their files are removed when the block or the program ends.
    """

    def __init__(self, nodes: int = 3) -> None:
        if not 1 <= nodes <= NODES_MAX:
            raise UsageError(f"a swarm for tests has 1 to {NODES_MAX} nodes, not {nodes}")
        self._count = nodes
        self._stack = ExitStack()
        self._swarm: LocalSwarm | None = None

    def __enter__(self) -> Client:
        with ExitStack() as stack:
            swarm = self._swarm = stack.enter_context(LocalSwarm())
            swarm.start_all(self._count)
            client = stack.enter_context(Client(data_dir=self.data_dirs[-1]))
            swarm.wait_for_members(client)
            self._stack = stack.pop_all()
        return client

    def __exit__(self, *error: object) -> None:
        self._stack.close()

    @property
    def data_dirs(self) -> list[Path]:
        """The nodes' data directories, as for `--data-dir`. The client uses the last."""
        return [] if self._swarm is None else [node.data_dir for node in self._swarm.nodes]

    def kill(self, number: int) -> None:
        """Kills node `number` (counted from 0) with SIGKILL, like a power failure."""
        if self._swarm is None or not 0 <= number < self._count - 1:
            raise UsageError(f"there is no node {number} to kill: the last one is the client's own")
        self._swarm.kill(self._swarm.nodes[number])
