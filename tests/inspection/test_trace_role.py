"""Collecting a network's events from all members: paging, silent peers and faulty peers."""

from __future__ import annotations

import asyncio
import itertools
import json
from collections.abc import AsyncIterator, Callable
from types import SimpleNamespace
from typing import Any

import pytest
from memory_wire import keypair_of

from p2pnet.base import clock
from p2pnet.base.clock import Causality
from p2pnet.base.hlc import Timestamp
from p2pnet.errors import MalformedError, UnreachableError
from p2pnet.hops.peers import Peers
from p2pnet.inspection import trace_role
from p2pnet.inspection.node_events import parse_event
from p2pnet.inspection.timeline import timeline_of
from p2pnet.inspection.trace_role import PAGE_EVENTS_MAX, TraceRole
from p2pnet.net.rpc.methods import Caller
from p2pnet.node.event_bus import EventBus
from p2pnet.v1 import control_pb2, pnode_pb2

pytestmark = pytest.mark.runs_on("asyncio")

ID, OTHER = "ab" * 16, "cd" * 16


class World:
    """Nodes by name, of which the first collects. `dead` names the members that have failed."""

    def __init__(self, names: str, dead: str = "") -> None:
        ticks = itertools.count(clock.wall_ms())  # strictly increasing timestamps
        self.buses = {name: EventBus(causality=Causality(ticks.__next__)) for name in names}
        self.dead = dead
        self.asked: list[tuple[str, str]] = []
        self.answers: dict[str, Callable[[pnode_pb2.NetworkEventsRequest], Any]] = {}
        self.tracing = {name: self._role(name) for name in names}

    def _role(self, name: str) -> TraceRole:
        swarm = SimpleNamespace(keypair=keypair_of(name), members=self._members, call=self._call)
        node: Any = SimpleNamespace(events=self.buses[name])
        networks = SimpleNamespace(may_read=lambda network_id, caller: asyncio.sleep(0, True))
        storage = SimpleNamespace(blobs=SimpleNamespace(networks=networks))
        roles: Any = SimpleNamespace(find=lambda kind: swarm if kind is Peers else storage)
        return TraceRole(node, roles)

    def _members(self) -> list[Any]:
        return [
            SimpleNamespace(peer_id=peer(name), alive=name not in self.dead)
            for name in sorted(self.buses)
        ]

    async def _call(
        self, peer_id: str, request: pnode_pb2.NetworkEventsRequest, *, timeout_s: float
    ) -> pnode_pb2.NetworkEventsReply:
        name = next(name for name in self.buses if peer(name) == peer_id)
        assert name not in self.dead
        self.asked.append((name, request.since))
        if name in self.answers:
            return self.answers[name](request)
        return pnode_pb2.NetworkEventsReply.FromString(await self.serve(name, request))

    async def serve(self, name: str, request: pnode_pb2.NetworkEventsRequest) -> bytes:
        async def requests() -> AsyncIterator[bytes]:
            yield request.SerializeToString()

        async def write(reply: bytes) -> None:
            raise AssertionError

        method = self.tracing[name].services()["PNode"]["Events"]
        reply = await method.run(requests(), Caller("anybody", 5.0), write)
        assert reply is not None
        return reply

    def emit(self, name: str, event: str, network_id: str = ID, **fields: Any) -> None:
        self.buses[name].emit(event, network_id=network_id, **fields)

    async def gather(self, network_id: str = ID) -> control_pb2.TraceReply:
        async with asyncio.timeout(10):
            return await next(iter(self.tracing.values())).gather(network_id)


def peer(name: str) -> str:
    return keypair_of(name).peer_id


def events_of(reply: control_pb2.TraceReply) -> list[tuple[str, str]]:
    timeline = timeline_of(parse_event(line) for line in reply.json)
    names = {peer(name): name for name in "abcdefgh"}
    return [(names[event.node], event.event) for event in timeline.events]


def silent(reply: control_pb2.TraceReply) -> list[str]:
    return sorted(name for name in "abcdefgh" if peer(name) in reply.silent)


async def test_all_members_events_are_merged() -> None:
    world = World("abc")
    world.emit("b", "claimed", epoch=1)
    world.emit("c", "allocated", epoch=1)
    world.emit("a", "decided", step=1)
    world.emit("c", "allocated", network_id=OTHER, epoch=1)
    reply = await world.gather()
    assert sorted(events_of(reply)) == [("a", "decided"), ("b", "claimed"), ("c", "allocated")]
    assert list(reply.silent) == []
    timeline = timeline_of(parse_event(line) for line in reply.json)
    assert sorted(timeline.ahead_ms) == sorted([peer("b"), peer("c")])
    assert all(abs(ahead) < 1000 for ahead in timeline.ahead_ms.values())


async def test_peers_get_events_without_local_paths() -> None:
    world = World("ab")
    world.emit("b", "cut_dropped", reason="cannot write /home/ann/blob: full")
    assert "cannot write <path>: full" in "".join((await world.gather()).json)


