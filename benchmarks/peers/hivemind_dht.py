"""One hivemind peer: a DHTNode and its p2pd. It must not import p2pnet's networking.

It uses DHTNode directly, which is faster than hivemind.DHT's forked process. Caches are off, so
that each get is a lookup.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Sequence

import control
from hivemind.dht import DHTNode
from hivemind.dht.routing import DHTID
from hivemind.utils import get_dht_time

LIFE_S = 3600


class Peer(control.Peer):
    def __init__(self, listen: str) -> None:
        self._listen = listen
        self._node: DHTNode

    async def start(self, addrs: Sequence[str]) -> list[str]:
        """A DHTNode can only join a swarm at start-up."""
        self._node = await DHTNode.create(
            initial_peers=list(addrs) or None,
            host_maddrs=[self._listen],
            num_replicas=control.REPLICAS,
            cache_locally=False,
            cache_on_store=False,
            cache_nearest=0,
            auto_nat=False,
            nat_port_map=False,
            use_relay=False,
        )
        return [str(addr) for addr in await self._node.get_visible_maddrs()]

    async def known(self) -> int:
        return len(self._node.protocol.routing_table.peer_id_to_uid)

    async def holds(self, number: int) -> bool:
        return self._node.protocol.storage.get(DHTID.generate(source=_key(number))) is not None

    async def put(self, number: int) -> bool:
        return bool(
            await self._node.store(_key(number), control.value(number), get_dht_time() + LIFE_S)
        )

    async def get(self, number: int) -> bool:
        # Reads the newest of all replicas, like a quorum read; `get_any` takes the first.
        found = await self._node.get(_key(number), latest=True)
        return found is not None and found.value == control.value(number)

    async def get_any(self, number: int) -> bool:
        found = await self._node.get(_key(number))
        return found is not None and found.value == control.value(number)

    async def put_all(self, numbers: Sequence[int]) -> int:
        stored = await self._node.store_many(
            [_key(n) for n in numbers],
            [control.value(n) for n in numbers],
            get_dht_time() + LIFE_S,
        )
        return sum(map(bool, stored.values()))

    async def get_all(self, numbers: Sequence[int]) -> int:
        found = await self._node.get_many(
            [_key(n) for n in numbers], sufficient_expiration_time=float("inf")
        )
        return sum(
            found[_key(n)] is not None and found[_key(n)].value == control.value(n) for n in numbers
        )

    async def stop(self) -> None:
        """Also stops p2pd."""
        await self._node.shutdown()


def _key(number: int) -> str:
    return f"bench-{number}"


async def main(listen: str, *addrs: str) -> None:
    """Runs a peer on the address `listen` until stdin closes."""
    peer = Peer(listen)
    control.write_reply(addrs=await peer.start(addrs))
    loop = asyncio.get_running_loop()
    try:
        while command := await loop.run_in_executor(None, control.listen):
            control.write_reply(**await peer.execute(command))
    finally:
        await peer.stop()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
