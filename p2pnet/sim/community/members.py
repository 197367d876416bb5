"""The members of a simulated community: all roles, the real DHT core, and a charter to follow.

Only membership is a model: all nodes see the same signed member records, a little late.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, TypeVar, cast

from p2pnet.community.policies.community_policy import CommunityFollower
from p2pnet.community.policies.service_file import Pin
from p2pnet.community.policies.service_policy import LIST_REFRESH_S
from p2pnet.dht import dht_events as ev
from p2pnet.gossip.gossip_events import Member, State
from p2pnet.gossip.statements import Capabilities, build_member_record
from p2pnet.hops.peers import MemberView
from p2pnet.net.origins import observed_group
from p2pnet.net.rpc.methods import Caller
from p2pnet.node.list_store_shell import NodeDht
from p2pnet.records.community import Community
from p2pnet.records.record import OpenRecord
from p2pnet.rounds.algorithm.inner_loop import _micro_batches
from p2pnet.storage.peers_role import view_of
from p2pnet.testing.environment.world import Machine, World
from p2pnet.testing.nodes.dht_model import DhtRecords
from p2pnet.testing.nodes.dht_node import DhtNode
from p2pnet.testing.nodes.membership_model import Changed
from p2pnet.testing.nodes.pnode import MEMORY_BYTES, SimulatedPNode
from p2pnet.training.job_feeder import Feeding
from p2pnet.v1 import common_pb2
from p2pnet.vnode.executor import ComputePool

T = TypeVar("T")

FINGERPRINT = "0" * 16  # of all simulated machines
DETECTION_S = 5.0  # the failure detector's delay
_SURROUND_S = 1.0  # until new DHT peers are in routing tables
_GOSSIP_S = 2.0  # until a changed member record is known


class Roster:
    """The membership, which all nodes share. Implements `View`."""

    def __init__(self, world: World) -> None:
        self.watchers: list[Changed] = []
        self.nodes: dict[str, MemberNode] = {}
        self.members: dict[str, Member] = {}
        self._views: dict[str, MemberView] = {}
        self._sorted: Sequence[MemberView] = ()
        self._world = world
        world.after(_GOSSIP_S, self._gossip)

    def views(self) -> Sequence[MemberView]:
        """All members, ordered by peer id."""
        if not self._sorted:
            self._sorted = tuple(self._views[peer] for peer in sorted(self._views))
        return self._sorted

    def alive(self) -> Sequence[str]:
        return [view.peer_id for view in self.views() if view.alive]

    def addrs_of(self, peer_id: str) -> tuple[str, ...] | None:
        """A live member's addresses."""
        view = self._views.get(peer_id)
        return view.addrs if view is not None and view.alive else None

    def add(self, node: MemberNode, *, announce: bool) -> None:
        """Adds a running node. Founding members are not announced, since all know them."""
        self._set(node, State.ALIVE)
        if announce:
            self._notify(node.peer_id, True)

    def kill(self, node: MemberNode) -> None:
        """Kills a node's process, which the others notice later."""
        node.machine.kill()
        self._world.after(DETECTION_S, self._failed, node)

    def _failed(self, node: MemberNode) -> None:
        self._set(node, State.FAILED)
        for other in self.nodes.values():
            other.machine.after(0.0, other.dht.gone, node.peer_id)
        self._notify(node.peer_id, False)

    def _notify(self, peer_id: str, alive: bool) -> None:
        for watcher in self.watchers:
            self._world.after(0.0, watcher, peer_id, alive)

    def _set(self, node: MemberNode, state: State) -> None:
        record = build_member_record(
            node.keypair,
            incarnation=1,
            sequence=int(self._world.now),
            addrs=node.machine.addrs,
            grpc_targets=("127.0.0.1:1",),  # never dialled: the simulator routes by peer id
            capabilities=node.capabilities(),
        )
        member = self.members[node.peer_id] = Member(node.peer_id, state, record, self._world.now)
        self._views[node.peer_id], self._sorted = view_of(member), ()

    def _gossip(self) -> None:
        for peer_id, member in self.members.items():
            node = self.nodes[peer_id]
            offered = node.capabilities()
            if node.machine.alive and offered != member.member_record.capabilities:
                self._set(node, member.state)
                for other in self.nodes.values():
                    other.policy_source.member_seen(peer_id, offered)
        self._world.after(_GOSSIP_S, self._gossip)


