"""The membership as seen from the gRPC thread, and gRPC calls to members."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from contextlib import aclosing

from google.protobuf.message import Message

from p2pnet.base.keys import short
from p2pnet.errors import P2PNetError, RefusedError, RemoteError, UnreachableError
from p2pnet.gossip.gossip_events import Member
from p2pnet.net.rpc.channel import method_of
from p2pnet.net.rpc.dialer import Dialer, PeerContact
from p2pnet.net.rpc.methods import Caller, Method
from p2pnet.v1 import Asks, ReplyT


class NodePeers:
    """Calls members by peer id. `update` runs on trio, everything else on the gRPC thread.

    Args:
        shuts_out: whether a member must not be called, even if it is alive.

    Attributes:
        members: an immutable snapshot of the membership, which `update` replaces.
        own_relay: the gRPC target on this machine of the node's own relay; "" if it has none.
    """

    def __init__(
        self, me: str, dialer: Dialer, shuts_out: Callable[[str], bool] = lambda peer_id: False
    ) -> None:
        self.members: Sequence[Member] = ()
        self.own_relay = ""
        self._me, self._dialer, self._shuts_out = me, dialer, shuts_out
        self._contacts: Mapping[str, PeerContact] = {}
        self._credentials: Mapping[str, Sequence[bytes]] = {}
        self._local: dict[str, Method] = {}

    def add_local(self, service: str, methods: Mapping[str, Method]) -> None:
        """Registers methods that this node serves, so that calls to itself bypass gRPC."""
        for name, method in methods.items():
            if method.is_unary:
                self._local[f"{service}/{name}"] = method

    def update(self, members: Sequence[Member]) -> None:
        """Replaces the snapshot. Dead members can no longer be called."""
        self._contacts = {
            member.peer_id: PeerContact(
                member.peer_id,
                self._targets_of(member),
                member.member_record.grpc_certificate,
                relays=len(member.member_record.capabilities.relays),
            )
            for member in members
            if member.state.live
        }
        self._credentials = {
            member.peer_id: shown
            for member in members
            if (shown := member.member_record.capabilities.credentials)
        }
        self.members = tuple(members)

    def _targets_of(self, member: Member) -> tuple[str, ...]:
        """Many routers do not let a machine dial its own public address (hairpinning)."""
        record = member.member_record
        relays = dict(enumerate(record.capabilities.relays)) if self.own_relay else {}
        return tuple(
            self.own_relay if relays.get(place) == self._me else target
            for place, target in enumerate(record.grpc_targets)
        )

    def credentials_of(self, peer_id: str) -> Sequence[bytes]:
        """The unverified credentials in a peer's member record."""
        return self._credentials.get(peer_id, ())

    def contact(self, peer_id: str) -> PeerContact:
        """Returns the addresses of a live member; raises UnreachableError for any other peer."""
        contact = self._contacts.get(peer_id)
        if contact is None or self._shuts_out(peer_id):
            raise UnreachableError(f"peer {short(peer_id)} is not a live member")
        return contact

    async def call(self, peer_id: str, request: Asks[ReplyT], *, timeout_s: float) -> ReplyT:
        """Makes a unary call; the request's type selects the method. Raises RemoteError."""
        method, reply_type = method_of(request)
        local = self._local.get(method) if peer_id == self._me else None
        if local is not None:
            return reply_type.FromString(await self._call_locally(local, request, timeout_s))
        return await self._dialer.call(
            self.contact(peer_id), method, request, reply_type, timeout_s=timeout_s
        )

    async def _call_locally(self, method: Method, request: Message, timeout_s: float) -> bytes:
        """Calls this node directly, for example when a VNode and its orchestrator are both here."""

        async def single_request() -> AsyncGenerator[bytes, None]:
            yield request.SerializeToString()

        try:
            async with asyncio.timeout(timeout_s), aclosing(single_request()) as requests:
                reply = await method.run(requests, Caller(self._me, timeout_s), _reject_write)
        except TimeoutError:
            raise UnreachableError("this node did not answer its own call in time") from None
        except RemoteError:
            raise
        except P2PNetError as error:  # the error that a remote caller would get
            raise RefusedError(str(error)) from None
        return reply or b""


async def _reject_write(reply: bytes) -> None:
    raise TypeError("a unary method must not write further replies")
