"""An in-memory swarm whose nodes feed detached jobs, and a small random dataset."""

from __future__ import annotations

import asyncio
from typing import Any, Self

import numpy as np
from memory_client import MemorySession
from memory_swarm import MemorySwarm, Node
from memory_wire import keypair_of
from small_network import submit

from p2pnet import AsyncNetwork
from p2pnet.log.jobs import DONE, FAILED, STOPPED
from p2pnet.training.job_feeder import Feeding

SAMPLES, EPOCHS, BATCH = 50, 2, 8
STEPS = 14
SEED = 3


def data(features: int = 6) -> tuple[Any, Any]:
    rng = np.random.default_rng(1)
    return rng.standard_normal((SAMPLES, features)).astype(np.float32), rng.integers(0, 3, SAMPLES)


class User:
    """A minimal client for `AsyncNetwork`."""

    def __init__(self, swarm: MemorySwarm, name: str = "owner") -> None:
        self.session = MemorySession(swarm, name)
        self._name = name

    def owner(self) -> Any:
        return keypair_of(self._name)


class FedSwarm(MemorySwarm):
    """Each node feeds the jobs of the networks that it orchestrates."""

    async def __aenter__(self) -> Self:
        await super().__aenter__()
        for node in self.nodes.values():
            node.loop.enter(self._feed, node)
        return self

    def _feed(self, node: Node) -> None:
        feeding = Feeding(lambda: MemorySession(self, node.name), node.keypair)
        node.orchestrator.feeds(lambda found: node.begin(feeding.feed_only(found)))


async def submitted(swarm: MemorySwarm, **changes: Any) -> AsyncNetwork:
    user = User(swarm)
    info = await submit(user.session, swarm["a"].peer_id, **changes)
    return AsyncNetwork(user, info)


async def ended(network: AsyncNetwork) -> dict[str, Any]:
    while True:
        job = await network.job()
        assert job is not None
        if job["state"] in (DONE, STOPPED, FAILED):
            return job
        await asyncio.sleep(0.5)
