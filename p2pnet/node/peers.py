"""The swarm as hosts and orchestrators on the gRPC thread see it: implements `hops.peers.Peers`.

The members are an immutable snapshot that the trio side replaces; only DHT calls cross
over to trio.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, aclosing
from dataclasses import replace
from typing import TYPE_CHECKING, Any, TypeVar

from google.protobuf.message import Message

from p2pnet.base import clock
from p2pnet.base.clock import wall_ms
from p2pnet.base.keys import KeyPair, short
from p2pnet.errors import ForgedError, P2PNetError, RefusedError, RemoteError, UnreachableError
from p2pnet.gossip.gossip_events import Member, State
from p2pnet.gossip.statements import open_member_record
from p2pnet.hops.frames import Buffer, Request
from p2pnet.hops.hops_shell import Hops
from p2pnet.hops.peers import MemberView
from p2pnet.net.multiaddr import ip_group
from p2pnet.net.rpc.channel import Stream, method_of
from p2pnet.net.rpc.dialer import PeerContact
from p2pnet.net.rpc.server import Caller, Method
from p2pnet.records.credentials import authorities_of
from p2pnet.records.record import OpenRecord
from p2pnet.storage.transfers import Transfers
from p2pnet.v1 import Asks, common_pb2, vnode_pb2

if TYPE_CHECKING:
    from p2pnet.node.pnode import PNode

ReplyT = TypeVar("ReplyT", bound=Message)

DHT_TIMEOUT_S = 10.0
_CROSSING_S = 5.0  # on top of a DHT operation's own deadline


class NodePeers(Transfers):
    """Calls peers for this node. `update` is called on trio, all else on the gRPC thread."""

    def __init__(self, node: PNode) -> None:
        self._node = node
        self._hops = Hops(node.dialer)
        self._members: tuple[MemberView, ...] = ()
        self._contacts: Mapping[str, PeerContact] = {}
        self._member_record: common_pb2.Signed | None = None
        self._own: dict[str, Method] = {}

    def serves(self, service: str, methods: Mapping[str, Method]) -> None:
        """Registers methods that this node serves, so that calls to itself skip gRPC."""
        self._own |= {f"{service}/{name}": it for name, it in methods.items() if it.is_unary}

    async def close(self) -> None:
        """Closes the streams of hops. To be called before the dialer is closed."""
        await self._hops.close()

    def update(self, members: Sequence[Member]) -> None:
        """Replaces the snapshot; dead members can no longer be called."""
        self._contacts = {
            member.peer_id: PeerContact(
                member.peer_id,
                member.member_record.grpc_targets,
                member.member_record.grpc_certificate,
                relays=len(member.member_record.capabilities.relays),
            )
            for member in members
            if member.state.live
        }
        self._members = tuple(view_of(member) for member in members)
        us = (m.member_record.signed for m in members if m.peer_id == self.keypair.peer_id)
        self._member_record = next(us, None)

    @property
    def keypair(self) -> KeyPair:
        """See `Peers`."""
        return self._node.keypair

    def now(self) -> float:
        """See `Peers`."""
        return clock.now()

    def member_record(self) -> common_pb2.Signed | None:
        """See `Peers`."""
        return self._member_record

    async def introduce(self, peer_id: str, member_record: common_pb2.Signed) -> None:
        """See `Peers`."""
        if open_member_record(member_record).peer_id != peer_id:
            raise ForgedError("an advert is from another peer")
        await self._on_trio(
            self._node.gossip.member_record_received,
            peer_id,
            member_record,
            timeout_s=DHT_TIMEOUT_S,
        )

    def members(self) -> Sequence[MemberView]:
        """See `Peers`."""
        return self._members

    async def call(self, peer_id: str, request: Asks[ReplyT], *, timeout_s: float) -> ReplyT:
        """See `Peers`."""
        method, reply_type = method_of(request)
        own = self._own.get(method) if peer_id == self.keypair.peer_id else None
        if own is not None:
            return reply_type.FromString(await self._ask_ourselves(own, request, timeout_s))
        return await self._node.dialer.call(
            self._contact(peer_id), method, request, reply_type, timeout_s=timeout_s
        )

    async def _ask_ourselves(self, own: Method, request: Message, timeout_s: float) -> bytes:
        """Calls this node directly, for example if a VNode and its orchestrator are both here."""

        async def only() -> AsyncGenerator[bytes, None]:
            yield request.SerializeToString()

        caller = Caller(self.keypair.peer_id, timeout_s)
        try:
            async with asyncio.timeout(timeout_s), aclosing(only()) as requests:
                reply = await own.run(requests, caller, _refuse)
        except TimeoutError:
            raise UnreachableError("this node did not answer itself in time") from None
        except RemoteError:
            raise
        except P2PNetError as error:  # the same as for any other caller
            raise RefusedError(str(error)) from None
        return reply or b""

    async def reconnect(self) -> None:
        """Dials every peer anew: connections from an address that this machine had are dead."""
        self._hops.renew()
        for member in self.members():
            await self._node.dialer.forget(member.peer_id)

    async def hop(
        self, peer_id: str, request: Request, payload: Buffer | None, *, timeout_s: float
    ) -> tuple[vnode_pb2.HopReply, memoryview | None]:
        """See `Peers`."""
        return await self._hops.hop(self._contact(peer_id), request, payload, timeout_s=timeout_s)

    def stream(
        self, peer_id: str, method: str, reply_type: type[ReplyT], *, timeout_s: float
    ) -> AbstractAsyncContextManager[Stream[ReplyT]]:
        """See `Transfers`."""
        return self._node.dialer.stream(
            self._contact(peer_id), method, reply_type, timeout_s=timeout_s
        )

    async def find_records(self, key: bytes, *, timeout_s: float) -> Sequence[OpenRecord]:
        """See `Peers`."""
        records: list[OpenRecord] = await self._on_trio(
            self._node.dht.get, key, timeout_s, timeout_s=timeout_s
        )
        return records

    async def keep_record(self, key: bytes, make: Callable[[], common_pb2.Signed]) -> int:
        """See `Peers`."""
        holders: int = await self._on_trio(
            self._node.dht.publish, key, make, timeout_s=DHT_TIMEOUT_S
        )
        return holders

    async def drop_record(self, key: bytes) -> None:
        """See `Peers`."""
        await self._on_trio(self._unkeep, key, timeout_s=DHT_TIMEOUT_S)

    async def provide(self, key: bytes) -> None:
        """See `Peers`."""
        await self._on_trio(self._node.dht.provide, key, timeout_s=DHT_TIMEOUT_S)

    def emit(self, event: str, **fields: Any) -> None:
        """See `Peers`."""
        self._node.events.emit(event, **fields)

    async def _unkeep(self, key: bytes) -> None:
        self._node.dht.unkeep(key)

    async def _on_trio(self, async_fn: Callable[..., Any], *args: Any, timeout_s: float) -> Any:
        try:
            return await self._node.bridge.to_trio(
                async_fn, *args, timeout_s=timeout_s + _CROSSING_S
            )
        except TimeoutError:
            raise UnreachableError("the DHT did not answer in time") from None

    def _contact(self, peer_id: str) -> PeerContact:
        contact = self._contacts.get(peer_id)
        if contact is None:
            raise UnreachableError(f"peer {short(peer_id)} is not a live member")
        return contact


def view_of(member: Member) -> MemberView:
    """A member as placement sees it: only from its own advert, so that all nodes see the same."""
    lent, coordinate = member.member_record.capabilities, member.member_record.coordinate
    if lent.relays and coordinate is not None:
        hidden = 1 if lent.meets else 2
        coordinate = replace(coordinate, hidden=hidden, relayed=lent.relayed_bytes_per_s)
    return MemberView(
        peer_id=member.peer_id,
        alive=member.state.live,
        hosting=lent.hosting,
        addrs=member.member_record.addrs,
        cpus=lent.cpus,
        memory_bytes=lent.memory_bytes,
        memory_used_bytes=lent.memory_used_bytes,
        gflops=lent.matmul_gflops,
        vnodes=lent.vnodes,
        ip_group=ip_group(member.peer_id, next(iter(member.member_record.addrs), "")),
        coordinate=coordinate,
        suspect=member.state is State.SUSPECT,
        neighbours=lent.neighbours,
        copies=lent.copies,
        guards=lent.guards,
        fingerprint=lent.fingerprint,
        authorities=authorities_of(lent.credentials, member.peer_id, wall_ms()),
        up_bytes_per_s=lent.up_bytes_per_s,
        down_bytes_per_s=lent.down_bytes_per_s,
        near_bytes_per_s=lent.near_bytes_per_s,
    )


async def _refuse(reply: bytes) -> None:
    raise TypeError("a unary method must not write further replies")
