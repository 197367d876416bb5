"""Implements `hops.peers.Peers`, the interface through which the other roles use the swarm."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import replace
from typing import Any, TypeVar, TypeVarTuple

from p2pnet.base import clock
from p2pnet.base.keys import KeyPair
from p2pnet.errors import ForgedError, UnreachableError
from p2pnet.gossip.gossip_events import Member, State
from p2pnet.gossip.statements import open_member_record
from p2pnet.hops.frames import Buffer, Request
from p2pnet.hops.hops_shell import Hops
from p2pnet.hops.peers import MemberView, Peers
from p2pnet.net.multiaddr import ip_group
from p2pnet.net.rpc.channel import Stream
from p2pnet.node.context import NodeContext
from p2pnet.node.discovery import DHT_TIMEOUT_S
from p2pnet.node.roles import Role, Roles
from p2pnet.records.credentials import authorities_of
from p2pnet.records.policy import Policy
from p2pnet.records.record import OpenRecord
from p2pnet.records.seats import SeatLookup
from p2pnet.storage.transfers import Transfers
from p2pnet.v1 import Asks, ReplyT, common_pb2, vnode_pb2

T = TypeVar("T")
Ts = TypeVarTuple("Ts")

_BRIDGE_S = 5.0  # added to a DHT operation's timeout, for the hand-over between threads


class PeersRole(Transfers, Role, Peers):
    """Adds hops, blob transfers and DHT access to a node's unary calls. Serves nothing itself."""

    def __init__(self, node: NodeContext, roles: Roles) -> None:
        self._node, self._peers = node, node.peers
        self._hops = Hops(node.dialer)
        # the last snapshot of members, and the views that were built from it
        self._views: tuple[Sequence[Member], Sequence[MemberView]] = (), ()

    @property
    def keypair(self) -> KeyPair:
        return self._node.keypair

    def now(self) -> float:
        return clock.now()

    def members(self) -> Sequence[MemberView]:
        if self._views[0] is not (members := self._peers.members):
            self._views = members, tuple(map(view_of, members))
        return self._views[1]

    @property
    def seats(self) -> SeatLookup:
        return self._node.seats

    def policy(self) -> Policy:
        return self._node.policy()

    def member_record(self) -> common_pb2.Signed | None:
        me = self.keypair.peer_id
        return next((m.member_record.signed for m in self._peers.members if m.peer_id == me), None)

    async def introduce(self, peer_id: str, member_record: common_pb2.Signed) -> None:
        if open_member_record(member_record).peer_id != peer_id:
            raise ForgedError("the member record belongs to another peer")
        await self._on_trio(self._node.gossip.member_record_received, peer_id, member_record)

    async def call(self, peer_id: str, request: Asks[ReplyT], *, timeout_s: float) -> ReplyT:
        return await self._peers.call(peer_id, request, timeout_s=timeout_s)

    async def hop(
        self, peer_id: str, request: Request, payload: Buffer | None, *, timeout_s: float
    ) -> tuple[vnode_pb2.HopReply, memoryview | None]:
        contact = self._peers.contact(peer_id)
        return await self._hops.hop(contact, request, payload, timeout_s=timeout_s)

    def stream(
        self, peer_id: str, method: str, reply_type: type[ReplyT], *, timeout_s: float
    ) -> AbstractAsyncContextManager[Stream[ReplyT]]:
        contact = self._peers.contact(peer_id)
        return self._node.dialer.stream(contact, method, reply_type, timeout_s=timeout_s)

    def is_relayed(self, peer_id: str) -> bool:
        try:
            return self._node.dialer.is_relayed(self._peers.contact(peer_id))
        except UnreachableError:  # a call will say so
            return False

    async def find_records(self, key: bytes, *, timeout_s: float) -> Sequence[OpenRecord]:
        return await self._on_trio(self._node.dht.get, key, timeout_s, timeout_s=timeout_s)

    async def keep_record(self, key: bytes, make: Callable[[], common_pb2.Signed]) -> int:
        return await self._on_trio(self._node.dht.publish, key, make)

    async def drop_record(self, key: bytes) -> None:
        await self._on_trio(self._unpublish, key)

    async def provide(self, key: bytes) -> None:
        if self.policy().serves_strangers:  # else volunteers would store a hint for every VNode
            await self._on_trio(self._node.dht.provide, key)

    def emit(self, event: str, **fields: Any) -> None:
        self._node.events.emit(event, **fields)

    def reconnect(self) -> None:
        self._hops.renew()

    async def close(self) -> None:
        await self._hops.close()

    async def _unpublish(self, key: bytes) -> None:
        self._node.dht.stop_renewing(key)

    async def _on_trio(
        self, async_fn: Callable[[*Ts], Awaitable[T]], *args: *Ts, timeout_s: float = DHT_TIMEOUT_S
    ) -> T:
        try:
            return await self._node.bridge.to_trio(async_fn, *args, timeout_s=timeout_s + _BRIDGE_S)
        except TimeoutError:
            raise UnreachableError("the DHT did not answer in time") from None


def view_of(member: Member) -> MemberView:
    """A member as placement sees it. Built from its own record only, so that all nodes agree."""
    record = member.member_record
    offer, coordinate = record.capabilities, record.coordinate
    if offer.relays and coordinate is not None:
        hidden = 1 if offer.allows_hole_punching else 2
        coordinate = replace(coordinate, hidden=hidden, relayed=offer.relayed_bytes_per_s)
    return MemberView(
        peer_id=member.peer_id,
        alive=member.state.live,
        hosting=offer.hosting,
        addrs=record.addrs,
        cpus=offer.cpus,
        memory_bytes=offer.memory_bytes,
        memory_used_bytes=offer.memory_used_bytes,
        gflops=offer.matmul_gflops,
        vnodes=offer.vnodes,
        ip_group=ip_group(member.peer_id, next(iter(record.addrs), "")),
        coordinate=coordinate,
        suspect=member.state is State.SUSPECT,
        gateways=offer.gateways,
        workers=max(1, min(offer.workers, int(offer.cpus))),
        fingerprint=offer.fingerprint,
        authorities=authorities_of(offer.credentials, member.peer_id, clock.wall_ms()),
        up_bytes_per_s=offer.up_bytes_per_s,
        down_bytes_per_s=offer.down_bytes_per_s,
        near_bytes_per_s=offer.near_bytes_per_s,
        credentials=offer.credentials,
        community=offer.community,
    )