async def test_many_events_arrive_in_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(trace_role, "PAGE_BYTES_MAX", 5000)
    world = World("ab")
    for step in range(200):
        world.emit("b", "decided", step=step)
    reply = await world.gather()
    steps = [
        parse_event(line).fields["step"]
        for line in reply.json
        if parse_event(line).event == "decided"
    ]
    assert steps == list(range(200))
    assert len(world.asked) > 3
    assert world.asked == sorted(world.asked)


async def test_the_page_size_is_limited() -> None:
    world = World("ab")
    for step in range(PAGE_EVENTS_MAX + 1):
        world.emit("b", "decided", step=step)

    async def ask(limit: int) -> pnode_pb2.NetworkEventsReply:
        request = pnode_pb2.NetworkEventsRequest(network_id=ID, limit=limit)
        return pnode_pb2.NetworkEventsReply.FromString(await world.serve("b", request))

    page = await ask(10**6)
    assert (len(page.json), page.more) == (PAGE_EVENTS_MAX + 1, True)  # plus the clock reading
    page = await ask(3)
    assert (len(page.json), page.more) == (4, True)
    assert json.loads(page.json[-1])["event"] == "clock_read"


@pytest.mark.parametrize("since", ["yesterday", "x" * 5000])
async def test_an_invalid_request_is_refused(since: str) -> None:
    world = World("a")
    request = pnode_pb2.NetworkEventsRequest(network_id=ID, since=since)
    with pytest.raises(MalformedError):
        await world.serve("a", request)
    with pytest.raises(MalformedError):
        await world.serve("a", pnode_pb2.NetworkEventsRequest())


def line(wall_ms: int, event: str = "placed", **fields: Any) -> str:
    at = str(Timestamp(wall_ms, 0))
    return json.dumps({"event": event, "at": at, "wall_ms": wall_ms, "network_id": ID, **fields})


CLOCK = line(9, "clock_read")


def replying(*lines: str, more: bool = False) -> Callable[[Any], pnode_pb2.NetworkEventsReply]:
    return lambda request: pnode_pb2.NetworkEventsReply(json=lines, more=more)


def raises(request: Any) -> Any:
    raise UnreachableError("no answer")


WRONG = {
    "no answer": raises,
    "no event": replying("[]", CLOCK),
    "no clock": replying(line(1)),
    "nothing": replying(),
    "out of order": replying(line(2), line(1), CLOCK),
    "the same twice": replying(line(1), line(1), CLOCK),
    "for ever": replying(line(1), CLOCK, more=True),
    "too much": replying(*(line(n, text="x" * 30_000) for n in range(1, 1200)), CLOCK),
}


@pytest.mark.parametrize("wrong", WRONG)
async def test_a_faulty_or_silent_peer_is_reported_and_affects_no_other(wrong: str) -> None:
    world = World("abc")
    world.emit("a", "claimed", epoch=1)
    world.emit("c", "allocated", epoch=1)
    world.answers["b"] = WRONG[wrong]
    reply = await world.gather()
    assert silent(reply) == ["b"]
    honest = [each for each in events_of(reply) if each[0] != "b"]
    assert sorted(honest) == [("a", "claimed"), ("c", "allocated")]
    assert sum(name == "b" for name, _ in world.asked) <= 2


async def test_an_event_is_attributed_to_its_sender() -> None:
    world = World("abc")
    world.answers["b"] = replying(line(1, node=peer("c")), CLOCK)
    assert events_of(await world.gather()) == [("b", "placed")]


async def test_dead_members_that_took_part_are_reported_with_their_failure() -> None:
    world = World("abcd", dead="cd")
    world.buses["a"].emit("member_came", peer=peer("c"))
    world.emit("b", "placed", placement={"fc1": peer("c"), "fc2": peer("b")})
    world.buses["a"].emit("member_failed", peer=peer("c"))
    world.buses["a"].emit("member_failed", peer=peer("d"))
    reply = await world.gather()
    assert silent(reply) == ["c"]
    assert events_of(reply) == [("b", "placed"), ("a", "member_failed")]


async def test_an_unknown_network_has_no_events() -> None:
    world = World("ab")
    world.buses["a"].emit("member_came", peer=peer("b"))
    reply = await world.gather()
    assert (list(reply.json), list(reply.silent)) == ([], [])


async def test_concurrent_requests_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(trace_role, "ASKED_AT_ONCE", 2)
    world = World("abcdefgh")
    in_flight = [0, 0]
    call = world._call

    async def counted(*args: Any, **kwargs: Any) -> Any:
        in_flight[0] += 1
        in_flight[1] = max(in_flight)
        await asyncio.sleep(0)
        try:
            return await call(*args, **kwargs)
        finally:
            in_flight[0] -= 1

    world.tracing["a"]._swarm.call = counted  # type: ignore[method-assign]
    for name in "abcdefgh":
        world.emit(name, "allocated")
    assert len(events_of(await world.gather())) == 8
    assert in_flight[1] == 2
