"""The gossip shell on in-memory networks, with trio's mock clock."""

from __future__ import annotations

import logging
import random
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import pytest
import trio
import trio.testing
from gossip_world import keypair
from memory_network import MemoryFabric, MemoryNetwork

from p2pnet.errors import MalformedError, UnreachableError, VersionError
from p2pnet.gossip.gossip_events import MemberChanged, State
from p2pnet.gossip.gossip_shell import PROTOCOL, Gossip
from p2pnet.gossip.messages import Kinds, write_message
from p2pnet.gossip.statements import Capabilities, Versions

pytestmark = pytest.mark.runs_on("virtual trio")

CAPABILITIES = Capabilities(cpus=2.0, memory_bytes=1 << 30, arch="x86_64", devices=("cpu",))


def addr(number: int) -> str:
    return f"/ip4/127.0.0.1/tcp/{4000 + number}"


class Cluster:
    """Nodes on one fabric. `scopes` end them as a SIGKILL would."""

    def __init__(self, nursery: trio.Nursery) -> None:
        self.fabric = MemoryFabric()
        self.nursery = nursery
        self.nodes: dict[int, Gossip] = {}
        self.networks: dict[int, MemoryNetwork] = {}
        self.scopes: dict[int, trio.CancelScope] = {}

    async def start(self, number: int, *, client: bool = False) -> Gossip:
        key = keypair(number)
        listen = () if client else (addr(number),)
        network = self.networks[number] = self.fabric.network(key, *listen)
        gossip = self.nodes[number] = Gossip(
            network,
            key,
            grpc_targets=[f"127.0.0.1:{5000 + number}"],
            certificate_der=b"certificate",
            capabilities=CAPABILITIES,
            incarnation=1000 + int(trio.current_time()),
            rng=random.Random(number),
            now=trio.current_time,
            client=client,
        )
        scope = self.scopes[number] = trio.CancelScope()

        async def run(task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
            with scope:
                await gossip.run(task_status=task_status)

        await self.nursery.start(run)
        return gossip

    async def join(self, number: int, anchor: int, *, client: bool = False) -> Gossip:
        gossip = await self.start(number, client=client)
        peer_id = keypair(anchor).peer_id
        await self.networks[number].connect(peer_id, [addr(anchor)], timeout_s=5)
        await gossip.sync_with(peer_id)
        return gossip

    async def settle(self, *numbers: int) -> None:
        """Waits until these nodes list exactly one another as alive."""
        wanted = sorted(keypair(number).peer_id for number in numbers)
        with trio.fail_after(60):
            for number in numbers:
                await self.until(self.nodes[number], lambda g: alive(g) == wanted)

    async def until(self, gossip: Gossip, holds: Callable[[Gossip], bool]) -> None:
        """Waits until a membership change makes `holds` true."""
        changed = trio.Event()
        gossip.watch(lambda change: changed.set() if holds(gossip) else None)
        if not holds(gossip):
            await changed.wait()

    def kill(self, number: int) -> None:
        self.scopes[number].cancel()
        self.fabric.kill(keypair(number).peer_id)


def alive(gossip: Gossip) -> list[str]:
    return [m.peer_id for m in gossip.members() if m.state is State.ALIVE]


def state(gossip: Gossip, number: int) -> State | None:
    member = gossip.member(keypair(number).peer_id)
    return member.state if member else None


@asynccontextmanager
async def a_cluster() -> AsyncIterator[Cluster]:
    async with trio.open_nursery() as nursery:
        yield Cluster(nursery)
        nursery.cancel_scope.cancel()


async def test_five_nodes_show_the_same_list_and_notice_a_kill_within_a_second() -> None:
    async with a_cluster() as cluster:
        await cluster.start(1)
        for number in (2, 3, 4, 5):
            await cluster.join(number, 1)
        await cluster.settle(1, 2, 3, 4, 5)
        assert (
            len({tuple(m.member_record for m in g.members()) for g in cluster.nodes.values()}) == 1
        )
        await trio.testing.wait_all_tasks_blocked()
        cluster.kill(3)
        start = trio.current_time()
        for number in (1, 2, 4, 5):
            with trio.fail_after(20):
                await cluster.until(cluster.nodes[number], lambda g: state(g, 3) is State.FAILED)
        assert trio.current_time() - start < 1.5
        await cluster.settle(1, 2, 4, 5)


async def test_a_frozen_node_is_failed_and_comes_back_when_it_thaws() -> None:
    async with a_cluster() as cluster:
        await cluster.start(1)
        for number in (2, 3, 4):
            await cluster.join(number, 1)
        await cluster.settle(1, 2, 3, 4)
        start = trio.current_time()
        cluster.fabric.freeze(keypair(4).peer_id)
        with trio.fail_after(60):
            await cluster.until(cluster.nodes[1], lambda g: state(g, 4) is State.FAILED)
        assert 4 < trio.current_time() - start < 12
        cluster.fabric.thaw(keypair(4).peer_id)
        await cluster.settle(1, 2, 3, 4)


async def test_leave_is_announced_before_it_returns() -> None:
    async with a_cluster() as cluster:
        await cluster.start(1)
        for number in (2, 3):
            await cluster.join(number, 1)
        await cluster.settle(1, 2, 3)
        with trio.fail_after(1):
            await cluster.nodes[2].leave(timeout_s=5)
        assert state(cluster.nodes[1], 2) is State.LEFT
        assert state(cluster.nodes[3], 2) is State.LEFT
        assert state(cluster.nodes[2], 2) is State.LEFT


async def test_leave_returns_in_time_without_replies() -> None:
    async with a_cluster() as cluster:
        await cluster.start(1)
        await cluster.join(2, 1)
        await cluster.settle(1, 2)
        cluster.fabric.freeze(keypair(1).peer_id)
        start = trio.current_time()
        await cluster.nodes[2].leave(timeout_s=2)
        assert trio.current_time() - start == pytest.approx(2)


async def test_member_records_carry_contact_details_and_updates() -> None:
    async with a_cluster() as cluster:
        await cluster.start(1)
        second = await cluster.join(2, 1)
        await cluster.settle(1, 2)
        held = cluster.nodes[1].member_record_of(keypair(2).peer_id)
        assert held is not None
        assert held.addrs == (addr(2),)
        assert held.grpc_targets == ("127.0.0.1:5002",)
        assert held.grpc_certificate == b"certificate"
        assert held.capabilities == CAPABILITIES
        assert cluster.nodes[1].member_record_of("nobody") is None
        changes: list[MemberChanged] = []
        cluster.nodes[1].watch(changes.append)
        second.update_capabilities(Capabilities(cpus=1.0, vnodes=3))
        with trio.fail_after(5):
            await cluster.until(cluster.nodes[1], lambda g: bool(changes))
        last = changes[-1]
        assert (last.old, last.new) == (State.ALIVE, State.ALIVE)
        assert last.member_record.capabilities.vnodes == 3
        assert last.member_record.incarnation == held.incarnation


async def test_a_client_sees_all_and_is_seen_by_none() -> None:
    async with a_cluster() as cluster:
        await cluster.start(1)
        await cluster.join(2, 1)
        await cluster.settle(1, 2)
        client = await cluster.join(3, 1, client=True)
        assert client.synced.is_set()
        assert alive(client) == sorted(keypair(n).peer_id for n in (1, 2))
        await trio.sleep(30)  # on the mock clock
        assert state(cluster.nodes[1], 3) is None
        assert state(cluster.nodes[2], 3) is None


async def test_sync_with_a_missing_peer_is_unreachable() -> None:
    async with a_cluster() as cluster:
        gossip = await cluster.start(1)
        with pytest.raises(UnreachableError):
            await gossip.sync_with(keypair(9).peer_id)
        assert not gossip.synced.is_set()


async def test_version_mismatch_is_logged_once(
    caplog: pytest.LogCaptureFixture,
) -> None:
    with caplog.at_level(logging.WARNING, "p2pnet.gossip.gossip_shell"):
        async with a_cluster() as cluster:
            gossip = await cluster.start(1)
            stranger = cluster.fabric.network(keypair(9), addr(9))

            async def refuse(peer_id: str, message: bytes) -> bytes:
                text = "this peer speaks gossip version 7, you speak 1"
                return write_message(Kinds.KIND_REFUSED, Versions(7, 7), detail=text)

            stranger.serve(PROTOCOL, refuse)
            await cluster.networks[1].connect(stranger.peer_id, [addr(9)], timeout_s=1)
            for _ in range(3):
                with pytest.raises(VersionError, match="version 7, you speak 1"):
                    await gossip.sync_with(stranger.peer_id)
    assert sum("cannot talk to peer" in message for message in caplog.messages) == 1


async def test_garbage_from_either_side_is_the_peers_fault() -> None:
    async with a_cluster() as cluster:
        gossip = await cluster.start(1)
        stranger = cluster.fabric.network(keypair(9), addr(9))

        async def babble(peer_id: str, message: bytes) -> bytes:
            return b"\xff\xff\xff"

        stranger.serve(PROTOCOL, babble)
        await stranger.connect(keypair(1).peer_id, [addr(1)], timeout_s=1)
        with pytest.raises(MalformedError):
            await gossip.sync_with(stranger.peer_id)
        with pytest.raises(UnreachableError):
            await stranger.request(keypair(1).peer_id, PROTOCOL, b"\xff\xff", timeout_s=1)
        assert cluster.networks[1].offences(stranger.peer_id) == 1
        await cluster.join(2, 1)  # it still works
        await cluster.settle(1, 2)


async def test_a_callback_that_fails_stops_nothing(caplog: pytest.LogCaptureFixture) -> None:
    async with a_cluster() as cluster:
        first = await cluster.start(1)

        def broken(change: MemberChanged) -> None:
            raise RuntimeError("a bug elsewhere")

        first.watch(broken)
        await cluster.join(2, 1)
        await cluster.settle(1, 2)
    assert any("callback" in message for message in caplog.messages)
