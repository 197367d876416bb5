"""After its clock is corrected, a node's new records are accepted, but old ones stay rejected."""

from __future__ import annotations

import random
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import pytest
import trio
from memory_network import MemoryFabric

from p2pnet.base.keys import KeyPair, sha256
from p2pnet.dht.dht_shell import Dht
from p2pnet.dht.snapshot import StoreSnapshot
from p2pnet.errors import UnreachableError
from p2pnet.records.datasets import sign_dataset
from p2pnet.records.keyspace import dataset_key
from p2pnet.records.record import (
    DATASET,
    REPLAY_MS,
    make_record,
    next_sequence,
)
from p2pnet.records.sequence_numbers import after_refusal
from p2pnet.records.validators import open_record
from p2pnet.v1 import common_pb2, records_pb2

pytestmark = pytest.mark.runs_on("virtual trio")

WALL_MS = 1_798_000_000_000
HOUR_MS = 3600_000
NODES = [KeyPair.from_seed(bytes([n]) * 32) for n in range(1, 5)]
ME = NODES[0]
TTL_S = 120
_ABOUT = records_pb2.Dataset(
    name="mine",
    samples=4,
    shard_samples=4,
    shards=[sha256(b"x")],
    size_bytes=1,
    columns=[records_pb2.Column(dtype="float32", shape=(2,)), records_pb2.Column(dtype="int64")],
    created_at_ms=WALL_MS,
)
DATA = sign_dataset(ME, _ABOUT)
KEY = dataset_key(DATA.dataset_id)


def right_ms() -> int:
    """The correct wall-clock time."""
    return WALL_MS + round(trio.current_time() * 1000)


def maker(wall_ms: Callable[[], int]) -> Callable[[], common_pb2.Signed]:
    """Creates records like a dataset holder that has just started."""
    last = 0

    def make() -> common_pb2.Signed:
        nonlocal last
        last = next_sequence(last, wall_ms())
        return make_record(
            ME, KEY, DATASET, term=1, sequence=last, ttl_s=TTL_S, issued_at_ms=wall_ms(),
            body=DATA.signed.SerializeToString(deterministic=True),
        )  # fmt: skip

    return make


class World:
    """Three nodes with correct clocks, and one that restarts."""

    def __init__(self, nursery: trio.Nursery) -> None:
        self.nursery = nursery
        self.fabric = MemoryFabric()
        self.others: list[Dht] = []

    async def start(self, n: int, ahead_ms: int = 0, held: StoreSnapshot | None = None) -> Dht:
        """Starts node n with a clock that is ahead, and the store from its last run."""
        where = f"/ip4/127.0.0.1/tcp/{4000 + n}"
        network = self.fabric.network(NODES[n], where)
        dht = Dht(
            network, open_record, rng=random.Random(n), keypair=NODES[n], now=trio.current_time,
            wall_ms=lambda: right_ms() + ahead_ms,
        )  # fmt: skip
        if held is not None:
            dht.restore(held)
        await self.nursery.start(dht.run)
        for m, other in enumerate(self.others, 1):
            await network.connect(NODES[m].peer_id, [f"/ip4/127.0.0.1/tcp/{4000 + m}"], timeout_s=1)
            await dht.meet(NODES[m].peer_id)
            await other.meet(NODES[n].peer_id, [where])
        return dht


@asynccontextmanager
async def a_world(others: int = 3) -> AsyncIterator[World]:
    """A world in which the other nodes are running."""
    async with trio.open_nursery() as nursery:
        world = World(nursery)
        for n in range(1, others + 1):
            world.others.append(await world.start(n))
        yield world
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("minutes", [5, 119], ids="ahead-{}-min".format)
@pytest.mark.parametrize("pause_s", [1, 600], ids=["held", "expired"])
@pytest.mark.more
async def test_peers_accept_its_records_within_seconds(minutes: int, pause_s: float) -> None:
    async with a_world() as world:
        ahead_ms = minutes * 60_000
        before = await world.start(0, ahead_ms)
        make = maker(lambda: right_ms() + ahead_ms)
        assert await before.publish(KEY, make) == 4
        of_the_future = make()
        world.fabric.kill(ME.peer_id)
        before.stop_renewing(KEY)
        await trio.sleep(pause_s)

        now = await world.start(0)  # with an empty store
        try:
            await now.publish(KEY, maker(right_ms))
        except UnreachableError:
            pass  # the put is retried
        await trio.sleep(10)
        for other in world.others:
            (found,) = await other.get(KEY)
            assert abs(found.issued_at_ms - right_ms()) <= TTL_S * 1000
        with pytest.raises(UnreachableError):  # old records are still refused
            await world.others[0].put(of_the_future)
        await trio.sleep(10 * TTL_S)  # renewals keep working
        assert await world.others[0].get(KEY)


@pytest.mark.parametrize("hours", [1, 24, 24 * 365], ids="ahead-{}-h".format)
async def test_single_node_accepts_its_own_record_immediately(hours: int) -> None:
    async with a_world(0) as world:
        before = await world.start(0, hours * HOUR_MS)
        await before.publish(KEY, maker(lambda: right_ms() + hours * HOUR_MS))
        before.stop_renewing(KEY)
        await trio.sleep(2 * TTL_S)
        now = await world.start(0, held=before.held())
        assert await now.publish(KEY, maker(right_ms)) == 1
        assert len(await now.get(KEY)) == 1


def test_sequence_numbers_soon_overtake_any_clock_after_refusals() -> None:
    tried = [WALL_MS]
    while tried[-1] < WALL_MS + 365 * 24 * HOUR_MS:
        tried.append(after_refusal(tried[-1], WALL_MS))
    assert tried[1] == WALL_MS + REPLAY_MS
    assert len(tried) <= 15
    for _ in range(1000):  # while holders refuse it for another reason
        tried.append(after_refusal(tried[-1], WALL_MS))
    assert tried == sorted(set(tried))
    assert tried[-1] < WALL_MS + 101 * 365 * 24 * HOUR_MS
