"""A swarm in virtual time for tests, with named nodes and calls that a test can intercept.

The nodes are the simulator's, but compute with torch and use real files. The test is one more
process in their world; see `virtual_time`. The DHT is a dict, and all nodes see the same members.
"""

from __future__ import annotations

import asyncio
import os
import random
from collections.abc import Callable, Coroutine, Iterable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Self, TypeVar
from unittest import mock

from communities import new_community
from directory_disk import DirectoryDisk
from google.protobuf.message import Message
from memory_wire import LATENCY_S, Wire, contact_of, keypair_of
from virtual_time import InlineCompute

from p2pnet.base import keys
from p2pnet.base.clock import wall_ms
from p2pnet.errors import UnreachableError
from p2pnet.hops.frames import Buffer, Request
from p2pnet.hops.hops_shell import Answer, Handler
from p2pnet.hops.peers import MemberView
from p2pnet.log.entries import parse_entry
from p2pnet.log.history import History
from p2pnet.log.replication.replica import BATCH_ENTRIES
from p2pnet.net.rpc.channel import method_of
from p2pnet.net.rpc.methods import Method
from p2pnet.records.community import Community
from p2pnet.records.credentials import authorities_of
from p2pnet.records.member_keys import sign_node
from p2pnet.records.record import OpenRecord, merge
from p2pnet.records.validators import open_record
from p2pnet.testing.environment.event_loop import running
from p2pnet.testing.nodes.membership_model import OracleView
from p2pnet.testing.nodes.pnode import MEMORY_BYTES, SimulatedPNode
from p2pnet.v1 import Asks, common_pb2, gossip_pb2, log_pb2, orchestrator_pb2

M = TypeVar("M", bound=Message)
T = TypeVar("T")

NOTICE_S = 2.0  # the failure detector's delay
SEED = 1


class Node(SimulatedPNode):
    def __init__(
        self,
        swarm: MemorySwarm,
        name: str,
        *,
        memory_limit_bytes: int,
        advertised_bytes: int,
        hosting: bool,
    ) -> None:
        self.name = name
        self.advertised_bytes = advertised_bytes
        self.advertised_used_bytes: int | None = None  # to fake a stale member record
        self.authorities: tuple[str, ...] = ()
        self.credentials: tuple[bytes, ...] = ()
        self.joined = swarm.community
        self.disk_bytes = 0  # that it advertises
        self.directory = swarm.directory / name
        self._swarm = swarm
        machine = swarm.machine(name)
        self.seen = OracleView(machine, [*filter(swarm.is_seen, swarm.nodes), machine.peer_id])
        super().__init__(
            machine,
            Records(swarm, machine.peer_id),
            self.seen,
            swarm.nodes,  # type: ignore[arg-type]
            compute=lambda: InlineCompute(),
            disk=DirectoryDisk(self.directory, swarm.state_url),
            memory_bytes=memory_limit_bytes,
            hosting=hosting,
            state_url=swarm.state_url,
        )
        self.dialer = swarm.dialer(name)
        self.server.caller = swarm.caller

    @property
    def dead(self) -> bool:
        return not self.machine.alive

    @property
    def methods(self) -> dict[str, Method]:
        return self.server.methods

    @property
    def answer_hop(self) -> Handler:
        return self.server.hop

    @answer_hop.setter
    def answer_hop(self, hop: Handler) -> None:
        self.server.hop = hop

    async def run(self, work: Coroutine[Any, Any, T]) -> T:
        """Runs a coroutine in this node's process, and waits for it."""
        done = running().create_future()

        async def report() -> None:
            try:
                done.set_result(await work)
            except Exception as error:
                done.set_exception(error)

        self.begin(report())
        result: T = await done
        return result

    def member_record(self) -> common_pb2.Signed:
        member_record = gossip_pb2.MemberRecord(
            peer_id=self.peer_id,
            incarnation=1,
            presence=gossip_pb2.PRESENCE_HERE,
            addrs=["/ip4/127.0.0.1/tcp/1"],
            grpc_targets=["127.0.0.1:1"],
            versions=common_pb2.VersionRange(min=1, max=1),
            capabilities=gossip_pb2.Capabilities(
                name=self.name,
                hosting=self._hosting,
                memory_bytes=self.advertised_bytes,
                memory_used_bytes=self.host.usage.memory_bytes,
                disk_bytes=self.disk_bytes,
                vnodes=self.host.usage.vnodes,
                serving=self.host.serving,
                credentials=self.credentials,
                community=self.joined and self.joined.community_id,
                charter_version=self.joined and self.joined.charter and self.joined.charter.version,
                user=sign_node(keypair_of(f"user of {self.name}"), self.peer_id),
            ),
        )
        return self.keypair.sign(
            keys.MEMBER_RECORD, member_record.SerializeToString(deterministic=True)
        )

    def members(self) -> Sequence[MemberView]:
        return self._swarm.members()

    def view(self, *, alive: bool) -> MemberView:
        """This node as other members see it."""
        used = (
            self.host.usage.memory_bytes
            if self.advertised_used_bytes is None
            else self.advertised_used_bytes
        )
        return replace(
            self._member(self.host.usage),
            alive=alive,
            memory_bytes=self.advertised_bytes,
            memory_used_bytes=used,
            gateways=() if self.gateways is None else self.gateways.kinds(),
            fingerprint=self.host.compute.fingerprint,
            authorities=self.authorities
            or authorities_of(self.credentials, self.peer_id, wall_ms()),
            credentials=self.credentials,
            community=self.joined.community_id if self.joined else "",
        )

    async def provide(self, key: bytes) -> None:
        self._swarm.providers.setdefault(key, []).append(self.peer_id)

    def emit(self, event: str, **fields: Any) -> None:
        self._swarm.events.append((self.name, event, fields))
        self._swarm.notify_waiters()


