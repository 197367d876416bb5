"""A client's connections to its node and to peers."""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import AsyncIterator, Awaitable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import TypeVar

from google.protobuf.message import Message

from p2pnet.base.backoff import Backoff
from p2pnet.base.keys import KeyPair, short
from p2pnet.base.waits import waiting
from p2pnet.errors import RefusedError, UnreachableError, UsageError
from p2pnet.hops.frames import Buffer, Request
from p2pnet.hops.hops_shell import Hops
from p2pnet.net.rpc.channel import Stream, method_of, unix_channel
from p2pnet.net.rpc.dialer import PeerContact, TcpDialer
from p2pnet.storage.transfers import Transfers
from p2pnet.v1 import Asks, control_pb2, gossip_pb2, records_pb2, vnode_pb2

logger = logging.getLogger(__name__)

T = TypeVar("T")
ReplyT = TypeVar("ReplyT", bound=Message)

CALL_TIMEOUT_S = 120.0
STEP_TIMEOUT_S = 3600.0  # longer than a training run waits for an orchestrator
CONTROL_TIMEOUT_S = 30.0
SETTLE_S = 5.0  # how long a new client waits to learn the members
RETRY_S = 0.3  # doubles up to RETRY_MAX_S
RETRY_MAX_S = 3.0
SAY_S = 2.0  # longer waits are logged
# Why the calls take long that often do, by method.
_PURPOSES = {
    "Access": "write the network's log",
    "Cancel": "close the network",
    "Commit": "commit the network's weights",
    "Drain": "move its VNodes away",
    "FindNetwork": "look up the network in the DHT",
    "GetRecords": "look up records in the DHT",
    "Job": "write the network's log",
    "Keep": "fetch the dataset",
    "Members": "find the swarm's members",
    "Pause": "move its VNodes away",
    "Submit": "place the network and have its hosts load it",
}


