"""The state that all operations on one network share."""

from __future__ import annotations

from pathlib import Path
from typing import Protocol

from p2pnet.base.keys import KeyPair
from p2pnet.client.connection import with_timeout
from p2pnet.client.networks import belongs_to
from p2pnet.client.release_checks import graph_of
from p2pnet.client.session import NetworkInfo, Session
from p2pnet.errors import UnreachableError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.records.manifest import community_of
from p2pnet.v1 import orchestrator_pb2


class Connected(Protocol):
    """What a network needs from its client. `AsyncClient` implements it."""

    @property
    def session(self) -> Session:
        """The connection to the swarm."""

    def owner(self) -> KeyPair:
        """The user's key."""


class NetworkHandle:
    """A network's record and cached graph, and the client through which it is reached."""

    def __init__(self, client: Connected, info: NetworkInfo) -> None:
        self.client = client
        self.info = info
        self._graph: CompiledGraph | None = None

    @property
    def name(self) -> str:
        """The name that the network was submitted with."""
        return self.info.name

    @property
    def session(self) -> Session:
        """The client's connection to the swarm."""
        return self.client.session

    @property
    def runs(self) -> Path | None:
        """The directory with the records of unfinished training runs, if the client has one."""
        return getattr(self.client, "runs", None)

    def owner(self) -> KeyPair:
        return self.client.owner()

    async def status(self) -> orchestrator_pb2.StatusReply:
        return await with_timeout(self.session.status(self.info))

    async def follow_move(self) -> bool:
        """Switches to the network's successor if the trusted nodes have changed; returns whether.

        Raises:
            UnreachableError: they have changed, but there is no successor yet.
        """
        manifest = self.info.manifest
        if manifest is None or not community_of(manifest):
            return False
        policy = await self.session.policy()
        if not belongs_to(policy, self.info) or not (why := policy.why_ended(manifest)):
            return False
        successor = await self.session.look_up(self.name)
        if successor is None or self.info.network_id not in successor.lineage[1:]:
            raise UnreachableError(why)
        self.info = successor
        return True

    async def graph(self) -> CompiledGraph:
        if self._graph is None:
            self._graph = await with_timeout(graph_of(self.session, self.info))
        return self._graph
