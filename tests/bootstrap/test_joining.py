"""Swarms rejoin after a restart without a bootstrap peer, and merge after a partition."""

from __future__ import annotations

import dataclasses
import logging
import random
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager

import pytest
import trio
import trio.testing
from memory_network import MemoryFabric, MemoryNetwork

from p2pnet.base import keys
from p2pnet.base.keys import KeyPair
from p2pnet.bootstrap.introduction import OpenIntroduction
from p2pnet.bootstrap.joining import Joining, LookUp, Rendezvous
from p2pnet.dht.dht_shell import Dht
from p2pnet.dht.request_handler import REPLICAS
from p2pnet.dht.snapshot import StoreSnapshot
from p2pnet.errors import UnreachableError
from p2pnet.gossip import snapshot
from p2pnet.gossip.gossip_events import State
from p2pnet.gossip.gossip_shell import Gossip
from p2pnet.gossip.snapshot import KnownMember
from p2pnet.gossip.statements import Capabilities, build_member_record
from p2pnet.gossip.timings import GossipConfig
from p2pnet.net.network import PeerInfo
from p2pnet.records.keyspace import record_key, vnode_key
from p2pnet.records.manifest import network_id_of
from p2pnet.records.record import ALLOCATION, make_record
from p2pnet.records.validators import open_record
from p2pnet.v1 import common_pb2, records_pb2

pytestmark = pytest.mark.runs_on("virtual trio", limit_s=7200)

WALL_MS = 1_800_000_000_000
# Fewer probes, so that hours of virtual time pass quickly.
SLOW_GOSSIP = GossipConfig(probe_interval_s=20.0, sync_interval_s=60.0, coordinate_s=600.0)
# Otherwise gossip itself retries failed members.
FORGETFUL = dataclasses.replace(SLOW_GOSSIP, forget_s=60.0, sweep_s=10.0)


def keypair(n: int) -> KeyPair:
    return KeyPair.from_seed(keys.sha256(b"joining %d" % n))


def addr(n: int) -> str:
    """Node n's multiaddr with its peer id."""
    return f"/ip4/127.0.0.1/tcp/{4000 + n}/p2p/{keypair(n).peer_id}"


def record(vnode: str) -> common_pb2.Signed:
    """Node 0's record that `vnode` is hosted on node 1."""
    claimant, host = keypair(0), keypair(1)
    manifest = records_pb2.Manifest(
        owner=claimant.public_key, name="n", spec_digest=bytes(32), any_orchestrator=True
    )
    grant = claimant.sign(keys.MANIFEST, manifest.SerializeToString(deterministic=True))
    body = records_pb2.Allocation(
        network_id=network_id_of(grant), vnode=vnode, host=host.peer_id, term=1,
        claimant=claimant.peer_id, role="primary", lease_s=30, manifest=grant,
    )  # fmt: skip
    accepted = host.sign(keys.ACCEPTANCE, body.SerializeToString(deterministic=True))
    return make_record(
        claimant, vnode_key(body.network_id, vnode), ALLOCATION, term=1, sequence=1, ttl_s=3600,
        issued_at_ms=WALL_MS, body=accepted.SerializeToString(deterministic=True),
    )  # fmt: skip


def key_of(signed: common_pb2.Signed) -> bytes:
    """The DHT key of a VNode's record."""
    return records_pb2.Record.FromString(signed.payload).key


