"""Trusted and credentialed hosts serve the current release in their free memory."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from community_answers import Club, a_club
from own_node import SIZE_BYTES, loaded, stored

from p2pnet.client.inference.load_balancer import FAILED_HOST_S, SessionBalancer
from p2pnet.vnode.hosting.reservations import Use
from p2pnet.vnode.inference.release_follower import (
    RELEASE_EVERY_S,
    RELOAD_AFTER_S,
    REPLICA_AFTER_S,
    REPLICA_LEASE_S,
)

on_virtual_time = pytest.mark.runs_on("virtual asyncio")
SETTLED_S = REPLICA_AFTER_S + 4 * RELEASE_EVERY_S


def running(club: Club, names: str) -> list[list[str]]:
    return [loaded(club, name) for name in names]


@on_virtual_time
async def test_hosts_serve_each_release_until_they_are_revoked(tmp_path: Path) -> None:
    async with a_club(tmp_path, "ab", "xy") as club:
        club.start("abxy")
        await club.release(2)
        club.vouch_for("x")
        await asyncio.sleep(SETTLED_S)
        assert running(club, "abxy") == [["model-2"]] * 3 + [[]]
        club.swarm["x"].advertised_bytes = 0  # so that it is not given the VNodes
        await club.release(3)
        await asyncio.sleep(SETTLED_S)
        assert all("model-3" in names for names in running(club, "ab"))
        assert (loaded(club, "x"), stored(club, "x")) == (["model-3"], 2)
        club.tell_revoked("x", to="x")
        await asyncio.sleep(REPLICA_LEASE_S + RELEASE_EVERY_S)
        assert not loaded(club, "x")


@on_virtual_time
@pytest.mark.parametrize("use", [Use.HOSTED, Use.ACTIVATIONS])
async def test_replica_gives_way_and_returns(tmp_path: Path, use: Use) -> None:
    async with a_club(tmp_path) as club:
        host = club.swarm.add("m", memory_limit_bytes=SIZE_BYTES).host
        await club.release(2)
        club.vouch_for("m")
        club.start("m")
        await asyncio.sleep(SETTLED_S)
        assert host.serving
        assert host.usage.memory_bytes == 0, "orchestrators see its memory as free"
        assert host._memory.reserve(use, "job", SIZE_BYTES, lambda: None)
        await asyncio.sleep(RELOAD_AFTER_S)
        assert not host.serving
        host._memory.release(use, "job")
        await asyncio.sleep(2 * RELOAD_AFTER_S)
        assert host.serving


def test_sessions_fill_the_least_loaded_hosts_and_stay() -> None:
    balancer, hosts = SessionBalancer(), ["busy", "idle", "half", "silent"]
    balancer.reported({"busy": 20, "idle": 0, "half": 6}, 0.0)
    placed = [hosts[balancer.choose(bytes([n]), hosts, 0.0)] for n in range(40)]
    assert [placed.count(host) for host in hosts] == [2, 22, 16, 0]
    hosts.insert(0, "new")
    balancer.reported(dict.fromkeys(hosts[:-1], 0), 1.0)
    assert [hosts[balancer.choose(bytes([n]), hosts, 1.0)] for n in range(40)] == placed
    balancer.failed("new", 1.0)
    assert hosts[balancer.choose(b"next", hosts, 1.0)] == "busy"
    assert hosts[balancer.choose(b"last", hosts, 1.0 + FAILED_HOST_S)] == "new"
