"""A log with the entries of a real model is written and read over slow and shared links."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Iterator
from typing import Any

import log_helpers as given
import pytest

from p2pnet.base.keys import sha256
from p2pnet.log.history import History
from p2pnet.log.new_entries import new_commit
from p2pnet.log.replication.single_replica import read_from_any
from p2pnet.testing.environment.links import Links
from p2pnet.testing.environment.world import World
from p2pnet.testing.nodes.pnode import LogNode
from p2pnet.testing.nodes.rpc import clocks_of
from p2pnet.v1 import common_pb2

MBIT = 125_000  # bytes per second
VNODES = [f"layer_{number}" for number in range(260)]  # commits of 56 kB, as a 135M adapter's


class ReplicatedLog:
    """Three replicas, of which the first also writes."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.replicas = [LogNode(world.machine()) for _ in range(3)]
        self.peers = [node.peer_id for node in self.replicas]
        self.manifest = given.manifest(anybody=True, log_replicas=self.peers)
        self.history = History(given.network_of(self.manifest))

    def run(self, work: dict[LogNode, Coroutine[Any, Any, History]]) -> list[History]:
        results = []

        async def collect(one: Coroutine[Any, Any, History]) -> None:
            results.append(await one)

        for node, one in work.items():
            node.begin(collect(one))
        self.world.run(lambda: len(results) == len(work) or any(n.errors for n in work), 600)
        assert len(results) == len(work), [node.errors for node in work]
        return results

    def write(self, commits: int) -> None:
        writer, history = self.replicas[0], self.history
        state = common_pb2.BlobRef(digest=sha256(b""), size_bytes=10**6, holders=self.peers)

        async def append_all() -> History:
            log = writer.open_log(self.manifest)
            placement = dict.fromkeys(VNODES, writer.peer_id)
            claim = given.claim(history, writer.keypair, self.manifest, placement=placement)
            history.add(await log.append(history, claim))
            for step in range(1, commits + 1):
                commit = new_commit(history, writer.keypair, step, dict.fromkeys(VNODES, state))
                history.add(await log.append(history, commit))
            await asyncio.sleep(30)  # in virtual time, for all replicas to learn the last one
            return history

        self.run({writer: append_all()})

    def limit_uplinks(self, mbit: float) -> None:
        for node in self.replicas:
            node.machine.limit_bandwidth(mbit * MBIT, 100 * MBIT)

    def newcomer(self, down_mbit: float) -> LogNode:
        node = LogNode(self.world.machine())
        node.machine.limit_bandwidth(5 * MBIT, down_mbit * MBIT)
        return node


@pytest.fixture
def log() -> Iterator[ReplicatedLog]:
    world = World(0, Links(0.02, 0.02))
    with clocks_of(world):
        yield ReplicatedLog(world)
        world.power_off()


@pytest.mark.parametrize(("up", "down", "count"), [(100, 2, 1), (0.2, 25, 1), (2, 25, 4)])
def test_newcomers_read_the_log(log: ReplicatedLog, up: float, down: float, count: int) -> None:
    log.write(commits=10)
    log.limit_uplinks(up)
    nodes = [log.newcomer(down) for _ in range(count)]
    for history in log.run({node: node.open_log(log.manifest).history() for node in nodes}):
        assert history.entries == log.history.entries


def test_log_is_read_from_a_single_slow_replica(log: ReplicatedLog) -> None:
    log.write(commits=10)
    log.limit_uplinks(0.1)
    node = log.newcomer(25)
    (history,) = log.run({node: read_from_any(node, log.history.network_id, log.peers[:1])})
    assert history.entries == log.history.entries


def test_entries_are_downloaded_once(log: ReplicatedLog) -> None:
    log.write(commits=10)
    log.limit_uplinks(5)
    node = log.newcomer(25)
    log.run({node: node.open_log(log.manifest).history()})
    assert node.machine.downlink is not None
    assert node.machine.downlink.carried_bytes < 1.1 * log.history.size_bytes


def test_commits_are_written_with_a_small_share_of_an_uplink(log: ReplicatedLog) -> None:
    log.limit_uplinks(0.4)
    log.write(commits=4)
    assert log.history.next_slot == 6
