"""Users of an in-memory swarm who have a node, and a key `owner` of their own."""

from __future__ import annotations

from pathlib import Path

from job_swarm import FedSwarm
from memory_client import MemorySession
from memory_swarm import MemorySwarm
from memory_wire import keypair_of

from p2pnet import AsyncClient
from p2pnet.records.policy import PUBLIC_SWARM


def public_swarm(directory: Path, nodes: str) -> FedSwarm:
    """A swarm whose nodes were started with `--public`."""
    swarm = FedSwarm(directory, nodes)
    swarm.adopt(PUBLIC_SWARM)  # type: ignore[arg-type]
    return swarm


def user_of(swarm: MemorySwarm, node: str) -> AsyncClient:
    """An open client. Like a real one, it connects with a temporary key, and proves two more."""
    client, program = (
        AsyncClient(data_dir=swarm.directory / f"user of {node}"),
        f"program of {node}",
    )
    session = client._session = MemorySession(swarm, program)
    session._me = swarm[node].peer_id
    swarm.also[keypair_of(program).peer_id] = client.owner().peer_id, swarm[node].peer_id
    return client
