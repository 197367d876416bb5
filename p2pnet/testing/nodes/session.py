"""A client session on a simulated machine."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any, TypeVar

from google.protobuf.message import Message

from p2pnet.client.session import Session
from p2pnet.hops.peers import MemberView
from p2pnet.net.rpc.channel import method_of
from p2pnet.net.rpc.dialer import PeerContact
from p2pnet.orchestrator.placement.plan_requests import answer_plan
from p2pnet.records.keyspace import name_key, network_key, vnode_key
from p2pnet.records.policy import Policy
from p2pnet.storage.download_history import DownloadHistory
from p2pnet.testing.nodes.dht_model import Records
from p2pnet.testing.nodes.pnode import contact_of
from p2pnet.testing.nodes.rpc import Dialer
from p2pnet.v1 import Asks, common_pb2, control_pb2, gossip_pb2, records_pb2

M = TypeVar("M", bound=Message)

FIND_TIMEOUT_S = 5.0
_CONTROL_S = 0.001


class ClientSession(Session):
    """A client session whose local node is replaced by `records`."""

    allows_strangers = True  # simulated data is no secret

    def __init__(self, dialer: Dialer, records: Records) -> None:
        self._dht = records
        self._dialer: Any = dialer
        self._hops: Any = dialer
        self._contacts, self._located, self._history = {}, {}, DownloadHistory()

    async def ask_node(self, request: Asks[M], timeout_s: float = 0.0) -> M:
        await asyncio.sleep(_CONTROL_S)
        reply = method_of(request)[1]()
        if isinstance(request, control_pb2.FindNetworkRequest):
            for key in (name_key(request.name), network_key(request.name)):
                found = await self._dht.find(key, FIND_TIMEOUT_S)
                reply.records.extend(record.signed for record in found)  # type: ignore[attr-defined]
        return reply  # VNode locations come from the orchestrator instead

    async def contact(self, peer_id: str) -> PeerContact:
        return self._contacts.setdefault(peer_id, contact_of(peer_id))


class NodeSession(ClientSession):
    """A session that also answers for its local node `me`. Subclasses say what that node knows."""

    def __init__(self, dialer: Dialer, records: Records, me: str) -> None:
        super().__init__(dialer, records)
        self._me = me

    def joined(self) -> Policy:
        raise NotImplementedError

    def views(self) -> Sequence[MemberView]:
        """The members that the node knows."""
        raise NotImplementedError

    def record_of(self, peer_id: str) -> common_pb2.Signed | None:
        raise NotImplementedError

    async def read_log(self, network_id: str) -> Sequence[common_pb2.Signed]:
        raise NotImplementedError

    async def close(self) -> None:
        """It has no connections of its own."""

    async def ask_node(self, request: Any, timeout_s: float = 0.0) -> Any:
        if isinstance(request, control_pb2.FindNetworkRequest):
            return await super().ask_node(request)
        await asyncio.sleep(_CONTROL_S)
        match request:
            case control_pb2.InfoRequest():
                return self._info()
            case control_pb2.MembersRequest():
                rows = [
                    control_pb2.MemberRow(
                        state="alive" if view.alive else "failed",
                        member_record=self.record_of(view.peer_id),
                    )
                    for view in self.views()
                ]
                return control_pb2.MembersReply(members=rows)
            case control_pb2.PeerRequest():
                return control_pb2.PeerReply(member_record=self.record_of(request.peer_id))
            case control_pb2.GetRecordsRequest():
                held = [
                    records_pb2.HeldRecord(record=record.signed)
                    for key in request.keys
                    for record in await self._dht.find(key, FIND_TIMEOUT_S)
                ]
                return control_pb2.GetRecordsReply(records=held)
            case control_pb2.PlanRequest():
                peers: Any = self  # it calls hosts as a node would
                return await answer_plan(peers, request, self.views(), "", self.joined())
            case control_pb2.LogRequest():
                return control_pb2.LogReply(entries=await self.read_log(request.network_id))
            case control_pb2.WhereIsRequest():
                return control_pb2.WhereIsReply(
                    rows=[row for v in request.vnodes for row in await self._where(request, v)],
                    serving=[
                        view.peer_id
                        for view in self.views()
                        if view.alive and request.network_id in self._serving(view.peer_id)
                    ],
                )
        raise AssertionError(f"a simulated node does not answer {type(request).__name__}")

    def _info(self) -> control_pb2.InfoReply:
        policy = self.joined()
        reply = control_pb2.InfoReply(
            peer_id=self._me, community=policy.community_id, is_public=not policy.is_private
        )
        if policy.charter is not None:
            reply.charter = policy.charter.signed.SerializeToString(deterministic=True)
        return reply

    def _serving(self, peer_id: str) -> Sequence[str]:
        record = self.record_of(peer_id) or common_pb2.Signed()
        return gossip_pb2.MemberRecord.FromString(record.payload).capabilities.serving

    async def _where(self, request: Any, vnode: str) -> list[control_pb2.WhereIsRow]:
        found = await self._dht.find(vnode_key(request.network_id, vnode), FIND_TIMEOUT_S)
        rows = []
        for record in found[:1]:
            assert isinstance(record.content, records_pb2.Allocation)
            hosts = [(record.content.host, "primary")]
            hosts += [(standby, "standby") for standby in record.content.standbys]
            rows += [
                control_pb2.WhereIsRow(vnode=vnode, peer_id=host, term=record.term, role=role)
                for host, role in hosts
            ]
        return rows