class Node:
    """The discovery parts of a node, on an in-memory network."""

    def __init__(self, n: int, network: MemoryNetwork, *, config: GossipConfig | None) -> None:
        self.n = n
        self.network = network
        self.scope = trio.CancelScope()
        self.joined: list[str] = []  # on the local network
        self.gossip = Gossip(
            network, keypair(n), grpc_targets=[], certificate_der=b"", capabilities=Capabilities(),
            incarnation=1000 + round(trio.current_time() * 1000), rng=random.Random(n),
            now=trio.current_time, config=config,
        )  # fmt: skip
        self.dht = Dht(
            network, open_record, rng=random.Random(n), now=trio.current_time,
            wall_ms=wall_ms,
        )  # fmt: skip
        rendezvous = Rendezvous(
            network, self.gossip, self.dht, rng=random.Random(n), provides=True, shared=False
        )
        self.joining = Joining(
            network,
            self.gossip,
            self.dht,
            rendezvous,
            rng=random.Random(n),
            now=trio.current_time,
            wall_ms=wall_ms,
            joined_near=self.joined.append,
        )

    def alive(self) -> list[int]:
        """The members that this node considers alive."""
        names = {keypair(n).peer_id: n for n in range(40)}
        return sorted(names[m.peer_id] for m in self.gossip.members() if m.state is State.ALIVE)

    async def until(self, holds: Callable[[], bool], timeout_s: float) -> None:
        """Waits until a membership change makes `holds` true."""
        changed = trio.Event()
        self.gossip.watch(lambda change: changed.set() if holds() else None)
        with trio.fail_after(timeout_s):
            if not holds():
                await changed.wait()


