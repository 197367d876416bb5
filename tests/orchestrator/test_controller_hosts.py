"""Which hosts are eligible for placement: health, acceptances and releases."""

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


def test_failed_host_is_excluded_for_a_while() -> None:
    health = HostHealth()
    health.exclude_temporarily("a", 10.0)
    assert not health.may_host("a", 10.0 + EXCLUSION_S - 0.1)
    assert health.may_host("a", 10.0 + EXCLUSION_S)
    health.exclude_temporarily("a", 50.0)
    health.exclude_temporarily("b", 50.0)
    health.leaves("c")
    assert health.excluded(51.0) == ("a", "b", "c")
    assert health.is_leaving("c")
    health.joined("a")
    health.joined("c")
    assert health.excluded(51.0) == ("b",)


def test_host_may_miss_one_heartbeat_but_not_two() -> None:
    health = HostHealth()
    assert not health.missed("a")
    health.answered("a")
    assert not health.missed("a")
    assert not health.missed("b")
    assert health.missed("a")
    assert not health.missed("a")  # the count restarts after a report


def test_former_hosts_are_released_until_they_confirm() -> None:
    health = HostHealth("a")
    health.joined("b")
    health.lost(["a", "b", "d"], ["b"])
    assert health.to_release() == ["a"]  # b is still a host, and d is not alive
    assert health.to_release() == []  # the release is in progress
    health.released("a", confirmed=False)
    health.joined("d")
    assert health.to_release() == ["a", "d"]
    health.released("a", confirmed=True)
    health.lost([], ["d"])
    health.released("d", confirmed=False)
    assert health.to_release() == []


def test_hosts_that_cannot_reach_each_other_are_separated() -> None:
    health = HostHealth()
    health.blame("a", "b", 0.0)
    assert health.excluded(0.0) == ()  # one report may be transient
    health.blame("a", "b", 1.0)
    assert health.excluded(1.0) == ("a",)
    health.blame("a", "b", 2.0)  # the reporter is at fault
    assert health.excluded(2.0) == ("a", "b")
    health.forget_blames()
    later = 2.0 + EXCLUSION_S
    health.blame("a", "b", later)
    assert health.excluded(later) == ()


def test_exclusion_grows_with_repeated_failures() -> None:
    health = HostHealth()
    now = 0.0
    for times in range(12):
        health.exclude_temporarily("a", now)
        health.exclude_temporarily("a", now)  # two reports of one failure
        length_s = min(EXCLUSION_S * 2**times, EXCLUSION_MAX_S)
        assert not health.may_host("a", now + length_s - 0.1)
        now += length_s
        assert health.may_host("a", now)
    health.answered("a")
    health.exclude_temporarily("a", now)
    assert health.may_host("a", now + EXCLUSION_S)


def test_vnodes_are_grouped_by_host() -> None:
    hosts = by_host({"b": ("2",), "a": ("1",), "c": ("1",)})
    assert hosts == {"1": ("a", "c"), "2": ("b",)}
    assert list(hosts) == ["1", "2"]


def signed_by(name: str, **changes: Any) -> Callable[[str], list[common_pb2.Signed]]:
    def make(host: str) -> list[common_pb2.Signed]:
        fields: dict[str, Any] = {
            "network_id": NETWORK,
            "vnode": "fc1",
            "host": host,
            "term": 1,
        } | changes
        payload = records_pb2.Allocation(**fields).SerializeToString()
        return [keypair_of(name).sign(ACCEPTANCE, payload)]

    return make


FORGERIES: dict[str, Callable[[str], list[common_pb2.Signed]]] = {
    "nothing": lambda host: [],
    "by somebody else": signed_by("c"),
    "unsigned": lambda host: [common_pb2.Signed(payload=b"", public_key=bytes(32))],
    "another VNode": signed_by("b", vnode="act"),
    "another network": signed_by("b", network_id="f" * 32),
    "another epoch": signed_by("b", term=9),
    "another host": signed_by("b", host="12D3KooW"),
    "no allocation": lambda host: [keypair_of("b").sign(ACCEPTANCE, b"\xff\xff\xff")],
    "twice": lambda host: signed_by("b")(host) * 2,
}


@pytest.mark.parametrize("forgery", FORGERIES)
def test_acceptance_of_a_different_allocation_is_rejected(forgery: str) -> None:
    b = keypair_of("b").peer_id
    check_accepted(NETWORK, 1, b, signed_by("b")(b), {"fc1": (b,)})
    with pytest.raises(RemoteError):
        check_accepted(NETWORK, 1, b, FORGERIES[forgery](b), {"fc1": (b,)})


@pytest.mark.parametrize("forgery", FORGERIES)
@pytest.mark.more
async def test_placement_avoids_a_host_with_a_forged_acceptance(
    tmp_path: Path, forgery: str
) -> None:
    async with MemorySwarm(tmp_path, "abcd") as swarm:
        real = swarm["b"].methods["PNode/Allocate"]

        async def run(requests: Any, caller: Any, write: Any) -> bytes:
            acceptances = FORGERIES[forgery](swarm["b"].peer_id)
            return pnode_pb2.AllocateReply(acceptances=acceptances).SerializeToString()

        swarm["b"].methods["PNode/Allocate"] = type(real)(run, True, real.timeout_s)
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        assert (await train(session, network, 3)).digest == plain(3)[0]
        locations = (await session.status(network)).locations
        assert swarm["b"].peer_id not in [location.host for location in locations]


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


async def test_non_hosting_dead_and_silent_peers_get_no_vnodes(
    tmp_path: Path,
) -> None:
    async with MemorySwarm(tmp_path, "abc") as swarm:
        client = swarm.add("client", hosting=False).peer_id
        b, c = swarm["b"].peer_id, swarm["c"].peer_id
        planned = await plan(swarm)
        assert planned.replicas is not None
        assert {*planned.replicas.values()} == {(swarm["a"].peer_id,), (b,), (c,)}
        assert client in [member.peer_id for member in planned.members]  # it may be a log replica
        swarm.freeze(b)
        planned = await plan(swarm, probe=(b, c))
        assert planned.absent == (b,)
        assert planned.replicas is not None
        assert (b,) not in planned.replicas.values()
        planned = await plan(swarm, exclude=(c,), hosts_min=2)
        assert planned.replicas is not None
        assert (c,) not in planned.replicas.values()
        swarm.kill(c)
        await asyncio.sleep(10)
        planned = await plan(swarm)
        assert c not in [member.peer_id for member in planned.members]


async def test_lack_of_memory_is_reported_instead_of_raised(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "") as swarm:
        swarm.add("a", memory_limit_bytes=1)
        planned = await plan(swarm)
        assert planned.replicas is None
        assert "the swarm is too small" in planned.reason


async def test_probed_memory_overrides_member_records(tmp_path: Path) -> None:
    """Member records may predate a host's latest allocation or release."""
    async with MemorySwarm(tmp_path, "ab") as swarm:
        full = swarm.add("c", memory_limit_bytes=1, advertised_bytes=1 << 34).peer_id
        empty = swarm.add("d").peer_id
        swarm["d"].advertised_used_bytes = 1 << 34
        planned = await plan(swarm)
        assert planned.replicas is not None
        assert (full,) in planned.replicas.values()
        assert (empty,) not in planned.replicas.values()
        planned = await plan(swarm, probe=(full, empty))
        assert planned.replicas is not None
        assert (full,) not in planned.replicas.values()
        assert (empty,) in planned.replicas.values()
