"""A swarm with only log replicas, in virtual time: enough for a replicated log."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from directory_disk import DirectoryDisk
from memory_wire import PendingCall, Wire

from p2pnet.errors import UnreachableError
from p2pnet.testing.nodes.pnode import LogNode


class ReplicaSwarm(Wire):
    """Nodes by name. Use it with `async with`, in a test that runs in virtual time."""

    def __init__(self, directory: Path, names: str) -> None:
        super().__init__()
        self.directory = directory
        self._by_name = {name: self._node(name) for name in names}
        self.nodes = {node.peer_id: node for node in self._by_name.values()}

    def _node(self, name: str) -> LogNode:
        node = LogNode(self.machine(name), disk=DirectoryDisk(self.directory / name))
        node.dialer = self.dialer(name)
        return node

    def __getitem__(self, name: str) -> LogNode:
        return self._by_name[name]

    def ids(self, names: str) -> list[str]:
        """Their peer ids, sorted."""
        return sorted(self[name].peer_id for name in names)

    def is_seen(self, peer_id: str) -> bool:
        return self.nodes[peer_id].machine.alive

    def lose(self, method: str, source: str = "") -> Callable[[], None]:
        """Drops all replies to a method; returns a function that stops dropping them."""

        def hook(letter: PendingCall) -> None:
            if letter.method == method and source in ("", letter.source):
                raise UnreachableError("lost")

        self.after.append(hook)
        return lambda: self.after.remove(hook)
