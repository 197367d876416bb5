"""A gateway finds the named networks, or all that members host."""

from __future__ import annotations

import logging
from dataclasses import dataclass, field
from typing import Any, cast

import pytest

from p2pnet.client.session import NetworkInfo, Session
from p2pnet.errors import NotFoundError, UnreachableError
from p2pnet.hivemind.experts.discovery_shell import VNODES_MAX, NetworkFinder
from p2pnet.records.policy import PUBLIC_SWARM, SWARM_POLICY, Policy
from p2pnet.v1 import pnode_pb2

pytestmark = pytest.mark.runs_on("asyncio")


def info(network_id: str, name: str, vnodes: int = 1) -> NetworkInfo:
    return NetworkInfo(network_id, name, "orchestrator", ("fc",) * vnodes, 1, "")


@dataclass
class FakeSession:
    """A fake session: networks by name or id, and the network ids that each member hosts."""

    networks: dict[str, NetworkInfo]
    hosts: dict[str, list[str]] = field(default_factory=dict)
    asked: list[str] = field(default_factory=list)
    swarm: Policy = PUBLIC_SWARM

    async def policy(self) -> Policy:
        return self.swarm

    async def hosting(self) -> list[str]:
        return list(self.hosts)

    async def call(self, peer_id: str, *_: Any, **__: Any) -> pnode_pb2.DescribeReply:
        if not self.hosts[peer_id]:
            raise UnreachableError("gone")
        rows = [pnode_pb2.HostedVNode(network_id=one, vnode="fc") for one in self.hosts[peer_id]]
        return pnode_pb2.DescribeReply(vnodes=rows)

    async def find(self, name: str) -> NetworkInfo:
        self.asked.append(name)
        if name not in self.networks:
            raise NotFoundError(f"there is no network {name!r}")
        return self.networks[name]


async def look(finder: NetworkFinder) -> list[str]:
    return [one.network_id for one in await finder.find()]


async def test_all_that_members_host_are_found_and_looked_up_once() -> None:
    here = FakeSession(
        {"1": info("1", "one"), "2": info("2", "two")},
        {"A": ["2", "1"], "B": ["1", "3"], "C": []},
    )
    finder = NetworkFinder(cast(Session, here), ())
    assert await look(finder) == await look(finder) == ["1", "2"]
    assert here.asked == ["1", "2", "3", "3"]  # 3 has no record yet
    here.hosts = {"B": ["2"]}
    assert await look(finder) == ["2"]


@pytest.mark.parametrize(("names", "found"), [((), []), (("*",), ["1"]), (("1",), ["1"])])
async def test_a_private_swarm_offers_only_what_is_named(
    names: tuple[str, ...], found: list[str]
) -> None:
    here = FakeSession({"1": info("1", "one")}, {"A": ["1"]}, swarm=SWARM_POLICY)
    assert await look(NetworkFinder(cast(Session, here), names)) == found


async def test_a_name_follows_its_current_network() -> None:
    here = FakeSession({"one": info("1", "one")})
    finder = NetworkFinder(cast(Session, here), ("one", "two"))
    assert await look(finder) == ["1"]
    here.networks["one"] = info("7", "one")  # cancelled and resubmitted
    assert await look(finder) == ["7"]


async def test_one_of_two_namesakes_is_offered_with_one_warning(
    caplog: pytest.LogCaptureFixture,
) -> None:
    here = FakeSession({"1": info("1", "one"), "2": info("2", "one")}, {"A": ["1", "2"]})
    finder = NetworkFinder(cast(Session, here), ())
    with caplog.at_level(logging.WARNING):
        assert await look(finder) == await look(finder) == ["1"]
    assert [record.getMessage() for record in caplog.records] == [
        "two networks are named one: 1 is offered, 2 is not. Choose one by id with --network"
    ]


async def test_the_number_of_offered_vnodes_is_limited() -> None:
    big = {str(n): info(str(n), f"n{n}", VNODES_MAX // 2) for n in range(3)}
    finder = NetworkFinder(cast(Session, FakeSession(big, {"A": list(big)})), ())
    assert await look(finder) == ["0", "1"]
