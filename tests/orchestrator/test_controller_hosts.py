"""Whom a network may be placed on: who is well, who has agreed, who is still to be told."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from memory_client import MemorySession
from memory_swarm import MemorySwarm
from memory_wire import keypair_of
from small_network import plain, small_graph, submit, train

from p2pnet.base.keys import ACCEPTANCE
from p2pnet.errors import RemoteError
from p2pnet.orchestrator.allocation import check_accepted
from p2pnet.orchestrator.controller_events import MakePlan, Planned, Purpose
from p2pnet.orchestrator.controller_shell import PlannerShell
from p2pnet.orchestrator.controller_state import by_host
from p2pnet.orchestrator.host_health import EXCLUSION_MAX_S, EXCLUSION_S, HostHealth
from p2pnet.v1 import common_pb2, pnode_pb2, records_pb2

pytestmark = pytest.mark.runs_on("virtual asyncio")

NETWORK = "0" * 32


def test_who_failed_us_is_left_alone_for_a_while() -> None:
    book = HostHealth()
    book.exclude_temporarily("a", 10.0)
    assert not book.may_host("a", 10.0 + EXCLUSION_S - 0.1)
    assert book.may_host("a", 10.0 + EXCLUSION_S)
    book.exclude_temporarily("a", 50.0)
    book.exclude_temporarily("b", 50.0)
    book.leaves("c")
    assert book.excluded(51.0) == ("a", "b", "c")
    assert book.is_leaving("c")
    book.joined("a")
    book.joined("c")
    assert book.excluded(51.0) == ("b",)


def test_one_heartbeat_may_be_lost_and_not_two() -> None:
    book = HostHealth()
    assert not book.missed("a")
    book.answered("a")
    assert not book.missed("a")
    assert not book.missed("b")
    assert book.missed("a")
    assert not book.missed("a")  # it was told of, and counts anew


def test_former_hosts_are_told_until_they_have_heard() -> None:
    book = HostHealth("a")
    book.joined("b")
    book.lost(["a", "b", "d"], ["b"])
    assert book.to_release() == ["a"]  # b is placed on still, d is not there
    assert book.to_release() == []  # it is being told
    book.released("a", confirmed=False)
    book.joined("d")
    assert book.to_release() == ["a", "d"]
    book.released("a", confirmed=True)
    book.lost([], ["d"])
    book.released("d", confirmed=False)
    assert book.to_release() == []


def test_two_that_cannot_reach_each_other_are_no_neighbours_for_long() -> None:
    book = HostHealth()
    book.blame("a", "b", 0.0)
    assert book.excluded(0.0) == ()  # it may have been a moment's trouble
    book.blame("a", "b", 1.0)
    assert book.excluded(1.0) == ("a",)
    book.blame("a", "b", 2.0)  # and the fault is on the other side
    assert book.excluded(2.0) == ("a", "b")
    book.forget_blames()
    later = 2.0 + EXCLUSION_S
    book.blame("a", "b", later)
    assert book.excluded(later) == ()


def test_who_fails_again_and_again_is_left_alone_for_longer() -> None:
    book = HostHealth()
    now = 0.0
    for times in range(12):
        book.exclude_temporarily("a", now)
        book.exclude_temporarily("a", now)  # seen from two sides, it is one failure
        length_s = min(EXCLUSION_S * 2**times, EXCLUSION_MAX_S)
        assert not book.may_host("a", now + length_s - 0.1)
        now += length_s
        assert book.may_host("a", now)
    book.answered("a")
    book.exclude_temporarily("a", now)
    assert book.may_host("a", now + EXCLUSION_S)


def test_the_vnodes_of_each_host() -> None:
    hosts = by_host({"b": ("2",), "a": ("1",), "c": ("1",)})
    assert hosts == {"1": ("a", "c"), "2": ("b",)}
    assert list(hosts) == ["1", "2"]


def signed_by(name: str, **changes: Any) -> Callable[[str], list[common_pb2.Signed]]:
    def make(host: str) -> list[common_pb2.Signed]:
        fields: dict[str, Any] = {
            "network_id": NETWORK,
            "vnode": "fc1",
            "host": host,
            "epoch": 1,
        } | changes
        payload = records_pb2.Allocation(**fields).SerializeToString()
        return [keypair_of(name).sign(ACCEPTANCE, payload)]

    return make


LIES: dict[str, Callable[[str], list[common_pb2.Signed]]] = {
    "nothing": lambda host: [],
    "by somebody else": signed_by("c"),
    "unsigned": lambda host: [common_pb2.Signed(payload=b"", public_key=bytes(32))],
    "another VNode": signed_by("b", vnode="act"),
    "another network": signed_by("b", network_id="f" * 32),
    "another epoch": signed_by("b", epoch=9),
    "another host": signed_by("b", host="12D3KooW"),
    "no allocation": lambda host: [keypair_of("b").sign(ACCEPTANCE, b"\xff\xff\xff")],
    "twice": lambda host: signed_by("b")(host) * 2,
}


@pytest.mark.parametrize("lie", LIES)
def test_a_host_that_signs_something_else_is_not_taken_at_its_word(lie: str) -> None:
    b = keypair_of("b").peer_id
    check_accepted(NETWORK, 1, b, signed_by("b")(b), {"fc1": (b,)})
    with pytest.raises(RemoteError):
        check_accepted(NETWORK, 1, b, LIES[lie](b), {"fc1": (b,)})


@pytest.mark.parametrize("lie", LIES)
async def test_a_network_goes_around_a_host_that_lies(tmp_path: Path, lie: str) -> None:
    async with MemorySwarm(tmp_path, "abcd") as swarm:
        real = swarm["b"].methods["PNode/Allocate"]

        async def run(requests: Any, caller: Any, write: Any) -> bytes:
            acceptances = LIES[lie](swarm["b"].peer_id)
            return pnode_pb2.AllocateReply(acceptances=acceptances).SerializeToString()

        swarm["b"].methods["PNode/Allocate"] = type(real)(run, True, real.timeout_s)
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        assert (await train(session, network, 3)).digest == plain(3)[0]
        locations = (await session.status(network)).locations
        assert swarm["b"].peer_id not in [it.host for it in locations]


async def plan(
    swarm: MemorySwarm,
    *,
    probe: tuple[str, ...] = (),
    exclude: tuple[str, ...] = (),
    hosts_min: int = 3,
) -> Planned:
    planner = PlannerShell(
        swarm["a"], small_graph(), NETWORK, records_pb2.Limits(hosts_min=hosts_min)
    )
    return await planner.plan(MakePlan(Purpose.PLACE, {}, exclude, probe))


async def test_who_hosts_nothing_is_gone_or_does_not_answer_is_not_placed_on(
    tmp_path: Path,
) -> None:
    async with MemorySwarm(tmp_path, "abc") as swarm:
        client = swarm.add("client", hosting=False).peer_id
        b, c = swarm["b"].peer_id, swarm["c"].peer_id
        planned = await plan(swarm)
        assert planned.copies is not None
        assert {*planned.copies.values()} == {(swarm["a"].peer_id,), (b,), (c,)}
        assert client in [it.peer_id for it in planned.members]  # it may keep the log
        swarm.freeze(b)
        planned = await plan(swarm, probe=(b, c))
        assert planned.absent == (b,)
        assert planned.copies is not None
        assert (b,) not in planned.copies.values()
        planned = await plan(swarm, exclude=(c,), hosts_min=2)
        assert planned.copies is not None
        assert (c,) not in planned.copies.values()
        swarm.kill(c)
        await asyncio.sleep(10)
        planned = await plan(swarm)
        assert c not in [it.peer_id for it in planned.members]


async def test_a_swarm_without_room_is_said_and_not_raised(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "") as swarm:
        swarm.add("a", lent_bytes=1)
        planned = await plan(swarm)
        assert planned.copies is None
        assert "the swarm is too small" in planned.reason


async def test_what_hosts_say_when_asked_counts_more_than_their_adverts(tmp_path: Path) -> None:
    """These may be from before a host got VNodes, or gave them up."""
    async with MemorySwarm(tmp_path, "ab") as swarm:
        full = swarm.add("c", lent_bytes=1, says_bytes=1 << 34).peer_id
        empty = swarm.add("d").peer_id
        swarm["d"].says_used_bytes = 1 << 34
        planned = await plan(swarm)
        assert planned.copies is not None
        assert (full,) in planned.copies.values()
        assert (empty,) not in planned.copies.values()
        planned = await plan(swarm, probe=(full, empty))
        assert planned.copies is not None
        assert (full,) not in planned.copies.values()
        assert (empty,) in planned.copies.values()
