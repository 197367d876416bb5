"""Interoperability of our DHT with py-libp2p's stock KadDHT, in both directions."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial

import pytest
from dht_peers import Peer, peers, until
from p2pd import KAD
from stock_kad import StockPeer, stock_peer

from p2pnet.records.keyspace import cid_of, record_key

pytestmark = pytest.mark.runs_on("trio")

KEY = record_key("/p2pnet/interop")
OTHER_KEY = record_key("/p2pnet/interop/stock")


@asynccontextmanager
async def peers_and_a_stock_one(count: int) -> AsyncIterator[tuple[list[Peer], StockPeer]]:
    """Our peers, and a stock peer with an empty routing table."""
    async with peers(count, KAD) as ours, stock_peer() as stock:
        yield ours, stock


async def test_each_finds_the_others_peers_and_providers() -> None:
    async with peers_and_a_stock_one(3) as (ours, stock):
        for peer in ours:
            await peer.join(stock.info)
        for peer in ours:
            for other in ours:
                if other is not peer:
                    assert await peer.dht.find_peer(other.peer_id) == other.info
            assert await stock.find_peer(peer.peer_id) == peer.info
        first = ours[0]
        assert await first.dht.provide(KEY) == 4
        for peer in ours:
            assert await peer.dht.providers(KEY) == [first.info]
        assert await stock.providers(cid_of(KEY)) == [first.info]
        # The stock peer's echo of our ADD_PROVIDER must not be taken for the next reply.
        assert await first.dht.providers(OTHER_KEY) == []
        assert await stock.dht.provide(cid_of(OTHER_KEY))
        for peer in ours:
            assert await until(partial(peer.dht.providers, OTHER_KEY)) == [stock.info]
            assert peer.network.offences(stock.info.peer_id) == 0
            assert peer.dht.stats()["requests_failed"] == 0


async def test_stock_peer_that_only_dials_us_can_be_found_through_us() -> None:
    async with peers_and_a_stock_one(2) as (ours, stock):
        first, second = ours
        await second.join(first.info)
        await stock.connect(first.info)
        assert await stock.find_peer(second.peer_id) == second.info
        assert await until(partial(second.dht.find_peer, stock.info.peer_id)) == stock.info


@pytest.mark.more
async def test_stock_peers_value_is_refused_without_a_penalty() -> None:
    async with peers_and_a_stock_one(1) as (ours, stock):
        (peer,) = ours
        await stock.connect(peer.info)
        stock.dht.register_validator("any", _Anything())
        for _ in range(10):
            await stock.dht.put_value("/any/key", b"value")
        assert peer.network.offences(stock.info.peer_id) == 0
        assert peer.dht.stats()["records"] == 0
        assert stock.info.peer_id in peer.network.connected()


class _Anything:
    """A py-libp2p validator that accepts every value."""

    def validate(self, key: str, value: bytes) -> None:
        pass

    def select(self, key: str, values: list[bytes]) -> int:
        return 0
