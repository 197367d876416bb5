"""One p2pnet peer with only its transport and DHT, configured as in a node."""

from __future__ import annotations

import random
import sys
from collections.abc import Awaitable, Callable, Sequence
from functools import lru_cache

import trio

from benchmarks.peers import control
from p2pnet.base import clock, keys
from p2pnet.base.keys import KeyPair
from p2pnet.dht.dht_shell import Dht
from p2pnet.net.libp2p import open_network
from p2pnet.records.keyspace import name_key
from p2pnet.records.manifest import network_id_of
from p2pnet.records.record import NETWORK, OpenRecord, make_record
from p2pnet.records.validators import open_record
from p2pnet.v1 import common_pb2, records_pb2

TIMEOUT_S = 30.0
_AUTHOR = KeyPair.from_seed(keys.sha256(b"benchmark"))


class Peer(control.Peer):
    def __init__(self, dht: Dht) -> None:
        self._dht = dht
        self._records: dict[int, common_pb2.Signed] = {}

    async def prepare(self, number: int) -> None:
        self._records[number] = _record(number)  # signing is not the DHT's work

    async def meet(self, addrs: Sequence[str]) -> None:
        for addr in addrs:
            where, _, peer_id = addr.partition("/p2p/")
            await self._dht.meet(peer_id, [where])

    async def known(self) -> int:
        return int(self._dht.stats()["peers"] or 0)

    async def holds(self, number: int) -> bool:
        held = self._dht._core.local.store.keys()  # there is no public accessor
        return _key(number) in held

    async def put(self, number: int) -> bool:
        return await self._dht.put(self._records[number], TIMEOUT_S) > 0

    async def get(self, number: int) -> bool:
        return _is_right(number, await self._dht.get(_key(number), TIMEOUT_S))

    async def get_any(self, number: int) -> bool:
        return _is_right(number, await self._dht.get(_key(number), TIMEOUT_S, quorum=1))

    async def put_all(self, numbers: Sequence[int]) -> int:
        return await _concurrently(self.put, numbers)

    async def get_all(self, numbers: Sequence[int]) -> int:
        return await _concurrently(self.get, numbers)


async def _concurrently(operate: Callable[[int], Awaitable[bool]], numbers: Sequence[int]) -> int:
    """Runs an operation for all keys at once, as a node would; returns how many succeeded."""
    results: list[bool] = []

    async def one(number: int) -> None:
        results.append(await operate(number))

    async with trio.open_nursery() as nursery:
        for number in numbers:
            nursery.start_soon(one, number)
    return sum(results)


def _name(number: int) -> str:
    return f"bench-{number}"


def _key(number: int) -> bytes:
    return name_key(_name(number))


@lru_cache(maxsize=4096)
def _body(number: int) -> bytes:
    """A network record like an orchestrator's, including the owner's manifest."""
    manifest = records_pb2.Manifest(
        owner=_AUTHOR.public_key,
        name=_name(number),
        spec_digest=bytes(32),
        any_orchestrator=True,
    )
    grant = _AUTHOR.sign(keys.MANIFEST, manifest.SerializeToString(deterministic=True))
    body = records_pb2.NetworkRecord(
        network_id=network_id_of(grant),
        name=_name(number),
        manifest=grant,
        term=1,
        orchestrator=_AUTHOR.peer_id,
        vnodes=["fc1", "act1"],
        state_url="peers:",
    )
    return body.SerializeToString(deterministic=True)


def _record(number: int) -> common_pb2.Signed:
    return make_record(
        _AUTHOR,
        _key(number),
        NETWORK,
        term=1,
        sequence=clock.wall_ms(),
        ttl_s=3600,
        issued_at_ms=clock.wall_ms(),
        body=_body(number),
    )


def _is_right(number: int, records: list[OpenRecord]) -> bool:
    return [record.body for record in records] == [_body(number)]


async def main(listen: str) -> None:
    """Runs a peer on the address `listen` until stdin closes."""
    keypair = KeyPair.from_seed(random.randbytes(32))
    async with open_network(keypair, listen=[listen]) as network, trio.open_nursery() as nursery:
        dht = Dht(network, open_record, rng=random.Random(keypair.peer_id))
        await nursery.start(dht.run)
        control.write_reply(addrs=[f"{addr}/p2p/{network.peer_id}" for addr in network.addrs()])
        peer = Peer(dht)
        while command := await trio.to_thread.run_sync(control.listen, abandon_on_cancel=True):
            control.write_reply(**await peer.execute(command))
        nursery.cancel_scope.cancel()


if __name__ == "__main__":
    trio.run(main, sys.argv[1])
