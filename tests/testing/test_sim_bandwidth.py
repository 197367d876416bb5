"""Simulated links have a rate, which streams share, and which relays pay for too."""

from __future__ import annotations

import random
from collections.abc import Iterator

import pytest

from p2pnet.base.keys import sha256
from p2pnet.storage.blob_service import BlobService
from p2pnet.testing.environment.links import Links
from p2pnet.testing.environment.machine import Nat
from p2pnet.testing.environment.world import World
from p2pnet.testing.nodes.disk import Disk
from p2pnet.testing.nodes.pnode import Process
from p2pnet.testing.nodes.rpc import clocks_of, scaled_blobs
from p2pnet.v1 import vnode_pb2

BLOB = random.Random(0).randbytes(100_000)  # stands for 100 MB
MB = 1e6


class Holder(Process):
    def __init__(self, world: World, up: float = 100 * MB, down: float = 100 * MB) -> None:
        super().__init__(world.machine())
        self.machine.limit_bandwidth(up, down)
        self.done_at: float | None = None
        self.boot()

    def _boot(self) -> None:
        self.store = Disk(self.machine.disk).blobs()
        self._serve(BlobService(self.store, self))

    def get(self, source: Holder) -> None:
        async def download() -> None:
            assert await self.get_blob(source.peer_id, sha256(BLOB), timeout_s=300) == BLOB
            self.done_at = self.now()

        source.store.put(BLOB, sha256(BLOB).hex())
        self.begin(download())


@pytest.fixture
def world() -> Iterator[World]:
    world = World(links=Links(near_s=0.001, far_s=0.001))
    with clocks_of(world), scaled_blobs(world, 1000):
        yield world


def test_streams_share_an_uplink_and_a_slow_receiver_leaves_its_share(world: World) -> None:
    source, slow = Holder(world, up=5 * MB), Holder(world, down=1 * MB)
    receivers = [Holder(world), Holder(world), slow]
    for receiver in receivers:
        receiver.get(source)
    world.run_for(200)
    assert [each.done_at for each in receivers] == pytest.approx([50, 50, 100], rel=0.1)


def test_a_sender_waits_for_its_link(world: World) -> None:
    source, receiver = Holder(world, up=0.5 * MB), Holder(world)
    receiver.get(source)
    world.run_for(300)
    assert receiver.done_at == pytest.approx(200, rel=0.02)  # in two calls: a Get ends in 150 s
    assert source.machine.uplink is not None
    assert source.machine.uplink.carried_bytes == pytest.approx(100 * MB, rel=0.01)


def test_a_relay_pays_for_what_it_carries(world: World) -> None:
    source, receiver, relay = Holder(world), Holder(world), Holder(world, up=2 * MB)
    source.machine.nat = receiver.machine.nat = Nat(hole_punching=False)
    world.wire.join(receiver.machine, source.machine, source.machine.addr, relay.machine)
    receiver.get(source)
    world.run_for(100)
    assert receiver.done_at == pytest.approx(50, rel=0.02)


def test_other_messages_are_not_scaled(world: World) -> None:
    caller, callee = Holder(world, up=1000), Holder(world)

    async def call() -> None:
        request = vnode_pb2.RetainRequest(network_id="0" * 32, digests=[bytes(2000)])
        await caller.call(callee.peer_id, request, timeout_s=10)
        caller.done_at = caller.now()

    caller.begin(call())
    world.run_for(10)
    assert caller.done_at == pytest.approx(2, rel=0.05)