class Connection(Transfers):
    """A connection to a node's control socket, and calls to peers. Lives on an asyncio loop."""

    def __init__(
        self, socket: Path, keys: Sequence[KeyPair] = (), tickets: Sequence[bytes] = ()
    ) -> None:
        """`keys`, `tickets`: those by which the owners of networks know this user."""
        self._control = unix_channel(socket)
        self._dialer = TcpDialer(KeyPair.from_seed(os.urandom(32)), also=keys, tickets=tickets)
        self._hops = Hops(self._dialer)
        self._contacts: dict[str, PeerContact] = {}

    def show(self, tickets: Sequence[bytes]) -> None:
        """Shows these tickets from now on."""
        self._dialer.show(tickets)

    async def close(self) -> None:
        """Closes all connections."""
        await self._hops.close()
        await self._dialer.close()
        await self._control.close()

    async def ask_node(self, request: Asks[ReplyT], timeout_s: float = CONTROL_TIMEOUT_S) -> ReplyT:
        """Calls the local node.

        Raises:
            UsageError: the node has stopped, or the request is invalid.
        """
        method, reply_type = method_of(request)
        try:
            with waiting(f"the local node to {_purpose_of(method)}"):
                return await self._control.call(method, request, reply_type, timeout_s=timeout_s)
        except UnreachableError as error:
            raise UsageError(f"the local node does not answer: {error}") from None

    async def info(self) -> control_pb2.InfoReply:
        """Who the local node is."""
        return await self.ask_node(control_pb2.InfoRequest())

    @asynccontextmanager
    async def control_stream(
        self, request: Asks[ReplyT], timeout_s: float
    ) -> AsyncIterator[Stream[ReplyT]]:
        """What the local node answers with in a stream."""
        method, reply_type = method_of(request)
        async with self._control.stream(method, reply_type, timeout_s=timeout_s) as stream:
            await stream.write(request)
            await stream.done_writing()
            yield stream

    async def dht_records(self, *keys: bytes) -> list[records_pb2.HeldRecord]:
        """What the DHT has under these keys."""
        request = control_pb2.GetRecordsRequest(keys=keys)
        return list((await self.ask_node(request)).records)

    # Peers

    async def members(self) -> Sequence[control_pb2.MemberRow]:
        """The members of the swarm, as the local node sees them."""
        reply = await self.ask_node(control_pb2.MembersRequest(settle_s=SETTLE_S))
        return list(reply.members)

    async def hosting(self) -> list[str]:
        """The peer ids of live members that host VNodes, in the node's order."""
        return [member_record.peer_id for member_record in await self.hosting_member_records()]

    async def hosting_member_records(self) -> list[gossip_pb2.Advert]:
        """The adverts of those members."""
        alive = await self.live_member_records()
        return [
            member_record
            for member_record in alive
            if member_record.grpc_targets and member_record.capabilities.hosting
        ]

    async def live_member_records(self) -> list[gossip_pb2.Advert]:
        """The adverts of all live members."""
        rows = [row for row in await self.members() if row.state == "alive"]
        return [gossip_pb2.Advert.FromString(row.advert.payload) for row in rows]

    async def contact(self, peer_id: str) -> PeerContact:
        """A peer's address and certificate; raises UnreachableError if it is unknown."""
        if peer_id not in self._contacts:
            reply = await self.ask_node(control_pb2.PeerRequest(peer_id=peer_id))
            if not reply.HasField("advert"):
                raise UnreachableError(f"the local node does not know peer {short(peer_id)}")
            member_record = gossip_pb2.Advert.FromString(reply.advert.payload)
            self._contacts[peer_id] = PeerContact(
                peer_id, tuple(member_record.grpc_targets), member_record.grpc_certificate
            )
        return self._contacts[peer_id]

    async def call(self, peer_id: str, request: Asks[ReplyT], *, timeout_s: float) -> ReplyT:
        """Calls a peer; raises the same errors as `net.dialer.Dialer.call`."""
        contact, (method, reply_type) = await self.contact(peer_id), method_of(request)
        try:
            with waiting(f"peer {short(peer_id)} to {_purpose_of(method)}"):
                return await self._dialer.call(
                    contact, method, request, reply_type, timeout_s=timeout_s
                )
        except UnreachableError:
            self._contacts.pop(peer_id, None)  # its address may have changed
            raise

    async def hop(
        self, peer_id: str, request: Request, payload: Buffer | None, *, timeout_s: float
    ) -> tuple[vnode_pb2.HopReply, memoryview | None]:
        """Sends a request to a VNode's host, with or without a tensor; returns the reply.

        Raises:
            UnreachableError: no connection, or timeout.
        """
        contact = await self.contact(peer_id)
        try:
            return await self._hops.hop(contact, request, payload, timeout_s=timeout_s)
        except UnreachableError:
            self._contacts.pop(peer_id, None)
            raise

    @asynccontextmanager
    async def stream(
        self, peer_id: str, method: str, reply_type: type[ReplyT], *, timeout_s: float
    ) -> AsyncIterator[Stream[ReplyT]]:
        """See `Transfers`."""
        contact = await self.contact(peer_id)
        async with self._dialer.stream(contact, method, reply_type, timeout_s=timeout_s) as stream:
            yield stream


class Patience:
    """Waits between retries, up to a limit; logs long waits. `what` is used in messages."""

    def __init__(self, what: str, limit_s: float) -> None:
        self._what = what
        self._limit_s = limit_s
        self._began = asyncio.get_running_loop().time()
        self._backoff = Backoff(RETRY_S, RETRY_MAX_S)
        self._said = False

    async def wait(self, why: Exception) -> None:
        """Waits before the next try; raises UnreachableError once the limit is reached."""
        waited_s = asyncio.get_running_loop().time() - self._began
        if waited_s >= self._limit_s:
            raise UnreachableError(
                f"waited {self._limit_s:g} s for {self._what} without success: {why}"
            ) from why
        retry_s = self._backoff.failed()
        if waited_s + retry_s >= SAY_S and not self._said:
            self._said = True
            logger.warning("waiting for %s, for up to %g s: %s", self._what, self._limit_s, why)
        await asyncio.sleep(retry_s)


def _purpose_of(method: str) -> str:
    return _PURPOSES.get(method.rpartition("/")[2], f"answer ({method})")


def raise_refusal(reply: object) -> None:
    """Raises RefusedError if a reply has a refusal."""
    refusal = getattr(reply, "refusal", None)
    if isinstance(reply, Message) and refusal is not None and reply.HasField("refusal"):
        raise RefusedError(
            refusal.detail, code=refusal.code, epoch=refusal.epoch, host=refusal.host
        )


async def limited(work: Awaitable[T], timeout_s: float = CALL_TIMEOUT_S) -> T:
    """Awaits `work`. After `timeout_s` it cancels it and raises UnreachableError."""
    try:
        async with asyncio.timeout(timeout_s):
            return await work
    except TimeoutError:
        raise UnreachableError(f"there was no answer within {timeout_s:g} s") from None
