"""The part of a session that asks only the local node. It loads little code, and so starts fast."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AbstractContextManager, asynccontextmanager
from pathlib import Path
from typing import TypeVar

from p2pnet.base.datadir import SHARED_DIRECTORY_ADVICE
from p2pnet.base.waits import Wait, waiting, working
from p2pnet.errors import (
    UnreachableError,
    UsageError,
)
from p2pnet.net.rpc.channel import Stream, method_of
from p2pnet.net.rpc.control_socket import control_channel
from p2pnet.records.community import Community
from p2pnet.records.policy import Policy, open_policy
from p2pnet.v1 import (
    Asks,
    ReplyT,
    control_pb2,
    gossip_pb2,
    records_pb2,
)

T = TypeVar("T")

CONTROL_TIMEOUT_S = 30.0
SETTLE_S = 5.0  # how long a new client waits to learn the membership
GONE = ("failed", "left")  # member states

# What slow calls are doing, by method, for messages about long waits.
# These calls take long even when all is well.
_LONG_CALLS = {
    "Commit": "committing the network's weights",
    "Drain": "moving the VNodes away",
    "StoreDataset": "storing the dataset",
    "Pause": "moving the VNodes away",
    "Submit": "placing and loading the network",
}
_PURPOSES = {
    "Access": "write the network's log",
    "Cancel": "close the network",
    "FindNetwork": "look up the network in the DHT",
    "GetRecords": "look up records in the DHT",
    "Job": "write the network's log",
    "Members": "find the swarm's members",
}


class LocalNodeError(UsageError):
    """The local node has stopped or is too busy to answer. The request itself may be valid."""


class NodeConnection:
    """A connection to a node's control socket. Runs on an asyncio loop."""

    def __init__(self, socket: Path) -> None:
        self._control = control_channel(socket)
        self._has_node_answered = False

    async def close(self) -> None:
        await self._control.close()

    async def ask_node(self, request: Asks[ReplyT], timeout_s: float = CONTROL_TIMEOUT_S) -> ReplyT:
        """Calls the local node.

        Raises:
            UsageError: the node has stopped, or the request is invalid.
        """
        method, reply_type = method_of(request)
        try:
            with reported_call("the local node", method):
                reply = await self._control.call(method, request, reply_type, timeout_s=timeout_s)
        except UnreachableError as error:
            why = f"the local node does not answer: {error}"
            if not self._has_node_answered:
                why += f"; if it has stopped, run `p2pnet join`; {SHARED_DIRECTORY_ADVICE}"
            raise LocalNodeError(why) from None
        self._has_node_answered = True
        return reply

    async def info(self) -> control_pb2.InfoReply:
        """Returns the local node's identity and health."""
        return await self.ask_node(control_pb2.InfoRequest())

    async def policy(self) -> Policy:
        """Returns who may do what in the local node's swarm, as of now."""
        info = await self.info()
        return open_policy(info.community, info.charter, info.is_public)

    async def community(self) -> Community | None:
        """For features that exist only in a community: the policy, if it is one."""
        return policy if isinstance(policy := await self.policy(), Community) else None

    @asynccontextmanager
    async def control_stream(
        self, request: Asks[ReplyT], timeout_s: float
    ) -> AsyncIterator[Stream[ReplyT]]:
        """Calls a streaming method of the local node."""
        method, reply_type = method_of(request)
        async with self._control.stream(method, reply_type, timeout_s=timeout_s) as stream:
            await stream.write(request)
            await stream.done_writing()
            yield stream

    async def dht_records(self, *keys: bytes) -> list[records_pb2.HeldRecord]:
        """Returns the DHT records under these keys."""
        request = control_pb2.GetRecordsRequest(keys=keys)
        return list((await self.ask_node(request)).records)

    async def members(self) -> Sequence[control_pb2.MemberRow]:
        """Returns the members of the swarm, as the local node sees them."""
        reply = await self.ask_node(control_pb2.MembersRequest(settle_s=SETTLE_S))
        return list(reply.members)

    async def hosting(self) -> list[str]:
        """Returns the peer ids of the live members that can host VNodes, in the node's order."""
        return [record.peer_id for record in await self.hosting_member_records()]

    async def hosting_member_records(self) -> list[gossip_pb2.MemberRecord]:
        """Returns the member records of the live members that can host VNodes."""
        alive = await self.live_member_records()
        return [record for record in alive if record.grpc_targets and record.capabilities.hosting]

    async def live_member_records(self) -> list[gossip_pb2.MemberRecord]:
        """Returns the member records of all live members."""
        rows = [row for row in await self.members() if row.state == "alive"]
        return [gossip_pb2.MemberRecord.FromString(row.member_record.payload) for row in rows]

    async def present_member_records(self) -> list[gossip_pb2.MemberRecord]:
        """Like `live_member_records`, with the members that are only suspected."""
        rows = [row for row in await self.members() if row.state not in GONE]
        return [gossip_pb2.MemberRecord.FromString(row.member_record.payload) for row in rows]


def ask_once(socket: Path, question: Callable[[NodeConnection], Awaitable[T]]) -> T:
    """Connects, and blocks until `question` is answered."""

    async def ask() -> T:
        node = NodeConnection(socket)
        try:
            return await question(node)
        finally:
            await node.close()

    return asyncio.run(ask())


def reported_call(callee: str, method: str) -> AbstractContextManager[Wait]:
    """Reports a call if it takes long."""
    name = method.rpartition("/")[2]
    if name in _LONG_CALLS:
        return working(_LONG_CALLS[name])
    purpose = _PURPOSES.get(name, f"answer ({method})")
    return waiting(f"{callee} to {purpose}")
