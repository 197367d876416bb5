"""Nodes that hold signed lists, and are all switched off for days."""

from __future__ import annotations

import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import trio
import trio.testing
from memory_network import MemoryFabric

from p2pnet.base.keys import KeyPair
from p2pnet.node.list_store_shell import NodeDht

START_MS = 1_800_000_000_000
DAY_S = 24 * 3600.0
NODES = [KeyPair.from_seed(bytes([n]) * 32) for n in range(1, 5)]


class FullShutdown:
    """Nodes that are all switched off together, and switched on again days later."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.away_s = 0.0

    def wall_ms(self) -> int:
        """The current virtual time."""
        return START_MS + round((trio.current_time() + self.away_s) * 1000)

    @asynccontextmanager
    async def on(self, *numbers: int) -> AsyncIterator[list[NodeDht]]:
        """Runs these nodes; afterwards all are off for three days."""
        fabric = MemoryFabric()
        dhts = []
        async with trio.open_nursery() as nursery:
            for n in numbers:
                network = fabric.network(NODES[n], f"/ip4/127.0.0.1/tcp/{4000 + n}")
                dht = NodeDht(
                    network, rng=random.Random(n), keypair=NODES[n],
                    directory=self.directory / str(n), now=trio.current_time, wall_ms=self.wall_ms,
                )  # fmt: skip
                if dhts:
                    first = (NODES[numbers[0]].peer_id, [f"/ip4/127.0.0.1/tcp/{4000 + numbers[0]}"])
                    await network.connect(*first, timeout_s=1)
                    dht.seen(*first)
                await nursery.start(dht.run)
                dhts.append(dht)
            yield dhts
            nursery.cancel_scope.cancel()
        self.away_s += 3 * DAY_S
