"""Which networks a gateway finds: those named, or all that members have VNodes of."""

from __future__ import annotations

import logging
from dataclasses import dataclass, field
from typing import Any, cast

import pytest

from p2pnet.client.session import NetworkInfo, Session
from p2pnet.errors import NotFoundError, UnreachableError
from p2pnet.features.hivemind.experts.discovery_shell import VNODES_MAX, Finder
from p2pnet.v1 import pnode_pb2

pytestmark = pytest.mark.runs_on("asyncio")


def info(network_id: str, name: str, vnodes: int = 1) -> NetworkInfo:
    return NetworkInfo(network_id, name, "orchestrator", ("fc",) * vnodes, 1, "")


@dataclass
class Here:
    """A session with a swarm: networks by what they are found by, and who hosts which ids."""

    networks: dict[str, NetworkInfo]
    hosts: dict[str, list[str]] = field(default_factory=dict)
    asked: list[str] = field(default_factory=list)

    async def hosting(self) -> list[str]:
        """The members."""
        return list(self.hosts)

    async def call(self, peer_id: str, *_: Any, **__: Any) -> pnode_pb2.DescribeReply:
        """A Describe."""
        if not self.hosts[peer_id]:
            raise UnreachableError("gone")
        rows = [pnode_pb2.HostedVNode(network_id=one, vnode="fc") for one in self.hosts[peer_id]]
        return pnode_pb2.DescribeReply(vnodes=rows)

    async def find(self, name: str) -> NetworkInfo:
        """A look into the DHT."""
        self.asked.append(name)
        if name not in self.networks:
            raise NotFoundError(f"there is no network {name!r}")
        return self.networks[name]


async def look(finder: Finder) -> list[str]:
    return [one.network_id for one in await finder.find()]


async def test_all_that_members_host_are_found_and_looked_up_once() -> None:
    here = Here(
        {"1": info("1", "one"), "2": info("2", "two")},
        {"A": ["2", "1"], "B": ["1", "3"], "C": []},
    )
    finder = Finder(cast(Session, here), ())
    assert await look(finder) == await look(finder) == ["1", "2"]
    assert here.asked == ["1", "2", "3", "3"]  # 3 has no record yet
    here.hosts = {"B": ["2"]}
    assert await look(finder) == ["2"]


async def test_a_name_is_whose_it_is_now() -> None:
    here = Here({"one": info("1", "one")})
    finder = Finder(cast(Session, here), ("one", "two"))
    assert await look(finder) == ["1"]
    here.networks["one"] = info("7", "one")  # cancelled, and submitted anew
    assert await look(finder) == ["7"]


async def test_of_two_of_one_name_one_is_offered_and_that_is_said_once(
    caplog: pytest.LogCaptureFixture,
) -> None:
    here = Here({"1": info("1", "one"), "2": info("2", "one")}, {"A": ["1", "2"]})
    finder = Finder(cast(Session, here), ())
    with caplog.at_level(logging.WARNING):
        assert await look(finder) == await look(finder) == ["1"]
    assert [record.getMessage() for record in caplog.records] == [
        "two networks are named one: 1 is offered, 2 is not. Choose one by id with --network"
    ]


async def test_networks_of_so_many_vnodes_and_no_more() -> None:
    big = {str(n): info(str(n), f"n{n}", VNODES_MAX // 2) for n in range(3)}
    finder = Finder(cast(Session, Here(big, {"A": list(big)})), ())
    assert await look(finder) == ["0", "1"]