class MemberNode(SimulatedPNode):
    """A node that has joined a community. It is never restarted.

    Args:
        pin: the community, as `join` was given it.
        speed: the samples that it trains per second; with 0 it only routes.
        connect: opens a session with this node, for the jobs that it feeds.
    """

    def __init__(
        self,
        machine: Machine,
        roster: Roster,
        pin: Pin,
        speed: float,
        connect: Callable[[MemberNode], Any],
    ) -> None:
        self.roster, self._connect = roster, connect
        self.on_event: Callable[[str], None] = lambda event: None
        self.dht = DhtNode(machine)
        self.lists = dht = _Dht(self.dht)
        rng = machine.world.rng_of("charter", machine.number)
        self.policy_source = CommunityFollower(pin, dht, cast(Any, self), rng)
        dht.policy, dht.addrs_of = self.policy, roster.addrs_of
        self._feeding: Feeding | None = None
        nodes = cast(dict[str, SimulatedPNode], roster.nodes)
        records = cast(Any, _Records(dht))
        compute = partial(_Compute, speed)
        super().__init__(machine, records, roster, nodes, compute=compute, hosting=bool(speed))
        self.server.caller = self._caller
        self.begin(self._follow_charter(rng.random))

    def capabilities(self) -> Capabilities:
        """What it advertises."""
        usage, community = self.host.usage, self.policy()
        return Capabilities(
            cpus=1.0,
            memory_bytes=MEMORY_BYTES,
            memory_used_bytes=usage.memory_bytes,
            matmul_gflops=10.0,
            vnodes=usage.vnodes,
            hosting=self._hosting,
            serving=self.host.serving,
            fingerprint=FINGERPRINT,
            community=community.community_id,
            charter_version=community.charter.version if community.charter else 0,
        )

    def policy(self) -> Community:
        return self.policy_source.policy()

    def members(self) -> Sequence[MemberView]:
        return self.roster.views()

    def member_record(self) -> common_pb2.Signed:
        return self.roster.members[self.peer_id].member_record.signed

    def emit(self, event: str, **fields: Any) -> None:
        """Starts feeding jobs with its first claim: idle nodes would only poll for them."""
        self.on_event(event)
        if event == "claimed" and self._feeding is None:
            feeding = self._feeding = Feeding(lambda: self._connect(self), self.keypair)
            self.orchestrator.feeds(lambda jobs: self.begin(feeding.feed_only(jobs)))

    def _caller(self, peer_id: str, timeout_s: float) -> Caller:
        return Caller(peer_id, timeout_s, ip_group=observed_group(self.seen_at(peer_id)))

    async def _follow_charter(self, draw: Callable[[], float]) -> None:
        """Like `ServiceFollower.run`, which needs trio."""
        due = self.now() + LIST_REFRESH_S * (1 + draw() / 2)
        while True:
            await asyncio.sleep(_GOSSIP_S)
            if self.now() >= due or self.policy_source.follow_hints(self.now()):
                await self.policy_source.refresh()
                due = self.now() + LIST_REFRESH_S * (1 + draw() / 2)


class _Dht(NodeDht):
    """A node's DHT, whose core runs in the simulator instead of on trio."""

    def __init__(self, node: DhtNode) -> None:
        machine = node.machine
        rng = machine.world.rng_of("dht", machine.number)
        network = cast(Any, machine)  # only its `peer_id` is used
        super().__init__(network, rng=rng, keypair=machine.key, wall_ms=lambda: machine.wall_ms)
        self._driver, self._nursery = node, cast(Any, "running")
        node.core = self._core
        self.surround: Callable[[bytes], bool] = lambda key: False

    async def publish(self, key: bytes, *args: Any, **more: Any) -> int:
        """Lets attackers surround the key first, as if they had predicted it."""
        if self.surround(key):
            await asyncio.sleep(_SURROUND_S)
        return await super().publish(key, *args, **more)

    def _feed(self, *events: ev.Event) -> None:
        for event in events:
            self._driver.feed(event)

    def _register_renewal(self, key: bytes, make: Callable[[], common_pb2.Signed]) -> OpenRecord:
        register = partial(super()._register_renewal, key, make)
        self._driver.keeping(key, register, 0)
        return register()

    def stop_renewing(self, key: bytes) -> None:
        self._driver.stop_renewing(key)

    async def _operate(
        self, make: Callable[[int, T, float], ev.Event], subject: T, timeout_s: float, kind: Any
    ) -> Any:
        return await DhtRecords(self._driver).ask(lambda op_id: make(op_id, subject, timeout_s))


class _Records:
    """Implements `Records`."""

    def __init__(self, dht: NodeDht) -> None:
        self.find, self.keep, self.drop = dht.get, dht.publish, dht.stop_renewing


class _Compute(ComputePool):
    """Computes inline. Only training takes virtual time, in proportion to its samples."""

    def __init__(self, speed: float) -> None:
        super().__init__()
        self.fingerprint = FINGERPRINT
        self._speed = speed

    async def run(self, fn: Callable[..., T], *args: Any) -> T:
        await asyncio.sleep(len(args[-1]) / self._speed if fn is _micro_batches else 0)
        self._set_up()
        return fn(*args)