class Records:
    """The DHT, as one peer uses it."""

    def __init__(self, swarm: MemorySwarm, author: str) -> None:
        self._swarm = swarm
        self._author = author

    async def find(self, key: bytes, timeout_s: float) -> Sequence[OpenRecord]:
        return await self._swarm.look_up(key)

    async def keep(self, key: bytes, make: Callable[[], common_pb2.Signed]) -> int:
        return await self._swarm.keep(self._author, key, make())

    def drop(self, key: bytes) -> None:
        self._swarm.records.get(key, {}).pop(self._author, None)


class MemorySwarm(Wire):
    """Nodes named "a", "b", ...; for `async with`. `nodes` has them by peer id."""

    def __init__(self, directory: Path, nodes: str = "abcd", *, state_url: str = "") -> None:
        super().__init__()
        self.directory = directory
        self.state_url = state_url
        self.nodes: dict[str, Node] = {}
        self.community: Community | None = None  # of clients, and of nodes that are added
        self.records: dict[bytes, dict[str, common_pb2.Signed]] = {}
        self.providers: dict[bytes, list[str]] = {}
        self.dht_answers = True
        self.storing_s = LATENCY_S  # the latency of a DHT write
        self.events: list[tuple[str, str, dict[str, Any]]] = []
        self._seen_alive: dict[str, bool] = {}
        self._patches: list[Any] = [
            mock.patch.object(os, "fsync"),  # don't wait for the disk
            # Make a network's id, and so its log replicas, the same in every run.
            mock.patch.object(os, "urandom", random.Random(SEED).randbytes),
        ]
        for name in nodes:
            self.add(name)

    async def __aenter__(self) -> Self:
        for patch in self._patches:
            patch.start()
        await asyncio.sleep(LATENCY_S)  # let all nodes start
        return self

    async def __aexit__(self, *error: object) -> None:
        for patch in self._patches:
            patch.stop()
        await super().__aexit__(*error)

    def add(
        self,
        name: str,
        *,
        memory_limit_bytes: int = MEMORY_BYTES,
        advertised_bytes: int | None = None,
        hosting: bool = True,
        ip: str = "",
    ) -> Node:
        """Adds a node. `advertised_bytes` overrides the memory that it advertises.

        `ip` is the address at which others observe it; by default one in a subnet of its own.
        """
        self.machine(name, ip)
        says = memory_limit_bytes if advertised_bytes is None else advertised_bytes
        node = Node(
            self,
            name,
            memory_limit_bytes=memory_limit_bytes,
            advertised_bytes=says,
            hosting=hosting,
        )
        self._see(node.peer_id, True)
        return node

    def __getitem__(self, name: str) -> Node:
        return self.nodes[keypair_of(name).peer_id]

    def found(self, trusted: Iterable[str], **terms: Any) -> Community:
        """Has all join a new community, whose governor is "owner". `terms` are `Changes`."""
        peers = [self[name].peer_id for name in trusted]
        community = new_community(peers, keypair_of("owner"), now_ms=wall_ms(), **terms)
        self.adopt(community)
        return community

    def adopt(self, community: Community) -> None:
        """Has all nodes and clients follow this version of a community's charter."""
        self.community = community
        for node in self.nodes.values():
            node.joined = community

    # Faults

    def kill(self, peer_id: str) -> None:
        """Like SIGKILL: all its traffic stops at once, and the others notice later."""
        if not self.nodes[peer_id].dead:
            self.nodes[peer_id].machine.kill()
            self.world.after(NOTICE_S, self._see, peer_id, False)

    def restart(self, peer_id: str) -> None:
        """Starts a killed node again, from its disk."""
        self.nodes[peer_id].machine.restart()
        self._see(peer_id, True)

    def freeze(self, peer_id: str, *, noticed: bool = False) -> None:
        """Like SIGSTOP: connections stay open, but it does not answer."""
        self.nodes[peer_id].machine.pause()
        if noticed:
            self.world.after(NOTICE_S, self._see, peer_id, False)

    def thaw(self, peer_id: str) -> None:
        self.nodes[peer_id].machine.resume()
        self._see(peer_id, True)

    def _see(self, peer_id: str, alive: bool) -> None:
        was = self._seen_alive.get(peer_id, False)
        self._seen_alive[peer_id] = alive
        if was != alive:
            for other in self.nodes.values():
                if other.peer_id != peer_id:
                    other.seen.set(peer_id, alive)
            self.notify_waiters()

    def is_seen(self, peer_id: str) -> bool:
        """Whether the membership considers a node alive."""
        return self._seen_alive.get(peer_id, False)

    # Members and the DHT

    def members(self) -> Sequence[MemberView]:
        return [
            node.view(alive=self._seen_alive[peer_id])
            for peer_id, node in sorted(self.nodes.items())
        ]

    async def keep(self, author: str, key: bytes, signed: common_pb2.Signed) -> int:
        await asyncio.sleep(self.storing_s)
        if not self.dht_answers:
            raise UnreachableError("no peer of the DHT answers")
        open_record(signed, key, wall_ms())
        self.records.setdefault(key, {})[author] = signed
        return len(self.nodes)

    async def look_up(self, key: bytes) -> list[OpenRecord]:
        await asyncio.sleep(LATENCY_S)
        if not self.dht_answers:
            raise UnreachableError("no peer of the DHT answers")
        found = [
            open_record(signed, key, wall_ms()) for signed in self.records.get(key, {}).values()
        ]
        return merge(found)

    # For tests

    def names(self, peer_ids: Sequence[str]) -> list[str]:
        return [self.nodes[peer_id].name for peer_id in peer_ids]

    def emitted(self, event: str) -> list[dict[str, Any]]:
        return [fields for _, what, fields in self.events if what == event]

    async def ask(self, name: str, request: Asks[M], *, by: str = "stranger") -> M:
        """Calls a node as the peer `by`."""
        contact, (method, reply_type) = contact_of(self[name].peer_id), method_of(request)
        return await self.dialer(by).call(contact, method, request, reply_type, timeout_s=30.0)

    async def leave(self, peer_id: str) -> None:
        """Announces a node's departure to the orchestrator "a", which migrates its VNodes."""
        await self.ask("a", orchestrator_pb2.LeavingRequest(), by=self.nodes[peer_id].name)

    async def ask_hop(
        self,
        name: str,
        request: Request,
        payload: Buffer | None = None,
        *,
        by: str = "stranger",
        timeout_s: float = 30.0,
    ) -> Answer:
        """Sends a hop to a node as another peer."""
        contact = contact_of(self[name].peer_id)
        return await self.dialer(by).hop(contact, request, payload, timeout_s=timeout_s)

    async def log_of(self, network_id: str) -> History:
        """Reads a network's log from its replicas, and asserts that they agree."""
        histories = []
        for name in [node.name for node in self.nodes.values() if not node.dead]:
            request = log_pb2.ReadLogRequest(network_id=network_id)
            history = History(network_id)
            while True:
                page = (await self.ask(name, request)).entries
                for entry in page:
                    assert history.add(entry) == "", "an entry that does not count"
                if len(page) < BATCH_ENTRIES:
                    break
                request.from_slot = history.next_slot
            histories.append(history)
        longest = max(histories, key=lambda history: history.next_slot)
        for history in histories:
            for slot in range(1, history.next_slot):  # replicas may have compacted it differently
                one, other = history.entry(slot), longest.entry(slot)
                assert one is None or other is None or one == other
        return longest


def commits_of(history: History) -> list[int]:
    """The steps of a log's commits, in order."""
    entries = [parse_entry(signed) for signed in history.entries]
    return [entry.commit.step for entry in entries if entry.HasField("commit")]


def claims_of(history: History) -> list[int]:
    """The terms of a log's claims."""
    entries = [parse_entry(signed) for signed in history.entries]
    return [entry.claim.term for entry in entries if entry.HasField("claim")]
