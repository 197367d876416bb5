"""A client of an in-memory swarm: the real session, with a fake local node."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from memory_swarm import MemorySwarm, Records
from memory_wire import keypair_of

from p2pnet import AsyncClient
from p2pnet.hops.peers import MemberView
from p2pnet.records.policy import SWARM_POLICY, Policy
from p2pnet.testing.nodes.session import NodeSession
from p2pnet.v1 import common_pb2


class MemorySession(NodeSession):
    """The client's session over in-memory calls instead of sockets."""

    def __init__(self, world: MemorySwarm, name: str = "client") -> None:
        me = keypair_of(name).peer_id
        self._world = world
        super().__init__(world.dialer(name), Records(world, me), me)

    def joined(self) -> Policy:
        return self._world.community or SWARM_POLICY

    def views(self) -> Sequence[MemberView]:
        return self._world.members()

    def record_of(self, peer_id: str) -> common_pb2.Signed | None:
        node = self._world.nodes.get(peer_id)
        return None if node is None else node.member_record()

    async def read_log(self, network_id: str) -> Sequence[common_pb2.Signed]:
        return (await self._world.log_of(network_id)).entries


class InMemory(AsyncClient):
    """A client of a swarm in memory."""

    def __init__(self, swarm: MemorySwarm, path: Path) -> None:
        super().__init__(data_dir=path / "client")
        self._swarm = swarm

    async def open(self) -> None:
        self._session = MemorySession(self._swarm)
        me, also = keypair_of("client").peer_id, self._swarm.also
        also[me] = (*also.get(me, ()), self.owner().peer_id)  # a real session proves this key too

    async def close(self) -> None:
        self._session = None