class World:
    """Nodes on one fabric."""

    def __init__(self, nursery: trio.Nursery) -> None:
        self.nursery = nursery
        self.fabric = MemoryFabric()
        self.nodes: dict[int, Node] = {}

    async def start(
        self, n: int, bootstrap: Sequence[int], remembered: Sequence[KnownMember] = (),
        config: GossipConfig | None = None, hivemind_swarms: Mapping[str, LookUp] | None = None,
    ) -> Node:  # fmt: skip
        """Starts node n with these bootstrap peers."""
        network = self.fabric.network(keypair(n), addr(n))
        node = self.nodes[n] = Node(n, network, config=config)
        addrs = [addr(b) for b in bootstrap]

        async def run(task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
            with node.scope:
                async with trio.open_nursery() as nursery:
                    await nursery.start(node.gossip.run)
                    await nursery.start(node.dht.run)
                    node.joining.recall(remembered)
                    task_status.started()
                    nursery.start_soon(node.joining.run, addrs, hivemind_swarms)

        await self.nursery.start(run)
        return node

    def kill(self, n: int) -> None:
        """SIGKILL."""
        self.nodes.pop(n).scope.cancel()
        self.fabric.kill(keypair(n).peer_id)

    def split(self, left: Sequence[int], right: Sequence[int], *, heal: bool = False) -> None:
        """Partitions two sides, or heals the partition."""
        for a in left:
            for b in right:
                pair = keypair(a).peer_id, keypair(b).peer_id
                self.fabric.heal(*pair) if heal else self.fabric.cut(*pair)

    async def settle(self, numbers: Sequence[int], timeout_s: float) -> None:
        """Waits until these nodes list exactly one another."""
        for n in numbers:
            node = self.nodes[n]
            await node.until(lambda node=node: node.alive() == sorted(numbers), timeout_s)


@asynccontextmanager
async def a_world() -> AsyncIterator[World]:
    """A world whose nodes end with the block."""
    async with trio.open_nursery() as nursery:
        yield World(nursery)
        nursery.cancel_scope.cancel()


LEFT, RIGHT = [0, 2, 4, 6, 8], [1, 3, 5, 7, 9]


async def all_find(world: World, stored: Sequence[common_pb2.Signed], provided: bytes) -> None:
    """Asserts that every node finds every record and provider."""
    for node in world.nodes.values():
        for signed in stored:
            found = await node.dht.get(key_of(signed))
            assert [r.signed for r in found] == [signed], node.n
        assert [p.peer_id for p in await node.dht.providers(provided)] == [keypair(2).peer_id]


@pytest.mark.more
async def test_two_partitioned_swarms_merge() -> None:
    async with a_world() as world:
        world.split(LEFT, RIGHT)
        for n in (*LEFT, *RIGHT):
            await world.start(n, [0, 1], config=SLOW_GOSSIP)
        await world.settle(LEFT, 60)
        await world.settle(RIGHT, 60)
        stored = [record(f"v{n}") for n in range(6)]
        for n, signed in enumerate(stored):
            assert await world.nodes[n].dht.put(signed) == 5
        key = record_key("a key")
        await world.nodes[2].dht.provide(key)
        await trio.sleep(500)  # by now the other bootstrap peer is tried rarely
        assert all(len(node.alive()) == 5 for node in world.nodes.values())
        world.split(LEFT, RIGHT, heal=True)
        await world.settle([*LEFT, *RIGHT], 400)
        await trio.sleep(30)
        assert all(node.dht.stats()["peers"] == 9 for node in world.nodes.values())
        await all_find(world, stored, key)


@pytest.mark.more
async def test_swarms_merge_after_they_have_forgotten_each_other() -> None:
    async with a_world() as world:
        for n in (*LEFT, *RIGHT):
            await world.start(n, [0, 1], config=FORGETFUL)
        await world.settle([*LEFT, *RIGHT], 60)
        world.split(LEFT, RIGHT)
        await trio.sleep(600)
        for n in (*LEFT, *RIGHT):  # each side has forgotten the other
            side = LEFT if n in LEFT else RIGHT
            assert [m.peer_id for m in world.nodes[n].gossip.members()] == sorted(
                keypair(other).peer_id for other in side
            )
        signed = record("v")
        assert await world.nodes[3].dht.put(signed) == 5
        key = record_key("a key")
        await world.nodes[2].dht.provide(key)
        world.split(LEFT, RIGHT, heal=True)
        await world.settle([*LEFT, *RIGHT], 400)
        await trio.sleep(30)
        await all_find(world, [signed], key)


async def test_lan_members_are_joined_and_other_programs_are_not() -> None:
    async with a_world() as world:
        for n in range(3):
            await world.start(n, [0], config=SLOW_GOSSIP)
        await world.settle(range(3), 60)
        other = world.fabric.network(keypair(30), addr(30))  # speaks libp2p, but not our gossip
        late = await world.start(3, [], config=SLOW_GOSSIP)
        for n in (30, 1, 2):
            late.joining.neighbour_found(
                PeerInfo(keypair(n).peer_id, (addr(n).partition("/p2p/")[0],))
            )
        await world.settle(range(4), 60)
        assert late.joined in ([keypair(1).peer_id], [keypair(2).peer_id]), "reported once"
        assert other.peer_id not in {m.peer_id for m in late.gossip.members()}


async def test_missing_bootstrap_peer_is_retried_rarely() -> None:
    async with a_world() as world:
        for n in range(3):
            await world.start(n, [0, 20], config=SLOW_GOSSIP)
        await world.settle(range(3), 60)
        tries = 0
        connect = world.nodes[1].network.connect

        async def counted(peer_id: str, addrs: Sequence[str], *, timeout_s: float) -> None:
            nonlocal tries
            tries += peer_id == keypair(20).peer_id
            await connect(peer_id, addrs, timeout_s=timeout_s)

        world.nodes[1].network.connect = counted  # type: ignore[method-assign]
        await trio.sleep(1200)
        assert 2 <= tries <= 12
        late = await world.start(20, [])
        await late.until(lambda: late.alive() == [0, 1, 2, 20], 400)


def wall_ms() -> int:
    """The wall clock of all nodes."""
    return WALL_MS + round(trio.current_time() * 1000)


def saved(node: Node) -> list[KnownMember]:
    """The state that the node would read from its disk."""
    now = trio.current_time()
    chosen = snapshot.choose(node.gossip.members(), node.network.peer_id, now, wall_ms())
    found, dropped = snapshot.parse(snapshot.serialise(chosen))
    assert dropped == 0
    return found


async def test_node_rejoins_through_former_members_when_all_bootstrap_peers_are_dead() -> None:
    async with a_world() as world:
        for n in range(6):
            await world.start(n, [0])
        await world.settle(range(6), 60)
        remembered = saved(world.nodes[5])
        world.kill(0)
        world.kill(5)
        await world.settle([1, 2, 3, 4], 60)
        back = await world.start(5, [0], remembered)
        assert len(back.gossip.members()) == 6, "known before anybody was reached"
        assert back.alive() == [5]
        assert back.gossip.member_record_of(keypair(3).peer_id) is not None
        await world.settle([1, 2, 3, 4, 5], 30)
        await trio.sleep(30)
        assert back.dht.stats()["peers"] == 4


@pytest.mark.more
async def test_each_dead_former_member_costs_one_bounded_attempt() -> None:
    async with a_world() as world:
        for n in (0, 1, 2):
            await world.start(n, [0])
        await world.settle([0, 1, 2], 60)
        ghosts = [
            KnownMember(
                build_member_record(
                    keypair(n), incarnation=5, sequence=0, addrs=(addr(n).split("/p2p")[0],)
                ),
                wall_ms(),
            )
            for n in range(3, 40)
        ]
        for n in range(3, 20):  # these are silent, the others refuse
            world.fabric.network(keypair(n), addr(n))
            world.fabric.freeze(keypair(n).peer_id)
        node = await world.start(39, [], [*ghosts[:-1], *saved(world.nodes[0])])
        with trio.fail_after(20):
            await node.joining.tried.wait()
        await node.until(lambda: node.alive() == [0, 1, 2, 39], 20)
        assert len(node.gossip.members()) == 40
        await trio.sleep(60)
        assert len(world.nodes[1].gossip.members()) == 4, "remembered members are not gossiped"


@pytest.mark.more
async def test_restored_records_are_soon_republished() -> None:
    async with a_world() as world:
        for n in range(10):
            await world.start(n, [0], config=SLOW_GOSSIP)
        await world.settle(range(10), 60)
        signed = record("v")
        opened = open_record(signed, key_of(signed), WALL_MS)
        now = trio.current_time()
        world.nodes[7].dht.restore(StoreSnapshot([(dataclasses.replace(opened, age_s=3500.0), "")]))
        await trio.sleep(95)
        holders = [n for n, node in world.nodes.items() if node.dht.stats()["records"]]
        assert len(holders) >= REPLICAS
        for n in holders:
            ((back, _),) = world.nodes[n].dht.held().records
            assert back.age_s >= 3500 + trio.current_time() - now - 1, "and no younger"
        await trio.sleep(10)
        assert await world.nodes[3].dht.get(key_of(signed)) == []


async def test_isolated_node_keeps_trying_former_members() -> None:
    async with a_world() as world:
        for n in (0, 1):
            await world.start(n, [0])
        await world.settle([0, 1], 60)
        remembered = saved(world.nodes[1])
        world.split([0], [1])
        world.kill(1)
        node = await world.start(1, [], remembered)
        await trio.sleep(600)
        assert node.alive() == [1]
        world.split([0], [1], heal=True)
        await world.settle([0, 1], 60)


@pytest.mark.parametrize("restarts", [False, True])
async def test_a_member_that_left_is_found_when_it_returns(restarts: bool) -> None:
    """The returning member knows no peer here, like a server that cannot dial peers behind NAT."""
    async with a_world() as world:
        for n in (0, 1, 2):
            await world.start(n, [0])
        await world.settle([0, 1, 2], 60)
        for n in (0, 1):  # the bootstrap peer leaves permanently
            await world.nodes[n].gossip.leave(2)
            world.kill(n)
        await world.settle([2], 60)
        if restarts:
            remembered = saved(world.nodes[2])
            world.kill(2)
            await world.start(2, [], remembered)
        await trio.sleep(100)
        await world.start(1, [])
        await world.settle([1, 2], 60)


async def test_peer_that_is_still_starting_causes_no_warning(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with a_world() as world:
        world.fabric.network(keypair(0), addr(0))  # it listens, but serves nothing yet
        member_record = build_member_record(
            keypair(0), incarnation=5, sequence=0, addrs=(addr(0).split("/p2p")[0],)
        )
        with caplog.at_level(logging.INFO):
            node = await world.start(1, [], [KnownMember(member_record, wall_ms())])
            await node.joining.tried.wait()
        assert "does not serve gossip" in caplog.text
        assert "misbehaves" not in caplog.text


async def test_a_node_warns_with_the_cause_only_if_it_is_alone(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.WARNING)
    async with a_world() as world:
        alone = await world.start(0, [9])
        await alone.joining.tried.wait()
        (warning,) = caplog.messages
        assert warning.startswith("cannot reach the swarm: ")
        assert "no peer has answered" not in warning
        await world.start(1, [0])
        await world.settle([0, 1], 60)
        alone.joining.tried = trio.Event()  # as if node 1 had dialled it during its start
        alone.joining.start_from([addr(1)])
        await alone.joining.tried.wait()
        assert caplog.messages == [warning]


async def test_a_nodes_own_address_is_no_cause_of_being_alone() -> None:
    """A founder's link has the founder's address."""
    async with a_world() as world:
        alone = await world.start(0, [0, 9])
        await alone.joining.tried.wait()
        await trio.testing.wait_all_tasks_blocked()
        assert "no peer has answered" not in alone.joining.why_alone()
        assert "itself" not in alone.joining.why_alone()


class Elsewhere:
    """A foreign DHT with the introductions `listed`; None makes it unreachable."""

    def __init__(self, listed: Sequence[int] | None) -> None:
        self.listed = listed
        self.looks: list[float] = []

    async def look_up(self) -> list[OpenIntroduction]:
        """Stands in for the lookup in a hivemind swarm."""
        self.looks.append(trio.current_time())
        await trio.sleep(3)  # about what hivemind takes to load
        if self.listed is None:
            raise UnreachableError("no peer of the hivemind swarm can be reached")
        return [
            OpenIntroduction(keypair(n).peer_id, "main", (addr(n),), "/kad", 0) for n in self.listed
        ]


async def test_node_joins_through_introductions(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.WARNING)
    async with a_world() as world:
        for n in range(3):
            await world.start(n, [0], config=SLOW_GOSSIP)
        await world.settle(range(3), 60)
        swarm = Elsewhere(None)
        node = await world.start(5, [], hivemind_swarms={"main": swarm.look_up}, config=SLOW_GOSSIP)
        with trio.fail_after(10):
            await node.joining.tried.wait()
        assert node.joining.progress.wanted == 1
        await trio.sleep(300)
        assert node.alive() == [5]
        assert 6 <= len(swarm.looks) <= 15, "it retries at least every 30 s"
        messages = [r.getMessage() for r in caplog.records if r.levelno == logging.WARNING]
        assert messages[0] == "no peer of the hivemind swarm can be reached; this node keeps trying"
        assert sum(line == messages[0] for line in messages) == 1, "and warns once"
        swarm.listed = [20]
        await trio.sleep(60)
        assert (
            "none of the 1 nodes introduced under 'main' can be reached; this node keeps trying"
            in caplog.text
        )
        swarm.listed = [20, 1]
        await world.settle([0, 1, 2, 5], 60)
        await trio.sleep(1)
        assert node.joining.progress.reached == 1


@pytest.mark.more
async def test_introductions_are_looked_up_only_when_needed() -> None:
    async with a_world() as world:
        swarm = Elsewhere([0])
        for n in range(3):
            await world.start(n, [0], config=SLOW_GOSSIP)
        await world.start(5, [1], hivemind_swarms={"main": swarm.look_up}, config=SLOW_GOSSIP)
        await world.settle([0, 1, 2, 5], 60)
        assert len(swarm.looks) == 1
        await trio.sleep(900)
        assert len(swarm.looks) == 1, "the introduced peer is a member"
        world.kill(0)
        await world.settle([1, 2, 5], 120)
        await trio.sleep(900)
        assert 2 <= len(swarm.looks) <= 12, "the lookup is repeated occasionally"
        for n in (6, 7):
            await world.start(n, [1], config=SLOW_GOSSIP)
        await world.settle([1, 2, 5, 6, 7], 120)
        await trio.sleep(300)
        looks = len(swarm.looks)
        await trio.sleep(900)
        assert len(swarm.looks) == looks, "there are enough others"
