"""The view model is sent as changed parts, and is polled only while it has viewers."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import AsyncGenerator, Callable
from itertools import pairwise
from typing import Any

import pytest
from memory_wire import keypair_of

from p2pnet.client.networks import NetworkInfo
from p2pnet.dashboard.watcher import LINGER_S, VIEW_RETRY_S, Board, Watcher
from p2pnet.errors import UsageError
from p2pnet.graph.spec import load_spec
from p2pnet.v1 import common_pb2, control_pb2, gossip_pb2, orchestrator_pb2, pnode_pb2

pytestmark = pytest.mark.runs_on("virtual asyncio")


async def following(parts: AsyncGenerator[str, None], count: int) -> list[tuple[str, Any]]:
    reported = [json.loads(await anext(parts)) for _ in range(count)]
    return [(part["name"], part["value"]) for part in reported]


async def test_a_page_gets_every_part_and_then_only_changes() -> None:
    board = Board()
    board.put("members", [1])
    board.put("steps/a", [])
    board.put("steps/gone", None)
    page = board.changes()
    assert await following(page, 2) == [("members", [1]), ("steps/a", [])]

    late = asyncio.ensure_future(anext(page))
    await asyncio.sleep(1)
    board.put("members", [1])  # nothing new
    await asyncio.sleep(1)
    assert not late.done()
    for step in range(1000):  # a slow page gets only the last value
        board.put("steps/a", [step])
    board.put("members", None)
    assert json.loads(await late) == {"name": "steps/a", "value": [999]}
    assert await following(page, 1) == [("members", None)]
    await page.aclose()


async def test_streams_end_when_polling_stops() -> None:
    board = Board()
    late = asyncio.ensure_future(anext(board.changes()))
    await asyncio.sleep(1)
    board.close()
    with pytest.raises(StopAsyncIteration):
        await late


class Node:
    """A session that counts requests and never answers."""

    asked = 0

    async def ask_node(self, *args: object) -> None:
        """See `Session`."""
        self.asked += 1
        raise UsageError("the local node does not answer")

    async def networks(self) -> None:
        """See `Session`."""
        await self.ask_node()

    def control_stream(self, *args: object) -> None:
        """See `Session`."""
        raise UsageError("the local node does not answer")


async def test_the_node_is_polled_only_while_there_is_a_viewer() -> None:
    node: Any = Node()
    watch = Watcher(node)
    await asyncio.sleep(60)
    assert node.asked == 0

    page = watch.changes()
    assert await following(page, 1) == [("trouble", "the local node does not answer")]
    await asyncio.sleep(VIEW_RETRY_S * 10)
    assert node.asked >= 20  # it keeps retrying
    await page.aclose()
    await asyncio.sleep(LINGER_S + 1)
    asked = node.asked
    await asyncio.sleep(60)
    assert node.asked == asked


async def test_a_node_that_timed_out_is_soon_asked_again() -> None:
    class Busy(Node):
        async def ask_node(self, *args: object) -> None:
            await asyncio.sleep(3)
            raise UsageError(f"no answer at {asyncio.get_running_loop().time()}")

    watch = Watcher(Busy())
    page = watch.changes()
    async with asyncio.timeout(10):
        assert [name for name, _ in await following(page, 2)] == ["trouble"] * 2
    await page.aclose()
    await asyncio.sleep(LINGER_S + 1)


MEMBERS, VNODES = 200, 500


class LargeSwarm:
    """A session whose node sees many members, all of which train one network."""

    def __init__(self) -> None:
        nodes = [
            {"id": f"v{i}", "type": "Linear", "config": {"in_features": 4, "out_features": 4}}
            for i in range(VNODES - 1)
        ]
        spec = {
            "name": "deep", "inputs": {"x": {"shape": [4]}}, "nodes": nodes,
            "loss": {"id": "loss", "type": "MSELoss"}, "optimizer": {"type": "SGD", "lr": 0.1},
        }  # fmt: skip
        self.graph = load_spec(spec)
        self.hosts = [keypair_of(str(i)).peer_id for i in range(MEMBERS)]
        vnodes = self.graph.vnodes()
        locations = [
            pnode_pb2.Location(vnode=vnode, host=self.hosts[i % MEMBERS])
            for i, vnode in enumerate(vnodes)
        ]
        traffic = [
            pnode_pb2.EdgeTraffic(source=a, vnode=b, bytes_per_s=1e6)
            for pair in pairwise(vnodes)
            for a, b in (pair, pair[::-1])
        ]
        self.status_reply = orchestrator_pb2.StatusReply(
            network_id="ab" * 16, name="deep", state="training", orchestrator=self.hosts[0],
            locations=locations, traffic=traffic, graph=self.graph.to_json(),
        )  # fmt: skip
        capabilities = gossip_pb2.Capabilities(cpus=2, memory_bytes=1 << 30, vnodes=3)
        member_records = [
            gossip_pb2.MemberRecord(peer_id=peer_id, capabilities=capabilities)
            for peer_id in self.hosts
        ]
        self.members = control_pb2.MembersReply(
            members=[
                control_pb2.MemberRow(
                    state="alive",
                    member_record=common_pb2.Signed(payload=record.SerializeToString()),
                )
                for record in member_records
            ]
        )

    async def ask_node(self, request: object, *args: object) -> object:
        """See `Session`."""
        match request:
            case control_pb2.MembersRequest():
                return self.members
            case control_pb2.FiguresRequest():
                return control_pb2.FiguresReply()
        return control_pb2.InfoReply(peer_id="me")

    async def networks(self) -> list[dict[str, str]]:
        """See `Session`."""
        return [{"network_id": self.status_reply.network_id}]

    async def find(self, network_id: str) -> NetworkInfo:
        """See `Session`."""
        return NetworkInfo(network_id, "", "", (), 0, "")

    async def status(self, network: NetworkInfo) -> orchestrator_pb2.StatusReply:
        """See `Session`."""
        return self.status_reply

    async def call(self, peer_id: str, request: object, *, timeout_s: float) -> object:
        """See `Session`."""
        is_events = isinstance(request, pnode_pb2.NetworkEventsRequest)
        return pnode_pb2.NetworkEventsReply() if is_events else self.status_reply

    def control_stream(self, *args: object) -> None:
        """See `Session`."""
        raise UsageError("there are no events")


async def test_a_large_swarm_is_drawn_within_a_tenth_of_a_second(
    figure: Callable[[str], None],
) -> None:
    large: Any = LargeSwarm()
    wanted = {"members", "networks"}
    wanted |= {f"{part}/{'ab' * 16}" for part in ("graph", "network", "traffic")}
    took_s = []
    for _ in range(3):  # the first run includes imports
        watch = Watcher(large)
        page, missing, began = watch.changes(), set(wanted), time.process_time()
        while missing:
            missing.discard(json.loads(await anext(page))["name"])
        took_s.append(time.process_time() - began)
        await page.aclose()
        watch.close()
    figure(
        f"the picture of {MEMBERS} members and {VNODES} VNodes takes {min(took_s) * 1000:.0f} ms"
    )
    assert min(took_s) < 0.1
