"""The hundreds of DHT records of a real model are renewed in turn, and withdrawn completely."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest
from memory_wire import keypair_of
from small_network import small_graph

from p2pnet.base.tasks import cancel_all
from p2pnet.orchestrator.controller_shell import Publisher
from p2pnet.v1.common_pb2 import Signed
from p2pnet.v1.records_pb2 import Allocation, Manifest, Record

pytestmark = pytest.mark.runs_on("virtual asyncio")

VNODES = 240


class SlowDht:
    keypair = keypair_of("a")

    def __init__(self) -> None:
        self.now = asyncio.get_running_loop().time
        self.ttls: dict[bytes, int] = {}

    async def keep_record(self, key: bytes, make: Any) -> int:
        self.ttls[key] = Record.FromString(make().payload).ttl_s
        return 1

    async def drop_record(self, key: bytes) -> None:
        await asyncio.sleep(1)
        del self.ttls[key]


async def published(dht: Any) -> Publisher:
    state: Any = SimpleNamespace(
        network_id="0" * 32, graph=small_graph(), manifest=Signed(), parsed_manifest=Manifest()
    )
    accepted = [
        Signed(payload=Allocation(vnode=f"v{n}").SerializeToString()) for n in range(VNODES)
    ]
    effect: Any = SimpleNamespace(term=1, log_replicas=(), acceptances=accepted)
    publisher = Publisher(dht, state)
    await publisher.publish(effect)
    assert len(dht.ttls) > VNODES
    return publisher


async def test_a_controller_that_is_stopped_while_it_withdraws_leaves_no_record() -> None:
    publisher = await published(dht := SlowDht())
    closing = asyncio.ensure_future(publisher.close())
    await asyncio.sleep(0.5)
    await cancel_all([closing])
    await publisher.close()
    assert not dht.ttls


async def test_few_records_are_due_at_the_same_time() -> None:
    await published(dht := SlowDht())
    ttls = list(dht.ttls.values())
    assert max(map(ttls.count, ttls)) < VNODES / 10
