"""Our DHT peers on real sockets, for tests that mix them with stock libp2p peers."""

from __future__ import annotations

import random
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from typing import TypeVar

import trio
from dht_samples import WALL_MS

from p2pnet.base.keys import KeyPair
from p2pnet.dht.dht_shell import Dht
from p2pnet.net.libp2p import Libp2pNetwork, open_network
from p2pnet.net.network import PeerInfo
from p2pnet.records.validators import open_record

T = TypeVar("T")
LOOPBACK = "/ip4/127.0.0.1/tcp/0"
DEADLINE_S = 40.0
_POLL_S = 0.05


@dataclass(frozen=True)
class Peer:
    """One of our peers."""

    keypair: KeyPair
    network: Libp2pNetwork
    dht: Dht

    @property
    def peer_id(self) -> str:
        return self.keypair.peer_id

    @property
    def info(self) -> PeerInfo:
        """Its peer id and addresses."""
        return PeerInfo(self.peer_id, self.network.addrs())

    async def join(self, peer: PeerInfo) -> None:
        """Connects to a bootstrap peer."""
        await self.network.connect(peer.peer_id, peer.addrs, timeout_s=10)
        await self.dht.meet(peer.peer_id, peer.addrs)


@asynccontextmanager
async def peers(count: int, protocol: str) -> AsyncIterator[list[Peer]]:
    """Running peers with empty routing tables."""
    with trio.fail_after(DEADLINE_S):
        async with AsyncExitStack() as stack:
            keypairs = [KeyPair.from_seed(bytes([n]) * 32) for n in range(1, count + 1)]
            networks = [
                await stack.enter_async_context(open_network(keypair, listen=[LOOPBACK]))
                for keypair in keypairs
            ]
            nursery = await stack.enter_async_context(trio.open_nursery())
            started: list[Peer] = []
            for n, (keypair, network) in enumerate(zip(keypairs, networks, strict=True)):
                dht = Dht(
                    network,
                    open_record,
                    rng=random.Random(n),
                    protocol=protocol,
                    wall_ms=lambda: WALL_MS,
                )
                await nursery.start(dht.run)
                started.append(Peer(keypair, network, dht))
            yield started
            nursery.cancel_scope.cancel()


async def until(condition: Callable[[], Awaitable[T]]) -> T:
    """Polls `condition` until it is true, for state in another program; returns its value."""
    while not (value := await condition()):  # noqa: ASYNC110  # the other program sends no notification
        await trio.sleep(_POLL_S)  # the deadline is that of `peers`
    return value
