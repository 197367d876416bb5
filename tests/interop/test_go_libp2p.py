"""Interoperability of our DHT with a real Go libp2p daemon, in both directions."""

from __future__ import annotations

import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial

import pytest
import trio
from dht_peers import DEADLINE_S, LOOPBACK, Peer, peers, until
from dht_samples import VNODE_KEY, allocation_record
from p2pd import KAD, Daemon, GoError

from p2pnet.base.keys import KeyPair
from p2pnet.dht.dht_shell import Dht
from p2pnet.net.libp2p import Libp2pNetwork, open_network
from p2pnet.net.network import PeerInfo
from p2pnet.net.streams import StreamReader, propose
from p2pnet.records.keyspace import record_key
from p2pnet.records.validators import open_record

pytestmark = pytest.mark.runs_on("trio")

CID_V1_RAW = b"\x01\x55"
KEY = record_key("/p2pnet/interop")
in_thread = trio.to_thread.run_sync


def where(go: Daemon) -> PeerInfo:
    """A daemon's `PeerInfo`."""
    return PeerInfo(go.peer_id, (go.addr,))


@asynccontextmanager
async def our_peers(count: int, bootstrap: Daemon | None) -> AsyncIterator[list[Peer]]:
    """Our peers, which know only a daemon."""
    async with peers(count, KAD) as ours:
        if bootstrap is not None:
            for peer in ours:
                await peer.join(where(bootstrap))
        yield ours


async def test_each_finds_the_others_peers(go: Daemon, second_go: Daemon) -> None:
    async with our_peers(3, go) as ours:
        await in_thread(second_go.connect, where(go))
        for peer in ours:
            for other in ours:
                if other is not peer:
                    assert await peer.dht.find_peer(other.peer_id) == other.info
            found = await until(partial(peer.dht.find_peer, second_go.peer_id))
            assert found == where(second_go)
            for daemon in (go, second_go):
                ask = partial(in_thread, daemon.find_peer, peer.peer_id)
                assert await until(ask) == peer.info
            assert peer.network.offences(go.peer_id) == 0


async def test_each_finds_the_others_providers(go: Daemon, second_go: Daemon) -> None:
    async with our_peers(2, go) as ours:
        await in_thread(second_go.connect, where(go))
        first, second = ours
        assert await first.dht.provide(KEY) >= 3
        for daemon in (go, second_go):
            found = await in_thread(daemon.providers, CID_V1_RAW + KEY, 9)
            assert found == [first.info]
        assert await second.dht.providers(KEY) == [first.info]

        other = record_key("/p2pnet/interop/go")
        await in_thread(second_go.provide, CID_V1_RAW + other)
        for peer in ours:
            # Go sends the announcements in the background, after reporting success.
            assert await until(partial(peer.dht.providers, other)) == [where(second_go)]


async def test_a_go_peer_takes_us_into_its_routing_table(go: Daemon) -> None:
    async with our_peers(3, go) as ours:
        expected = sorted(peer.peer_id for peer in ours)

        async def taken_in() -> bool:
            try:
                return sorted(await in_thread(go.closest, KEY)) == expected
            except GoError:  # its table is empty
                return False

        await until(taken_in)


async def test_go_peer_that_took_us_for_a_client_is_updated_by_identify_push(
    go: Daemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    keypair = KeyPair.from_seed(b"9" * 32)
    asked = trio.Event()
    identify = Libp2pNetwork._identify_us

    async def noted(network: Libp2pNetwork, stream: StreamReader, peer_id: str) -> None:
        await identify(network, stream, peer_id)
        asked.set()

    monkeypatch.setattr(Libp2pNetwork, "_identify_us", noted)

    async def taken_in() -> bool:
        try:
            return await in_thread(go.closest, KEY) == [keypair.peer_id]
        except GoError:
            return False

    with trio.fail_after(DEADLINE_S):
        async with (
            open_network(keypair, listen=[LOOPBACK]) as network,
            trio.open_nursery() as nursery,
        ):
            await network.connect(go.peer_id, (go.addr,), timeout_s=10)
            await asked.wait()  # it runs identify only once, and we serve nothing yet
            await nursery.start(Dht(network, open_record, rng=random.Random(1), protocol=KAD).run)
            await until(taken_in)
            nursery.cancel_scope.cancel()


async def test_go_peer_that_only_dials_us_can_be_found_through_us(go: Daemon) -> None:
    async with our_peers(2, None) as ours:
        first, second = ours
        await second.join(first.info)
        await in_thread(go.connect, first.info)
        assert await until(partial(second.dht.find_peer, go.peer_id)) == where(go)
        assert go.peer_id in second.network.connected(), "it was reached where it listens"


async def test_only_our_peers_store_records(go: Daemon) -> None:
    async with our_peers(3, go) as ours:

        async def know_each_other() -> bool:
            for peer in ours:
                await peer.dht.find_peer(ours[0].peer_id)
            return all(peer.dht.stats()["holders"] == 2 for peer in ours)

        await until(know_each_other)
        record = allocation_record()
        assert await ours[0].dht.put(record) == 3
        for peer in ours:
            (found,) = await peer.dht.get(VNODE_KEY)
            assert found.signed == record


async def test_bulk_data_passes_through_gos_flow_control_both_ways(go: Daemon) -> None:
    """Sends three yamux windows each way, which would stall without timely window updates."""
    sent = bytes(range(256)) * 3 * 1024

    async with our_peers(1, go) as ours:
        connection = ours[0].network._connections.best(go.peer_id)
        assert connection is not None
        stream = await propose(await connection.muxed.open_stream(), "/ipfs/ping/1.0.0")
        got = bytearray()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(stream.stream.write, sent)
            while len(got) < len(sent):
                piece = await stream.exactly(32)  # Go echoes in pieces of this size
                assert piece is not None
                got += piece
        assert got == sent
        await stream.stream.reset()
